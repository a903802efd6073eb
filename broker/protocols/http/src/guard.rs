//! Denies remote requests without TLS, and cross-origin requests.
//!
//! Any web page can post to `localhost`, but browsers report the page in `Origin`. A page whose
//! host resolves to 127.0.0.1 (DNS rebinding) is detected by its `Host`.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{HOST, HeaderMap, ORIGIN};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use logmill_wire::{ErrorCode, Fault};

use super::client::{FORWARDED_HOST, Visitor};
use super::connections::Connection;
use super::{Endpoint, Failure, Started, sns, sqs};

/// How the HTTP endpoint is exposed to other machines, which decides whether requests need TLS.
#[derive(Debug, Clone, Copy)]
pub struct Exposure {
    /// Whether a proxy in front of the broker terminates TLS and validates the host.
    pub is_behind_proxy: bool,
    /// Whether the operator provided the TLS certificate, so that clients can verify it.
    pub has_certificate: bool,
    /// Whether the operator declared the network private, so that no request needs TLS.
    pub allows_plaintext: bool,
}

/// Transport properties of a connection.
#[derive(Debug, Clone, Copy)]
struct Arrival {
    is_loopback: bool,
    is_tls: bool,
}

/// Middleware for all non-public routes. Rejects a request during recovery or if [`check_access`]
/// denies it, and otherwise adds its [`Visitor`] as an extension.
pub(super) async fn check(
    State(endpoint): State<Arc<Endpoint>>,
    mut request: Request,
    next: Next,
) -> Response {
    let checked = if let Some(started) = endpoint.started.get() {
        visitor(started, &request)
    } else {
        Err(Fault::new(ErrorCode::NotOwner, "the log is being recovered; try again").into())
    };
    let visitor = match checked {
        Ok(visitor) => visitor,
        Err(failure) if sns::is_addressed(&request) => {
            return sns::error_response(&failure.into_fault().into());
        }
        Err(failure) if sqs::is_addressed(&request) => return sqs::error_response(&failure.into()),
        Err(failure) => return failure.into_response(),
    };

    request.extensions_mut().insert(visitor);
    next.run(request).await
}

/// Checks the transport, host and origin of a request, and returns its unauthenticated sender.
pub(super) fn visitor(started: &Started, request: &Request) -> Result<Visitor, Failure> {
    let peer = request.extensions().get::<Arc<Connection>>();
    let peer = Arc::clone(peer.expect("each connection adds it"));
    let arrival = Arrival { is_loopback: peer.origin.is_loopback, is_tls: peer.origin.is_tls };
    check_access(arrival, started.exposure, request.headers())?;
    Ok(Visitor::new(started, peer))
}

/// Checks the transport, host and origin of a request.
fn check_access(arrival: Arrival, exposure: Exposure, headers: &HeaderMap) -> Result<(), Fault> {
    let deny = |text: String| Err(Fault::new(ErrorCode::Forbidden, text));
    let Arrival { is_loopback, is_tls } = arrival;
    let Exposure { is_behind_proxy, has_certificate, allows_plaintext } = exposure;

    let is_private =
        is_loopback || is_behind_proxy || allows_plaintext || (is_tls && has_certificate);
    if !is_private {
        let hint = if has_certificate {
            "use https://"
        } else {
            "start the broker with --tls-cert FILE --tls-key FILE --token-file FILE"
        };
        return deny(format!(
            "request denied: remote clients must use TLS for this path; {hint}, or with --http-behind-proxy if a proxy terminates TLS, or with --allow-plaintext on a private network"
        ));
    }

    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let host = header(HOST).unwrap_or_default();
    if is_loopback && !is_tls && !is_behind_proxy && !is_local(host) {
        return deny(format!(
            "request denied: host {host:?} is not allowed on a loopback address; use localhost, or start the broker with --http-behind-proxy if a proxy sent it"
        ));
    }

    let public_host = if is_behind_proxy { header(FORWARDED_HOST).unwrap_or(host) } else { host };
    match headers.get(ORIGIN).map(|value| value.to_str().unwrap_or_default()) {
        Some(origin) if !is_same_origin(origin, public_host) => deny(format!(
            "request denied: it comes from a web page at {origin:?}; only the broker's own pages may send requests"
        )),
        _ => Ok(()),
    }
}

