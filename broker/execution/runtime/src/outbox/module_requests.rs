//! HTTP requests emitted by a consumer's module.

use std::collections::BTreeMap;
use std::time::Duration;

use http::header::{CONTENT_TYPE, HeaderName};
use http::{HeaderMap, HeaderValue, Method};
use logmill_catalog::egress::access::{HttpAccess, Rejected};
use logmill_catalog::egress::url::host_of;
use logmill_model::{
    FailureReason, Header, HttpGrants, HttpHeaderValue, HttpLimits, HttpOutput, Record, Secret,
    TopicId, TopicName,
};
use logmill_state::internal::RecordWrite;

use super::gate::{Gate, gate_name};
use super::{HttpRequest, HttpResponse, Outbox, SetupError};
use crate::limits::{RESPONSE_BYTES_MAX, RESPONSE_QUOTED_BYTES_MAX};
use crate::requests::origin::RequestSource;
use crate::spans::trace_headers;

/// The configuration of a consumer's sender.
pub struct ModuleRequests {
    access: HttpAccess,
    secrets: BTreeMap<String, Secret>,
    /// The gate of each granted host, by its [name](gate_name).
    gates: BTreeMap<String, Gate>,
    timeout: Duration,
}

impl ModuleRequests {
    /// # Errors
    /// If the sender cannot run, for example because a secret is unreadable.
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
            Ok((name.clone(), secret))
        });
        let secrets = secrets.collect::<Result<_, SetupError>>()?;
        let gates =
            access.hosts.iter().map(|host| (gate_name(host).to_owned(), outbox.hosts.gate(host)));
        let timeout = Duration::from_millis(limits.effective_timeout_ms());
        Ok(Self { gates: gates.collect(), access, secrets, timeout })
    }

    pub(super) fn gates(&self) -> impl ExactSizeIterator<Item = &Gate> {
        self.gates.values()
    }

    /// The secrets that no response may reveal.
    pub(super) fn secrets(&self) -> impl Iterator<Item = &[u8]> {
        self.secrets.values().map(Secret::expose)
    }

    /// Builds a record's request, and returns it with the gate of its host.
    pub(super) fn request(&self, record: &Record) -> Result<(HttpRequest, &Gate), Rejected> {
        let invalid = |what| (FailureReason::InvalidOutput, what);
        let request =
            HttpOutput::from_record(record).map_err(|error| invalid(error.to_string()))?;
        let url = self.access.check(&request)?;
        let no_gate = || (FailureReason::NotGranted, "its host is not granted".to_owned());
        let gate = self.gates.get(gate_name(&host_of(&url))).ok_or_else(no_gate)?;
        let mut headers = HeaderMap::new();
        for (name, value) in &request.headers {
            let value = match value {
                HttpHeaderValue::Text(text) => HeaderValue::from_bytes(text),
                HttpHeaderValue::Secret { prefix, name } => {
                    let secret = self.secrets.get(name).map(Secret::expose).unwrap_or_default();
                    let value = HeaderValue::from_bytes(&[prefix.as_bytes(), secret].concat());
                    value.map(|mut value| {
                        value.set_sensitive(true);
                        value
                    })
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
            body: request.body,
            allow_private: self.access.allow_private,
            time_max: self.timeout,
            response_bytes_max: match request.reply_to {
                Some(_) => RESPONSE_BYTES_MAX,
                None => RESPONSE_QUOTED_BYTES_MAX,
            },
        };
        Ok((request, gate))
    }
}

/// Converts a response to a record, if the request has a reply topic. Its headers name the request
/// and the source record.
pub fn reply(
    record: &Record,
    hops: u8,
    id: &str,
    response: &HttpResponse,
    now: logmill_model::Timestamp,
    topic_name: impl FnOnce(TopicId) -> Option<TopicName>,
) -> Option<RecordWrite> {
    let HttpOutput { method, mut url, reply_to, .. } = HttpOutput::from_record(record).ok()?;
    let topic: TopicName = reply_to?.parse().ok()?;
    // A query often has credentials.
    url.truncate(url.find(['?', '#']).unwrap_or(url.len()));
    let mut headers = vec![
        Header::new("http-status", response.status.to_string()),
        Header::new("idempotency-key", id.to_owned()),
        Header::new("http-request-method", method),
        Header::new("http-request-url", url),
    ];
    if let Some(RequestSource { partition, offset, index }) = RequestSource::from_request(record) {
        headers.push(Header::new("http-request-index", index.to_string()));
        let source = topic_name(partition.topic);
        headers.extend(source.map(|name| Header::new("http-source-topic", name.to_string())));
        headers.push(Header::new("http-source-partition", partition.index.to_string()));
        headers.push(Header::new("http-source-offset", offset.to_string()));
    }
    headers.extend(trace_headers(record));
    if let Some(content_type) = response.headers.get(CONTENT_TYPE) {
        headers.push(Header::new("content-type", content_type.as_bytes().to_vec()));
    }
    if response.is_truncated {
        headers.push(Header::new("http-cut", "true"));
    }
    // Strip the host prefix.
    let key = record.key.as_ref().and_then(|key| {
        let space = key.iter().position(|byte| *byte == b' ')?;
        Some(key.slice(space + 1..))
    });
    let record = Record { key, value: Some(response.body.clone()), headers, create_ts: now };
    Some(RecordWrite::new(topic, record, hops.saturating_add(1)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbox::{BoxError, HttpClient, HttpError};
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
                _ => Err(format!("{source} is missing").into()),
            }
        }
    }

    fn grants(secret: &str) -> HttpGrants {
        HttpGrants {
            has_unapproved_hosts: false,
            hosts: vec!["a.com".to_owned()],
            allow_private: false,
            secrets: vec![("token".to_owned(), secret.to_owned())],
        }
    }

    #[test]
    fn a_secret_is_in_the_request_and_in_no_record() {
        let outbox = Outbox::new(
            Some(std::sync::Arc::new(Client)),
            logmill_state::secrets_key::Secrets(None),
            &[],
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
            reply_to: Some("answers".to_owned()),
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
        let response = HttpResponse { status: 200, body: "ok".into(), ..HttpResponse::default() };
        let now = logmill_model::Timestamp(5);
        let reply = reply(&record, 2, "id", &response, now, |_| None).unwrap();
        assert_eq!((reply.topic.as_str(), reply.hops), ("answers", 3));
        assert_eq!(reply.record.key, Some("k 1".into()));
    }
}
