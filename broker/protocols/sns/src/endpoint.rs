//! The URL of a subscription: its credentials for basic authentication (RFC 7617), and its host. Pure.

use std::net::{Ipv4Addr, SocketAddr};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use percent_encoding::percent_decode_str;

/// The characters that end the authority of a URL.
const DELIMITERS: [char; 4] = ['/', '\\', '?', '#'];

/// The scheme, the credentials and the rest of a URL. None if it has no credentials.
fn split(url: &str) -> Option<(&str, &str, &str)> {
    let (scheme, rest) = url.split_once("://")?;
    let authority = rest.split(DELIMITERS).next()?;
    let (credentials, _) = authority.rsplit_once('@')?;
    Some((scheme, credentials, &rest[credentials.len() + 1..]))
}

/// The URL to request.
pub(crate) fn without_credentials(url: &str) -> String {
    split(url).map_or_else(|| url.to_owned(), |(scheme, _, rest)| format!("{scheme}://{rest}"))
}

/// The value of the header `Authorization`.
pub(crate) fn authorization(url: &str) -> Option<String> {
    let (_, credentials, _) = split(url)?;
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let decoded: Vec<u8> = percent_decode_str(&format!("{user}:{password}")).collect();
    Some(format!("Basic {}", BASE64_STANDARD.encode(decoded)))
}

/// An endpoint as responses show it. As in AWS, asterisks replace the password.
pub(crate) fn masked(endpoint: &str) -> String {
    let masked = split(endpoint).and_then(|(scheme, credentials, rest)| {
        let (user, _) = credentials.split_once(':')?;
        Some(format!("{scheme}://{user}:****@{rest}"))
    });
    masked.unwrap_or_else(|| endpoint.to_owned())
}

/// Whether a delimiter in the password ends the authority early, so that the start of the password is an invalid port.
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
