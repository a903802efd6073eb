//! Inspects the URL of an HTTP subscription: its host, and the credentials for basic authentication
//! (RFC 7617) that it may have, as in `https://user:password@host/`.

use std::net::{Ipv4Addr, SocketAddr};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use percent_encoding::percent_decode_str;

/// The characters that end the authority of a URL.
const DELIMITERS: [char; 4] = ['/', '\\', '?', '#'];

/// The parts of a URL with credentials, `SCHEME://CREDENTIALS@REST`.
struct UrlParts<'a> {
    scheme: &'a str,
    /// `USER` or `USER:PASSWORD`, still percent-encoded.
    credentials: &'a str,
    /// Everything after the `@`, starting with the host.
    rest: &'a str,
}

/// Splits a URL that has credentials. Returns `None` if it has none.
fn split(url: &str) -> Option<UrlParts<'_>> {
    let (scheme, rest) = url.split_once("://")?;
    let authority = rest.split(DELIMITERS).next()?;
    let (credentials, _) = authority.rsplit_once('@')?;
    Some(UrlParts { scheme, credentials, rest: &rest[credentials.len() + 1..] })
}

/// Returns `url` without any user name and password, which is the URL that requests are sent to.
pub(crate) fn without_credentials(url: &str) -> String {
    match split(url) {
        Some(UrlParts { scheme, rest, .. }) => format!("{scheme}://{rest}"),
        None => url.to_owned(),
    }
}

/// Returns the value of the `Authorization` header for the credentials in `url`, or `None` if it
/// has none.
pub(crate) fn authorization(url: &str) -> Option<String> {
    let credentials = split(url)?.credentials;
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let decoded: Vec<u8> = percent_decode_str(&format!("{user}:{password}")).collect();
    Some(format!("Basic {}", BASE64_STANDARD.encode(decoded)))
}

/// Returns `endpoint` as responses show it. As in AWS, asterisks replace any password.
pub(crate) fn masked(endpoint: &str) -> String {
    if let Some(UrlParts { scheme, credentials, rest }) = split(endpoint)
        && let Some((user, _password)) = credentials.split_once(':')
    {
        return format!("{scheme}://{user}:****@{rest}");
    }
    endpoint.to_owned()
}

/// Whether `url` appears to have a password with an unescaped `/`, `\`, `?` or `#`. Such a
/// character ends the authority early, so that the start of the password is read as an invalid
/// port.
pub(crate) fn has_unescaped_password(url: &str) -> bool {
    let Some((_, rest)) = url.split_once("://") else { return false };
    let Some((authority, path)) = rest.split_once(DELIMITERS) else { return false };
    // The colons of credentials and of an IPv6 address precede no port.
    let host = authority.rsplit(['@', ']']).next().unwrap_or_default();
    let is_invalid = |port: &str| !port.is_empty() && port.parse::<u16>().is_err();
    path.contains('@') && host.split_once(':').is_some_and(|(_, port)| is_invalid(port))
}

/// Whether the host of a URL is `localhost` or a loopback address. Other names are not resolved.
pub(crate) fn is_loopback(url: &str) -> bool {
    let Some((_, rest)) = url.split_once("://") else { return false };
    let authority = rest.split(['/', '?']).next().unwrap_or_default();
    let is_port = |port: &str| port.parse::<u16>().is_ok();
    matches!(authority, "localhost" | "[::1]")
        || authority.strip_prefix("localhost:").is_some_and(is_port)
        || authority.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
        || authority.parse::<Ipv4Addr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_become_a_header_and_are_not_shown() {
        let url = "https://u:p%40@host/a@b";
        assert_eq!(without_credentials(url), "https://host/a@b");
        assert_eq!(authorization(url).as_deref(), Some("Basic dTpwQA=="));
        assert_eq!(masked(url), "https://u:****@host/a@b");
        for plain in ["https://host:1/a@b", "https://host:1?a@b", "arn:aws:sqs:r:0:q"] {
            assert_eq!(without_credentials(plain), plain);
            assert_eq!(masked(plain), plain);
            assert_eq!(authorization(plain), None);
        }
    }

    #[test]
    fn an_unescaped_delimiter_in_a_password_is_detected() {
        for password in ["a/b", "a#b", "a?b", "a\\b", "a:1/b", "99999/b"] {
            assert!(has_unescaped_password(&format!("https://u:{password}@host/")), "{password}");
        }
        for rest in ["u:a%2Fb@host/@", "host:1/a@b", "[::1]/a@b", "[::1]:9/@", "host:x/", "host"] {
            assert!(!has_unescaped_password(&format!("https://{rest}")), "{rest}");
        }
    }

    #[test]
    fn only_a_plain_loopback_host_is_this_machine() {
        for host in ["localhost", "localhost:80", "127.0.0.1", "127.0.0.1:9", "[::1]", "[::1]:9"] {
            assert!(is_loopback(&format!("http://{host}/a")), "{host}");
        }
        for host in ["localhost.example.com", "localhost:80@10.0.0.1", "169.254.169.254", "app"] {
            assert!(!is_loopback(&format!("http://{host}/localhost")), "{host}");
        }
    }
}
