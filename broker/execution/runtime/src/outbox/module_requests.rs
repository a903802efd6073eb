//! Builds the HTTP requests of a consumer module: checks them against the deployment's grants, and
//! fills in their secrets.
//!
//! Each granted host has a *gate*, which decides when a request may be sent to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::header::HeaderName;
use http::{HeaderMap, HeaderValue, Method};
use logmill_catalog::egress::access::{HttpAccess, Rejected};
use logmill_catalog::egress::url::host_of;
use logmill_model::{
    FailureReason, HttpGrants, HttpHeaderValue, HttpLimits, HttpOutput, KeyPlace, Record,
    RepeatRule, Secret,
};

use super::gate::{Gate, gate_name};
use super::masking::Masker;
use super::{HttpRequest, Outbox, SetupError};
use crate::limits::RESPONSE_QUOTED_BYTES_MAX;

/// The granted hosts, secrets and timeout with which a consumer module's HTTP requests are sent.
pub struct ModuleRequests {
    access: HttpAccess,
    /// The values of the granted secrets, by the names that the module uses.
    secrets: BTreeMap<String, Secret>,
    pub(super) masker: Arc<Masker>,
    /// The gate of each granted host, by its [name](gate_name).
    gates: BTreeMap<String, Arc<Gate>>,
    timeout: Duration,
}

impl ModuleRequests {
    /// Reads the granted secrets, and creates a gate for each granted host.
    ///
    /// # Errors
    /// Fails if outbound HTTP is disabled, if a host is denied, or if a secret is unreadable or
    /// empty.
    pub fn new(
        grants: &HttpGrants,
        limits: HttpLimits,
        outbox: &Outbox,
    ) -> Result<Self, SetupError> {
        let access = HttpAccess::new(grants)?;
        let client = outbox.client()?;
        for host in &access.hosts {
            outbox.check_url(&format!("http://{host}/"), access.allow_private)?;
        }

        let secrets = grants.secrets.iter().map(|(name, source)| {
            let read = client.read_secret(source);
            let secret = read.map_err(|why| SetupError::UnreadableSecret(name.clone(), why))?;
            if secret.expose().trim_ascii().is_empty() {
                return Err(SetupError::EmptySecret(name.clone(), source.clone()));
            }
            Ok((name.clone(), secret))
        });
        let secrets = secrets.collect::<Result<BTreeMap<_, _>, SetupError>>()?;
        let masker = Arc::new(Masker::new(secrets.values().map(Secret::expose)));

        let hosts = access.hosts.iter();
        let gates =
            hosts.map(|host| (gate_name(host).to_owned(), Arc::new(outbox.hosts.gate(host))));
        let timeout = Duration::from_millis(limits.effective_timeout_ms());
        Ok(Self { gates: gates.collect(), access, secrets, masker, timeout })
    }

    pub(super) fn gates(&self) -> impl ExactSizeIterator<Item = &Arc<Gate>> {
        self.gates.values()
    }

    /// Returns the rule for repeating the unsafe calls to `HOST:PORT`, if it has one.
    pub(super) fn rule(&self, host: &str) -> Option<&RepeatRule> {
        self.access.rule(host)
    }

    /// Returns where `HOST:PORT` reads the idempotency key of a request that has an effect.
    pub(super) fn key_place(&self, host: &str) -> KeyPlace {
        self.rule(host).map_or_else(KeyPlace::usual, RepeatRule::place)
    }

    /// Returns the granted hosts, as `HOST:PORT`, that share this gate.
    pub(super) fn hosts_behind(&self, gate: &Gate) -> Vec<String> {
        self.access.hosts.iter().filter(|host| gate.is_for(host)).cloned().collect()
    }

    /// Builds the request that a record of `_requests` encodes, and returns it with the gate of its
    /// host. Fails if the request is invalid or not granted.
    pub(super) fn request(&self, record: &Record) -> Result<(HttpRequest, &Gate), Rejected> {
        let request = HttpOutput::from_record(record)
            .map_err(|error| (FailureReason::InvalidOutput, error.to_string()))?;
        self.build(&request)
    }

