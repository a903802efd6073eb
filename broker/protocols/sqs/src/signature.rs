//! Verifies AWS Signature Version 4 in the `Authorization` header. This module performs no IO and
//! reads no clock.
//!
//! The client signs the method, path, query, some headers and the body hash with a key derived from
//! its secret, so the secret is never sent. Headers that affect the request's meaning must be
//! signed.

use std::borrow::Cow;

use http::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use http::request::Parts;
use logmill_model::{Secret, Timestamp};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use ring::{digest, hmac};

use crate::{Error, Kind};

/// The name of the signing algorithm, with which the `Authorization` header starts.
const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The header with the time at which a request was signed.
const TIME: &str = "x-amz-date";
/// The headers that the signature must cover if a request has them.
const SIGNED: [&str; 3] = ["host", TIME, "x-amz-target"];
/// The maximum difference between a request's signing time and the broker's clock, in milliseconds.
const TOLERANCE_MS: u64 = 15 * 60 * 1000;
/// The characters to percent-encode in a query: all but the unreserved ones.
const QUERY_ESCAPES: AsciiSet =
    NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// The characters to percent-encode in a path: all but the unreserved ones and `/`.
const PATH_ESCAPES: AsciiSet = QUERY_ESCAPES.remove(b'/');

/// A request signature. Its fields are untrusted until [`check`](Self::check) succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Signature {
    /// The access key ID.
    pub access_key: String,
    /// The region that the client is configured for.
    pub region: String,
    /// The credential scope, `DAY/REGION/SERVICE/aws4_request`, from which the signing key is
    /// derived.
    scope: String,
    /// The names of the signed headers, in the order of `SignedHeaders`.
    headers: Vec<String>,
    /// The HMAC that the client has computed.
    signature: Vec<u8>,
    /// The raw `X-Amz-Date` value.
    time: String,
}

impl Signature {
    /// Parses the signature in the headers of a request, or returns `None` if the request has no
    /// Signature Version 4.
    ///
    /// # Errors
    /// [`Kind::BadSignature`] if it is malformed or omits a required header; [`Kind::Expired`] if
    /// its time differs from `now` by more than 15 minutes.
    pub fn read(headers: &HeaderMap, now: Timestamp) -> Result<Option<Self>, Error> {
        let authorization = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let Some(fields) = authorization.and_then(|value| value.strip_prefix(ALGORITHM)) else {
            return Ok(None);
        };
        let field = |name: &str| {
            let mut fields = fields.split(',').filter_map(|field| field.trim().split_once('='));
            let found = fields.find(|(key, _)| *key == name).map(|(_, value)| value);
            found.ok_or_else(|| bad(&format!("missing {name}")))
        };

        let (access_key, scope) = field("Credential")?
            .split_once('/')
            .ok_or_else(|| bad("the credential has no scope"))?;
        let [day, region, _, "aws4_request"] = scope.split('/').collect::<Vec<_>>()[..] else {
            return Err(bad("the scope must be DAY/REGION/SERVICE/aws4_request"));
        };

        let signed: Vec<String> = field("SignedHeaders")?.split(';').map(str::to_owned).collect();
        let missing = SIGNED.iter().find(|name| {
            headers.contains_key(**name) && !signed.iter().any(|signed| signed == *name)
        });
        if let Some(missing) = missing {
            return Err(bad(&format!("the header {missing} must be signed")));
        }

        let time = headers.get(TIME).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let signed_at = match parse_time(time) {
            Some(signed_at) if time.starts_with(day) => signed_at,
            _ => return Err(bad("X-Amz-Date is missing or does not match the scope's date")),
        };
        if signed_at.0.abs_diff(now.0) > TOLERANCE_MS {
            let text = format!(
                "request expired: signed at {time}, but the broker's time is {}; synchronize the clocks",
                now.to_rfc3339()
            );
            return Err(Error::new(Kind::Expired, text));
        }

        Ok(Some(Self {
            access_key: access_key.to_owned(),
            region: region.to_owned(),
            scope: scope.to_owned(),
            headers: signed,
            signature: hex::decode(field("Signature")?)
                .map_err(|_| bad("Signature must be hexadecimal"))?,
            time: time.to_owned(),
        }))
    }

    /// The service that a request claims to be signed for, such as `sns`.
    #[must_use]
    pub fn service(headers: &HeaderMap) -> Option<&str> {
        let fields = headers.get(AUTHORIZATION)?.to_str().ok()?.strip_prefix(ALGORITHM)?;
        let credential =
            fields.split(',').find_map(|field| field.trim().strip_prefix("Credential="))?;
        credential.rsplit('/').nth(1)
    }