/// Whether a `Host` always refers to this machine, regardless of DNS.
fn is_local(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    };
    match name.parse::<IpAddr>() {
        Ok(address) => address.to_canonical().is_loopback(),
        Err(_) => {
            let name = name.to_ascii_lowercase();
            name == "localhost" || name.ends_with(".localhost")
        }
    }
}

/// Whether the `Origin` header `origin` names the same host and port as the `Host` header `host`.
fn is_same_origin(origin: &str, host: &str) -> bool {
    let (authority, port) = match origin.split_once("://") {
        Some(("http", authority)) => (authority, ":80"),
        Some(("https", authority)) => (authority, ":443"),
        _ => return false,
    };
    let normalize = |text: &str| text.strip_suffix(port).unwrap_or(text).to_ascii_lowercase();
    !host.is_empty() && normalize(authority) == normalize(host)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderName;

    use super::*;

    const DIRECT: Exposure =
        Exposure { is_behind_proxy: false, has_certificate: false, allows_plaintext: false };
    const PLAIN: Arrival = Arrival { is_loopback: true, is_tls: false };

    fn headers(all: &[(HeaderName, &str)]) -> HeaderMap {
        all.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect()
    }

    #[test]
    fn on_loopback_only_local_hosts_are_served() {
        let check_access = |host: &str| check_access(PLAIN, DIRECT, &headers(&[(HOST, host)]));
        for good in [
            "localhost",
            "LOCALHOST:7461",
            "127.0.0.1:7461",
            "127.9.9.9",
            "[::1]:7461",
            "a.localhost",
        ] {
            assert_eq!(check_access(good), Ok(()), "{good}");
        }
        for bad in [
            "evil.example",
            "localhost.evil.example:7461",
            "10.0.0.1",
            "",
            "[::2]",
            "127.0.0.1.nip.io",
        ] {
            assert!(check_access(bad).unwrap_err().text.contains("--http-behind-proxy"), "{bad}");
        }
        assert!(super::check_access(PLAIN, DIRECT, &HeaderMap::new()).is_err(), "it has no host");
    }

    #[test]
    fn only_the_brokers_own_pages_may_send_requests() {
        let checked = |origin: &str, exposure| {
            let all =
                [(HOST, "127.0.0.1:7461"), (ORIGIN, origin), (FORWARDED_HOST, "mill.example")];
            check_access(PLAIN, exposure, &headers(&all))
        };
        assert_eq!(checked("http://127.0.0.1:7461", DIRECT), Ok(()));
        for bad in [
            "http://evil.example",
            "null",
            "http://127.0.0.1",
            "http://127.0.0.1:7462",
            "",
            "file://127.0.0.1:7461",
            "https://mill.example",
        ] {
            assert!(checked(bad, DIRECT).unwrap_err().text.contains("web page"), "{bad}");
        }
        let proxy = Exposure { is_behind_proxy: true, ..DIRECT };
        assert_eq!(checked("https://mill.example", proxy), Ok(()));
        assert_eq!(checked("https://mill.example:443", proxy), Ok(()));
        assert!(checked("http://127.0.0.1:7461", proxy).is_err());
    }

    #[test]
    fn remote_clients_need_tls_or_a_proxy() {
        let headers = headers(&[(HOST, "mill.example")]);
        for (is_tls, is_behind_proxy, has_certificate, is_served) in [
            (false, false, false, false),
            (false, false, true, false),
            (true, false, false, false),
            (true, false, true, true),
            (false, true, false, true),
        ] {
            let arrival = Arrival { is_loopback: false, is_tls };
            let checked = check_access(
                arrival,
                Exposure { is_behind_proxy, has_certificate, ..DIRECT },
                &headers,
            );
            assert_eq!(checked.is_ok(), is_served, "{checked:?}");
        }
    }

    #[test]
    fn allowing_plaintext_admits_remote_clients_but_no_foreign_pages() {
        let exposure = Exposure { allows_plaintext: true, ..DIRECT };
        let remote = Arrival { is_loopback: false, is_tls: false };
        let mut headers = HeaderMap::from_iter([(HOST, "broker:7461".parse().unwrap())]);
        assert!(check_access(remote, exposure, &headers).is_ok());
        assert!(check_access(PLAIN, exposure, &headers).is_err());
        headers.insert(ORIGIN, "http://other.example".parse().unwrap());
        assert!(check_access(remote, exposure, &headers).is_err());
    }
}