    /// Checks a request against the grants and fills in its secrets. Returns it with the gate of
    /// its host.
    pub(super) fn build(&self, request: &HttpOutput) -> Result<(HttpRequest, &Gate), Rejected> {
        let invalid = |what| (FailureReason::InvalidOutput, what);
        let url = self.access.check(request)?;
        let no_gate = || (FailureReason::NotGranted, "its host is not granted".to_owned());
        let gate = self.gates.get(gate_name(&host_of(&url))).ok_or_else(no_gate)?;

        let mut headers = HeaderMap::new();
        for (name, value) in &request.headers {
            let value = match value {
                HttpHeaderValue::Text(text) => HeaderValue::from_bytes(text),
                HttpHeaderValue::Secret { prefix, name } => {
                    let secret = self.secrets.get(name).map(Secret::expose).unwrap_or_default();
                    let mut value = HeaderValue::from_bytes(&[prefix.as_bytes(), secret].concat());
                    if let Ok(value) = &mut value {
                        value.set_sensitive(true);
                    }
                    value
                }
            };
            let header = HeaderName::from_bytes(name.as_bytes()).ok().zip(value.ok());
            let (name, value) =
                header.ok_or_else(|| invalid(format!("bad value of header {name}")))?;
            headers.append(name, value);
        }

        let method = Method::from_bytes(request.method.as_bytes());
        let request = HttpRequest {
            method: method.map_err(|error| invalid(error.to_string()))?,
            url,
            headers,
            body: request.body.clone(),
            allow_private: self.access.allow_private,
            time_max: self.timeout,
            response_bytes_max: RESPONSE_QUOTED_BYTES_MAX,
            large_bodies: None,
        };
        Ok((request, gate))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbox::{BoxError, HttpClient, HttpError, HttpResponse};
    use crate::requests::origin::key_of;

    struct Client;

    impl HttpClient for Client {
        fn send(
            &self,
            _: HttpRequest,
        ) -> logmill_log::TaskFuture<'_, Result<HttpResponse, HttpError>> {
            unreachable!("nothing is sent")
        }

        fn check(&self, _: &::url::Url, _: bool) -> Result<(), BoxError> {
            Ok(())
        }

        fn read_secret(&self, source: &str) -> Result<Secret, BoxError> {
            match source {
                "env:TOKEN" => Ok(Secret::new("hunter2")),
                "file:empty" => Ok(Secret::new("")),
                "file:blank" => Ok(Secret::new(" \t")),
                _ => Err(format!("{source} is missing").into()),
            }
        }
    }

    fn grants(secret: &str) -> HttpGrants {
        HttpGrants {
            hosts: vec!["a.com".to_owned()],
            secrets: vec![("token".to_owned(), secret.to_owned())],
            ..HttpGrants::NONE
        }
    }

    #[test]
    fn an_empty_secret_is_rejected() {
        let secrets = logmill_state::secrets_key::Secrets(None);
        let outbox = Outbox::new(Some(Arc::new(Client)), secrets, Vec::new());
        for source in ["file:empty", "file:blank"] {
            let created = ModuleRequests::new(&grants(source), HttpLimits::default(), &outbox);
            let expected = format!("secret token is empty; put its value into {source}");
            assert_eq!(created.err().unwrap().to_string(), expected);
        }
    }

    #[test]
    fn a_secret_is_in_the_request_and_in_no_record() {
        let outbox = Outbox::new(
            Some(Arc::new(Client)),
            logmill_state::secrets_key::Secrets(None),
            Vec::new(),
        );
        let error = ModuleRequests::new(&grants("env:OTHER"), HttpLimits::default(), &outbox)
            .err()
            .unwrap()
            .to_string();
        assert!(error.contains("secret token not readable: env:OTHER is missing"), "{error}");
        let requests =
            ModuleRequests::new(&grants("env:TOKEN"), HttpLimits::default(), &outbox).unwrap();
        let secret =
            HttpHeaderValue::Secret { prefix: "Bearer ".to_owned(), name: "token".to_owned() };
        let output = HttpOutput {
            method: "GET".to_owned(),
            url: "https://a.com/x".to_owned(),
            headers: vec![("authorization".to_owned(), secret)],
            ..HttpOutput::default()
        };
        let output = output.into_output();
        let key = key_of(Some("a.com:443".into()), Some(b"k 1"));
        let value = output.value;
        let headers = output.headers;
        let record = Record { key, value, headers, ..Record::default() };
        assert!(!format!("{record:?}").contains("hunter2"));
        let (request, _) = requests.request(&record).unwrap();
        assert_eq!(request.headers["authorization"], "Bearer hunter2");
        assert!(!format!("{request:?}").contains("hunter2"));
    }
}
