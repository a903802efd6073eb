//! Parses and validates the URLs of outgoing HTTP requests.

use url::{Host, Url};

/// The maximum length of the URL of an outgoing request, in bytes.
const URL_BYTES_MAX: usize = 8 * 1024;

/// Why the broker cannot send requests to a URL. The message never quotes the URL, because it may
/// contain a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("bad URL: {0}; use https://HOST/PATH")]
pub struct InvalidUrl(String);

/// Parses the URL of an outgoing request.
///
/// # Errors
/// [`InvalidUrl`] unless it is an `http` or `https` URL of at most 8 KiB, with a host and without
/// credentials or whitespace.
pub fn parse(text: &str) -> Result<Url, InvalidUrl> {
    let bad = |why: &str| Err(InvalidUrl(why.to_owned()));
    if text.len() > URL_BYTES_MAX {
        return bad("must be at most 8 KiB");
    }
    if text.chars().any(|character| character.is_control() || character.is_whitespace()) {
        return bad("must not contain spaces or control characters");
    }

    let url = Url::parse(text).map_err(|error| InvalidUrl(error.to_string()))?;
    if !matches!(url.scheme(), "http" | "https") {
        return bad("scheme must be http or https");
    }
    if !url.username().is_empty() || url.password().is_some() {
        return bad("must not contain a user name or password, which belong in a header");
    }
    match url.host() {
        Some(Host::Domain("")) | None => bad("missing host"),
        Some(_) => Ok(url),
    }
}

/// Returns `HOST:PORT` of a parsed URL, with the scheme's default port if it names none.
pub fn host_of(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    let port = url.port_or_known_default().unwrap_or_default();
    format!("{host}:{port}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_one_host_and_no_credentials() {
        for (text, host) in [
            ("https://example.com/hook?a=b", "example.com:443"),
            ("http://EXAMPLE.com:8080", "example.com:8080"),
            ("http://127.1/", "127.0.0.1:80"),
            ("http://0x7f000001/", "127.0.0.1:80"),
            ("http://[::1]:9/", "[::1]:9"),
        ] {
            assert_eq!(parse(text).map(|url| host_of(&url)), Ok(host.to_owned()), "{text}");
        }
        for text in [
            "",
            "example.com/hook",
            "ftp://example.com/",
            "file:///etc/passwd",
            "https://user:secret@example.com/",
            "https://token@example.com/",
            "https:///",
            "http://example.com/\r\nx: y",
            "http://example.com/a b",
            &format!("https://example.com/{}", "a".repeat(URL_BYTES_MAX)),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.starts_with("bad URL: ") && !error.contains("secret"), "{text}: {error}");
        }
    }
}