    /// Checks that the owner of `secret` has signed exactly the request with this `head` and
    /// `body`.
    ///
    /// # Errors
    /// [`Kind::BadSignature`] if the signature does not match.
    pub fn check(&self, secret: &Secret, head: &Parts, body: &[u8]) -> Result<(), Error> {
        let request = hex::encode(sha256(self.canonical(head, body).as_bytes()).as_ref());
        let text = format!("{ALGORITHM}\n{}\n{}\n{request}", self.time, self.scope);

        let mut key = [b"AWS4", secret.expose()].concat();
        for part in self.scope.split('/') {
            key = hmac::sign(&sha256_key(&key), part.as_bytes()).as_ref().to_vec();
        }

        // The comparison takes constant time.
        hmac::verify(&sha256_key(&key), text.as_bytes(), &self.signature).map_err(|_| {
            bad("it does not match; check the secret access key, and that no proxy changes the path or the host")
        })
    }

    /// Builds the *canonical request* of Signature Version 4: the normalized text of a request,
    /// whose hash the client signs.
    fn canonical(&self, head: &Parts, body: &[u8]) -> String {
        let path = match head.uri.path() {
            "" => "/",
            path => path,
        };
        // AWS percent-encodes the already encoded path a second time.
        let path = utf8_percent_encode(path, &PATH_ESCAPES);

        let encode = |text: &str| {
            // The query is a form, in which a plus sign is a space.
            let text = text.replace('+', " ");
            let text: Cow<'_, str> = percent_decode_str(&text).decode_utf8_lossy();
            utf8_percent_encode(&text, &QUERY_ESCAPES).to_string()
        };
        let parameters =
            head.uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
        let mut query: Vec<(String, String)> = parameters
            .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
            .map(|(name, value)| (encode(name), encode(value)))
            .collect();
        query.sort_unstable();
        let query: Vec<String> =
            query.iter().map(|(name, value)| format!("{name}={value}")).collect();

        let headers: String = self
            .headers
            .iter()
            .map(|name| format!("{name}:{}\n", canonical_header_value(&head.headers, name)))
            .collect();
        let body = hex::encode(sha256(body).as_ref());
        let method = &head.method;
        let query = query.join("&");
        let names = self.headers.join(";");
        format!("{method}\n{path}\n{query}\n{headers}\n{names}\n{body}")
    }
}

/// Joins all values of the header `name` with commas, after trimming each and collapsing its runs
/// of whitespace.
fn canonical_header_value(headers: &HeaderMap, name: &str) -> String {
    let trimmed = |value: &HeaderValue| {
        let text = String::from_utf8_lossy(value.as_bytes());
        text.split_ascii_whitespace().collect::<Vec<_>>().join(" ")
    };
    headers.get_all(name).iter().map(trimmed).collect::<Vec<_>>().join(",")
}

/// Parses a time in the format of `X-Amz-Date`, such as `20150830T123600Z`.
fn parse_time(text: &str) -> Option<Timestamp> {
    let (day, time) = text.split_once('T')?;
    if !text.is_ascii() || day.len() != 8 || time.len() != 7 {
        return None;
    }

    let year = &day[..4];
    let month = &day[4..6];
    let day = &day[6..];
    let hour = &time[..2];
    let minute = &time[2..4];
    let second = &time[4..];
    Timestamp::from_rfc3339(&format!("{year}-{month}-{day}T{hour}:{minute}:{second}"))
}

fn sha256(bytes: &[u8]) -> digest::Digest {
    digest::digest(&digest::SHA256, bytes)
}

fn sha256_key(key: &[u8]) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, key)
}

