//! Checks the HTTP requests of a module against its *grants*: the hosts and secrets that its
//! deployment allows it to use.

use std::collections::{BTreeMap, BTreeSet};

use http::header::{
    CONNECTION, CONTENT_LENGTH, EXPECT, HOST, HeaderName, TE, TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use http::{HeaderValue, Method};
use logmill_model::{
    FailureReason, HttpGrants, HttpHeaderValue, HttpOutput, KeyPlace, Record, RepeatRule,
};
use url::Url;

use crate::egress::url::{host_of, parse};

/// The maximum number of hosts that a deployment may grant.
const HOSTS_MAX: usize = 64;
/// The maximum number of secrets that a deployment may grant.
const SECRETS_MAX: usize = 64;
/// The headers that a module may not set: hop-by-hop headers, and headers that the broker sets.
const OWN_HEADERS: [HeaderName; 8] =
    [HOST, CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE, TE, TRAILER, EXPECT];

/// Returns whether a header belongs to the connection, or the broker sets it in every request.
pub(super) fn is_own(header: &HeaderName) -> bool {
    OWN_HEADERS.contains(header) || header.as_str().starts_with("proxy-")
}

/// The hosts and secrets that a module's requests may use.
#[derive(Debug, Clone, Default)]
pub struct HttpAccess {
    /// The allowed hosts, each as `HOST:PORT`. A host that was granted without a port is listed
    /// with the ports 80 and 443.
    pub hosts: BTreeSet<String>,
    /// Whether requests may go to addresses in private networks.
    pub allow_private: bool,
    /// The names of the secrets that header values may refer to.
    secrets: BTreeSet<String>,
    /// The rules for repeating unsafe calls that a user has stated, by `HOST:PORT`.
    pub stated_rules: BTreeMap<String, RepeatRule>,
    /// The [assumed](HttpGrants::assumed_hosts) rules, likewise. A stated one takes precedence.
    assumed_rules: BTreeMap<String, RepeatRule>,
}

/// The reason why an HTTP request is rejected, as a category and a message.
pub type Rejected = (FailureReason, String);

/// The reason why the HTTP grants of a deployment are invalid.
#[derive(Debug, thiserror::Error)]
pub enum InvalidGrants {
    #[error("at most {HOSTS_MAX} hosts and {SECRETS_MAX} secrets are allowed")]
    TooMany,
    #[error("bad host {0:?}; use HOST or HOST:PORT")]
    Host(String),
    #[error("bad secret name {0:?}; use letters, digits, - and _")]
    SecretName(String),
    #[error("bad source of secret {0}; use env:VARIABLE or file:PATH")]
    SecretSource(String),
    #[error("secret {0} is named twice")]
    DuplicateSecret(String),
    #[error("--http-repeat names {0}, which --allow-http does not grant")]
    UngrantedRule(String),
    #[error("--http-repeat names {0} twice")]
    DuplicateRule(String),
    #[error("the header {0:?} cannot hold an idempotency key")]
    KeyHeader(String),
}

/// Returns the one or two `HOST:PORT` that a granted `HOST` or `HOST:PORT` stands for.
fn with_ports(host: &str) -> Result<BTreeSet<String>, InvalidGrants> {
    let with_port = |scheme| {
        let url = parse(&format!("{scheme}://{host}/")).ok()?;
        let is_plain = url.path() == "/" && url.query().is_none() && url.fragment().is_none();
        (is_plain && !host.contains(['/', '?', '#', '@', '*'])).then(|| host_of(&url))
    };
    let hosts: Option<_> = ["http", "https"].into_iter().map(with_port).collect();
    hosts.ok_or_else(|| InvalidGrants::Host(host.to_owned()))
}

/// Returns whether a module may set the header with this name.
fn is_settable(name: &str) -> bool {
    HeaderName::from_bytes(name.as_bytes()).is_ok_and(|header| !is_own(&header))
        && !HttpOutput::is_reserved(name)
}

impl HttpAccess {
    /// Validates the grants of a deployment, and normalizes their hosts.
    ///
    /// # Errors
    /// [`InvalidGrants`] if there are too many hosts or secrets, or one of them is malformed.
    pub fn new(grants: &HttpGrants) -> Result<Self, InvalidGrants> {
        let HttpGrants { hosts, allow_private, secrets, .. } = grants;
        if hosts.len() > HOSTS_MAX || secrets.len() > SECRETS_MAX {
            return Err(InvalidGrants::TooMany);
        }

        let mut access = Self { allow_private: *allow_private, ..Self::default() };
        for host in hosts {
            access.hosts.extend(with_ports(host)?);
        }
        access.add_rules(grants)?;

        for (name, source) in secrets {
            let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
            if name.is_empty() || !name.chars().all(is_name) {
                return Err(InvalidGrants::SecretName(name.clone()));
            }
            if !["env:", "file:"]
                .iter()
                .any(|scheme| source.len() > scheme.len() && source.starts_with(scheme))
            {
                return Err(InvalidGrants::SecretSource(name.clone()));
            }
            if !access.secrets.insert(name.clone()) {
                return Err(InvalidGrants::DuplicateSecret(name.clone()));
            }
        }
        Ok(access)
    }

    /// Validates and adds the rules for repeating calls to the granted hosts.
    fn add_rules(&mut self, grants: &HttpGrants) -> Result<(), InvalidGrants> {
        for host in grants.assumed_hosts() {
            let ports = with_ports(host)?.into_iter();
            self.assumed_rules.extend(ports.map(|host| (host, RepeatRule::assumed())));
        }
        for (host, rule) in &grants.repeat {
            if let KeyPlace::Header(name) = rule.place()
                && !is_settable(&name)
            {
                return Err(InvalidGrants::KeyHeader(name));
            }
            let ports = with_ports(host)?;
            if ports.is_disjoint(&self.hosts) {
                return Err(InvalidGrants::UngrantedRule(host.clone()));
            }
            for port in ports {
                if self.stated_rules.insert(port, rule.clone()).is_some() {
                    return Err(InvalidGrants::DuplicateRule(host.clone()));
                }
            }
        }
        Ok(())
    }

    /// Returns the rule for repeating the unsafe calls to `HOST:PORT`; `None` if it may get none.
    pub fn rule(&self, host: &str) -> Option<&RepeatRule> {
        self.stated_rules.get(host).or_else(|| self.assumed_rules.get(host))
    }

    /// Returns the `HOST:PORT` of the request that a record of `_requests` holds, if it is valid.
    pub fn host_of(request: &Record) -> Option<String> {
        Some(host_of(&parse(&HttpOutput::from_record(request).ok()?.url).ok()?))
    }

    /// Returns whether `hosts` include `host` with one of its ports. Each is `HOST` or `HOST:PORT`.
    pub(crate) fn overlaps(hosts: &[String], host: &str) -> bool {
        let ports = with_ports(host).unwrap_or_default();
        hosts.iter().any(|listed| with_ports(listed).is_ok_and(|own| !own.is_disjoint(&ports)))
    }

    /// Returns whether `grants` allow a host or port that `before` does not. Also returns `true` if
    /// either is invalid.
    pub(crate) fn adds_hosts(grants: &HttpGrants, before: &HttpGrants) -> bool {
        match (Self::new(grants), Self::new(before)) {
            (Ok(access), Ok(before)) => !access.hosts.is_subset(&before.hosts),
            _ => true,
        }
    }

    /// Validates a module's request, and returns its parsed URL.
    ///
    /// # Errors
    /// [`FailureReason::NotGranted`] if the request uses a host or secret that is not granted, and
    /// [`FailureReason::InvalidOutput`] if its method, its URL or a header is not allowed.
    pub fn check(&self, request: &HttpOutput) -> Result<Url, Rejected> {
        let invalid =
            |what: String| (FailureReason::InvalidOutput, format!("HTTP request: {what}"));
        let method = Method::from_bytes(request.method.as_bytes()).ok();
        if method.is_none_or(|method| method == Method::CONNECT || method == Method::TRACE) {
            return Err(invalid(format!("bad method {:?}", request.method)));
        }

        let url = parse(&request.url).map_err(|error| invalid(error.to_string()))?;
        let host = host_of(&url);
        if !self.hosts.contains(&host) {
            let granted = self.hosts.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
            let granted = if granted.is_empty() { "none" } else { &granted };
            let what = format!(
                "HTTP request to {host} is not granted; deploy with --allow-http {host}; granted hosts: {granted}"
            );
            return Err((FailureReason::NotGranted, what));
        }

        for (name, value) in &request.headers {
            let parsed = HeaderName::from_bytes(name.as_bytes()).ok();
            match parsed {
                None => return Err(invalid(format!("bad header name {name:?}"))),
                Some(_) if !is_settable(name) => {
                    return Err(invalid(format!(
                        "header {name} is set by the broker; leave it out"
                    )));
                }
                Some(_) => {}
            }
            let text = match value {
                HttpHeaderValue::Text(text) => &text[..],
                HttpHeaderValue::Secret { name, .. } if !self.secrets.contains(name) => {
                    let what = format!("secret {name:?} is not granted; deploy with --secret");
                    return Err((FailureReason::NotGranted, what));
                }
                HttpHeaderValue::Secret { prefix, .. } => prefix.as_bytes(),
            };
            if HeaderValue::from_bytes(text).is_err() {
                return Err(invalid(format!("header {name} has a control character")));
            }
        }
        Ok(url)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grants(hosts: &[&str]) -> HttpGrants {
        HttpGrants {
            hosts: hosts.iter().map(ToString::to_string).collect(),
            secrets: vec![("token".to_owned(), "env:TOKEN".to_owned())],
            ..HttpGrants::NONE
        }
    }

    fn request(url: &str, header: (&str, &str)) -> HttpOutput {
        let text = HttpHeaderValue::Text(header.1.to_owned().into());
        HttpOutput {
            method: "POST".to_owned(),
            url: url.to_owned(),
            headers: vec![(header.0.to_owned(), text)],
            ..HttpOutput::default()
        }
    }

    #[test]
    fn only_granted_hosts_are_reached() {
        let access = HttpAccess::new(&grants(&["API.example.com", "other.com:8443", "[::1]:9"]));
        let access = access.unwrap();
        for (url, expected) in [
            ("https://api.example.com/x", None),
            ("http://api.example.com/x", None),
            ("https://other.com:8443/", None),
            ("http://[::1]:9/", None),
            ("https://api.example.com:444/", Some(FailureReason::NotGranted)),
            ("https://other.com/", Some(FailureReason::NotGranted)),
            ("https://api.example.com.evil.com/", Some(FailureReason::NotGranted)),
            ("https://api.example.com@evil.com/", Some(FailureReason::InvalidOutput)),
            ("https://evil.com/#@api.example.com", Some(FailureReason::NotGranted)),
            ("https://evil.com\\@api.example.com", Some(FailureReason::NotGranted)),
            ("gopher://api.example.com", Some(FailureReason::InvalidOutput)),
        ] {
            let rejected = access.check(&request(url, ("accept", "*/*"))).err();
            assert_eq!(rejected.as_ref().map(|error| error.0), expected, "{url}: {rejected:?}");
        }
    }

    #[test]
    fn headers_can_neither_be_injected_nor_change_the_connection() {
        let access = HttpAccess::new(&grants(&["a.com"])).unwrap();
        for header in [
            ("x", "a\r\nhost: b"),
            ("x\r\ny", "a"),
            ("x y", "a"),
            ("", "a"),
            ("Host", "b.com"),
            ("Transfer-Encoding", "chunked"),
            ("content-length", "0"),
            ("Proxy-Authorization", "a"),
            ("http-url", "http://b.com"),
        ] {
            let rejected = access.check(&request("http://a.com/", header)).unwrap_err();
            assert_eq!(rejected.0, FailureReason::InvalidOutput, "{header:?}");
        }
        let secret = |name: &str| {
            let value = HttpHeaderValue::Secret { prefix: String::new(), name: name.to_owned() };
            let headers = vec![("authorization".to_owned(), value)];
            access.check(&HttpOutput { headers, ..request("http://a.com/", ("", "")) })
        };
        assert!(secret("token").is_ok());
        assert_eq!(secret("other").unwrap_err().0, FailureReason::NotGranted);
    }

    #[test]
    fn invalid_grants_are_rejected() {
        for host in ["", "a b", "a.com/path", "http://a.com", "u@a.com", "a.com:x", "a.com?", "*"] {
            let result = HttpAccess::new(&grants(&[host]));
            assert!(result.is_err(), "{host}: {result:?}");
        }
        for (name, source) in
            [("", "env:A"), ("a b", "env:A"), ("a", "A"), ("a", "env:"), ("a", "x:y")]
        {
            let secrets = vec![(name.to_owned(), source.to_owned())];
            assert!(HttpAccess::new(&HttpGrants { secrets, ..HttpGrants::default() }).is_err());
        }
    }
}