/// Creates the error for a signature that is invalid for `reason`.
fn bad(reason: &str) -> Error {
    Error::new(Kind::BadSignature, format!("invalid signature: {reason}"))
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    const SECRET: &str = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY";

    fn now() -> Timestamp {
        Timestamp::from_rfc3339("2015-08-30T12:36:00Z").unwrap()
    }

    fn request(method: &str, uri: &str, headers: &[(&str, &str)], signature: &str) -> Parts {
        let mut scope = "us-east-1/service";
        let mut names = vec!["host", TIME];
        let mut request =
            Request::builder().method(method).uri(uri).header(TIME, "20150830T123600Z");
        for (name, value) in headers {
            request = request.header(*name, *value);
            names.push(name);
        }
        if headers.iter().any(|header| header.0 == "x-amz-target") {
            scope = "eu-north-1/sqs";
        } else {
            request = request.header("host", "example.amazonaws.com");
        }
        names.sort_unstable();
        names.dedup();
        let authorization = format!(
            "{ALGORITHM} Credential=AKIDEXAMPLE/20150830/{scope}/aws4_request, SignedHeaders={}, Signature={signature}",
            names.join(";")
        );
        request.header(AUTHORIZATION, authorization).body(()).unwrap().into_parts().0
    }

    fn check(head: &Parts, body: &str) -> Result<(), Error> {
        let signature = Signature::read(&head.headers, now())?.unwrap();
        signature.check(&Secret::new(SECRET), head, body.as_bytes())
    }

    /// The first four are from the AWS test suite; botocore signed the last.
    #[test]
    fn the_published_examples_are_accepted_and_nothing_else() {
        let form = [("content-type", "application/x-www-form-urlencoded")];
        let sqs = [
            ("content-type", "application/x-amz-json-1.0"),
            ("host", "127.0.0.1:7461"),
            ("x-amz-target", "AmazonSQS.SendMessage"),
        ];
        for (method, uri, headers, body, signature) in [
            (
                "GET",
                "/",
                &[][..],
                "",
                "5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31",
            ),
            (
                "POST",
                "/",
                &[],
                "",
                "5da7c1a2acd57cee7505fc6676e4e544621c30862966e37dddb68e92efbe5d6b",
            ),
            (
                "GET",
                "/?Param2=value2&Param1=value1",
                &[],
                "",
                "b97d918cfa904a5beff61c982a1b6f458b799221646efd99d3219ec94cdf2500",
            ),
            (
                "POST",
                "/",
                &form,
                "Param1=value1",
                "ff11897932ad3f4e8b18135d722051e5ac45fc38421b1da7b9d196a0fe09473a",
            ),
            (
                "POST",
                "/sqs/a%20c?x=1&B=%2F",
                &sqs,
                r#"{"a":1}"#,
                "a71b4b2fec115f5ab809dca457145760acaaa71215ca2294930345cb662d32a9",
            ),
        ] {
            let head = request(method, uri, headers, signature);
            assert_eq!(check(&head, body), Ok(()), "{method} {uri}");
            assert!(check(&head, "other").is_err());
            let mut other = head.clone();
            other.uri = "/other".parse().unwrap();
            assert!(check(&other, body).unwrap_err().text.contains("does not match"));
        }
    }

    #[test]
    fn a_request_may_be_off_by_fifteen_minutes() {
        let head = request("POST", "/", &[], &"0".repeat(64));
        let read =
            |now: u64| Signature::read(&head.headers, Timestamp(now)).map_err(|error| error.kind);
        for good in [now().0 - TOLERANCE_MS, now().0 + TOLERANCE_MS] {
            assert!(read(good).unwrap().is_some());
        }
        for bad in [now().0 - TOLERANCE_MS - 1, now().0 + 3_600_000] {
            assert_eq!(read(bad), Err(Kind::Expired));
        }
    }

    #[test]
    fn target_header_must_be_signed() {
        let mut head = request("POST", "/", &[], &"0".repeat(64));
        head.headers.insert("x-amz-target", "AmazonSQS.DeleteQueue".parse().unwrap());
        let text = check(&head, "").unwrap_err().text;
        assert!(text.contains("x-amz-target must be signed"), "{text}");
    }

    #[test]
    fn a_malformed_signature_is_rejected() {
        let read = |authorization: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(AUTHORIZATION, authorization.parse().unwrap());
            headers.insert(TIME, "20150830T123600Z".parse().unwrap());
            Signature::read(&headers, now())
        };
        assert_eq!(read("Bearer x"), Ok(None));
        let zeros = "0".repeat(64);
        let scope = "a/20150830/r/sqs/aws4_request";
        for bad in [
            "",
            " Credential=a",
            &format!(" Credential={scope}, SignedHeaders={TIME}"),
            &format!(" Credential={scope}, SignedHeaders={TIME}, Signature=xx{}", &zeros[2..]),
            &format!(
                " Credential=a/20150831/r/sqs/aws4_request, SignedHeaders={TIME}, Signature={zeros}"
            ),
            &format!(" Credential=a/b, SignedHeaders={TIME}, Signature={zeros}"),
        ] {
            let authorization = format!("{ALGORITHM}{bad}");
            assert!(read(&authorization).is_err(), "{bad}");
        }
        assert!(
            read(&format!("{ALGORITHM} Credential={scope},SignedHeaders={TIME},Signature={zeros}"))
                .is_ok()
        );
    }
}
