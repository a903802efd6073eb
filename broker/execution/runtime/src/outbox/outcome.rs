//! Classifies an HTTP response: what it means for the record that was sent, and what it shows about
//! the host.
//!
//! | Response | Record | Host |
//! |---|---|---|
//! | 2xx | done | up |
//! | 403, 429 or 503 with `retry-after` | retried after that time | busy |
//! | other 429, no connection | retried | down |
//! | other 4xx with `retry-after` | retried after that time | up |
//! | 408, 425, and 409 for a repeated request | retried | up |
//! | other 4xx | dead-lettered | up |
//! | other 5xx, 3xx, none on an established connection | retried | inconclusive |
//!
//! A proxy responds with 502, 503 or 504 both in an outage and if one record crashes or stalls the
//! service behind it, so these statuses do not show that the host is down.
//!
//! A receiver responds with 409 while it is still working on an earlier try with the same
//! idempotency key. That try may yet fail, so the request is neither done nor rejected.

use std::time::{Duration, UNIX_EPOCH};

use http::header::RETRY_AFTER;
use http::{HeaderMap, StatusCode};
use logmill_model::{Backoff, CallResponse, FailureReason, Timestamp, as_ms};
use logmill_state::delivery::AttemptResult;

use super::breaker::Health;
use super::{BodyCut, HttpError, HttpResponse};

/// The maximum number of characters of a response that are quoted in a dead letter or the log.
const QUOTED_MAX: usize = 200;

/// The meaning of an HTTP request's result for its record and its host.
#[derive(Debug, PartialEq, Eq)]
pub struct Outcome {
    /// How the record's attempt is settled.
    pub result: AttemptResult,
    /// Describes the response or the error, for dead letters and the log.
    pub detail: String,
    pub(super) health: Health,
    /// Whether the status is 429, which lowers the [rate](super::adaptive_rate) of requests to the
    /// host.
    pub(super) is_rate_limited: bool,
}

impl Outcome {
    /// Classifies the result of a try. `is_repeated` is whether the receiver may have got an earlier
    /// try of the same request.
    pub fn from_response(
        response: &Result<HttpResponse, HttpError>,
        is_repeated: bool,
        now: Timestamp,
    ) -> Self {
        let failed = |reason, after_ms| AttemptResult::Failed { reason, at: now, after_ms };
        let retry = |after_ms| failed(FailureReason::Retry, after_ms);
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                let timed_out = failed(FailureReason::Deadline, None);
                let (result, detail, health) = match error {
                    HttpError::TimedOut => (timed_out, "request timed out", Health::Inconclusive),
                    HttpError::Failed(why) => (retry(None), why.as_str(), Health::Inconclusive),
                    HttpError::Unreachable(why) => (retry(None), why.as_str(), Health::Down),
                };
                return Self { result, detail: detail.to_owned(), health, is_rate_limited: false };
            }
        };

        let status = response.status;
        let (result, health) = match (status, retry_after_ms(&response.headers, now)) {
            (200..=299, _) => (AttemptResult::Done { outputs: 0 }, Health::Up),
            (403 | 429 | 503, Some(ms)) => (retry(Some(ms)), Health::Busy(ms)),
            (429, None) => (retry(None), Health::Down),
            (400..=499, ms) if response.is_temporary(is_repeated) => (retry(ms), Health::Up),
            (400..=499, _) => (failed(FailureReason::Rejected, None), Health::Up),
            _ => (retry(None), Health::Inconclusive),
        };
        Self { result, detail: describe(response), health, is_rate_limited: status == 429 }
    }
}

/// Whether a response to the first try of a request is a temporary failure, so that the request is
/// sent again and no handler gets the response.
pub fn is_temporary(status: u16, has_retry_after: bool) -> bool {
    match status {
        408 | 425 | 429 => true,
        400..=499 => has_retry_after,
        _ => !(200..400).contains(&status),
    }
}

impl HttpResponse {
    /// Whether this response is a temporary failure. `is_repeated` is whether the receiver may have
    /// got an earlier try of its request.
    pub(super) fn is_temporary(&self, is_repeated: bool) -> bool {
        is_temporary(self.status, self.headers.contains_key(RETRY_AFTER))
            || (is_repeated && self.status == StatusCode::CONFLICT)
    }

    /// Describes this response without quoting it, so that any operator may see the description.
    pub(super) fn summary(&self) -> String {
        let status = self.status;
        let what = format!("the body of a response with status {status}");
        match &self.cut {
            // Of most responses, only the start is wanted.
            None | Some(BodyCut::TooLarge) => format!("the receiver responded with {status}"),
            Some(BodyCut::TimedOut) => format!("request timed out while reading {what}"),
            Some(BodyCut::Incomplete) => format!("{what} was incomplete"),
            Some(BodyCut::Corrupt(why)) => format!("cannot decompress {what}: {why}"),
        }
    }
}

/// Describes a response by its status and the beginning of its body, or by its target if it is a
/// redirect.
fn describe(response: &HttpResponse) -> String {
    let HttpResponse { status, headers, body, .. } = response;
    if let 300..=399 = status {
        let to = headers.get(http::header::LOCATION).and_then(|location| location.to_str().ok());
        let to = to.unwrap_or("another URL").chars().take(QUOTED_MAX).collect::<String>();
        return format!(
            "the receiver responded with {status}, a redirect to {to}; redirects are not followed"
        );
    }

    let (body, _) =
        response.encoding().decode_with_bom_removal(&body[..body.len().min(4 * QUOTED_MAX)]);
    let words = body.split(|c: char| c.is_whitespace() || c.is_control());
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    let quoted: String = words.join(" ").chars().take(QUOTED_MAX).collect();
    let colon = if quoted.is_empty() { "" } else { ": " };
    format!("{}{colon}{quoted}", response.summary())
}

/// Returns the wait that a `retry-after` header requests, in milliseconds, up to the maximum
/// backoff. The header may give seconds or a date. Returns `None` if it is missing or invalid.
fn retry_after_ms(headers: &HeaderMap, now: Timestamp) -> Option<u64> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let ms = match text.parse::<u64>() {
        Ok(seconds) => seconds.saturating_mul(1000),
        Err(_) => {
            let at = httpdate::parse_http_date(text).ok()?;
            let now = UNIX_EPOCH + Duration::from_millis(now.0);
            let wait = at.duration_since(now).unwrap_or_default();
            as_ms(wait)
        }
    };
    Some(ms.min(Backoff::MS_MAX))
}

/// Whether a result proves that its request has had no effect: there was no connection, or the
/// receiver rejected the request.
pub(super) fn had_no_effect(result: &Result<HttpResponse, HttpError>) -> bool {
    match result {
        Ok(response) => CallResponse::is_rejection(response.status),
        Err(error) => matches!(error, HttpError::Unreachable(_)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(1_700_000_000_000);

    fn outcome(status: u16, retry_after: Option<&str>) -> Outcome {
        let mut headers = HeaderMap::new();
        retry_after.map(|text| headers.insert(RETRY_AFTER, text.parse().unwrap()));
        Outcome::from_response(
            &Ok(HttpResponse { status, headers, body: "why\r\n  so".into(), cut: None }),
            false,
            NOW,
        )
    }

    #[test]
    fn the_status_decides_whether_a_record_is_done_retried_or_dead_lettered() {
        let failed = |reason, after_ms| AttemptResult::Failed { reason, at: NOW, after_ms };
        let retry = failed(FailureReason::Retry, None);
        let rejected = failed(FailureReason::Rejected, None);
        for (status, result, health) in [
            (200, AttemptResult::Done { outputs: 0 }, Health::Up),
            (204, AttemptResult::Done { outputs: 0 }, Health::Up),
            (302, retry, Health::Inconclusive),
            (400, rejected, Health::Up),
            (403, rejected, Health::Up),
            (404, rejected, Health::Up),
            (408, retry, Health::Up),
            (409, rejected, Health::Up),
            (410, rejected, Health::Up),
            (425, retry, Health::Up),
            (429, retry, Health::Down),
            (500, retry, Health::Inconclusive),
            (502, retry, Health::Inconclusive),
            (503, retry, Health::Inconclusive),
            (504, retry, Health::Inconclusive),
            (0, retry, Health::Inconclusive),
        ] {
            let outcome = outcome(status, None);
            assert_eq!((outcome.result, outcome.health), (result, health), "{status}");
        }
        assert_eq!(outcome(410, None).detail, "the receiver responded with 410: why so");
        let timed_out = Outcome::from_response(&Err(HttpError::TimedOut), false, NOW);
        assert_eq!(timed_out.result, failed(FailureReason::Deadline, None));
    }

    #[test]
    fn a_request_without_a_response_shows_an_outage_only_if_it_had_no_connection() {
        for (error, health) in [
            (HttpError::Unreachable("connection refused".to_owned()), Health::Down),
            (HttpError::Failed("connection reset".to_owned()), Health::Inconclusive),
            (HttpError::TimedOut, Health::Inconclusive),
        ] {
            let outcome = Outcome::from_response(&Err(error), false, NOW);
            assert_eq!(outcome.health, health, "{}", outcome.detail);
        }
    }

    #[test]
    fn a_client_error_with_retry_after_is_retried() {
        for (status, text, after_ms, health) in [
            (403, "7", Some(7000), Health::Busy(7000)),
            (403, "soon", None, Health::Up),
            (409, "7", Some(7000), Health::Up),
            (413, "7", Some(7000), Health::Up),
        ] {
            let retry = AttemptResult::Failed { reason: FailureReason::Retry, at: NOW, after_ms };
            let outcome = outcome(status, Some(text));
            assert_eq!((outcome.result, outcome.health), (retry, health), "{status} {text}");
        }
    }

    #[test]
    fn retry_after_is_honored_on_429_and_503() {
        for (text, ms) in [
            ("7", Some(7000)),
            ("Tue, 14 Nov 2023 22:13:30 GMT", Some(10_000)),
            ("Tue, 14 Nov 2000 22:13:30 GMT", Some(0)),
            ("18446744073709551615", Some(Backoff::MS_MAX)),
            ("soon", None),
            ("-1", None),
        ] {
            for status in [429, 503] {
                let outcome = outcome(status, Some(text));
                let AttemptResult::Failed { after_ms, .. } = outcome.result else {
                    panic!("{outcome:?}")
                };
                assert_eq!(after_ms, ms, "{text}");
                assert!(ms.is_none_or(|ms| outcome.health == Health::Busy(ms)), "{text}");
            }
            let AttemptResult::Failed { after_ms, .. } = outcome(500, Some(text)).result else {
                panic!("a 500 is a failure")
            };
            assert_eq!(after_ms, None);
        }
    }

    #[test]
    fn only_a_refused_connection_or_a_client_error_proves_that_a_try_had_no_effect() {
        let status = |status| Ok(HttpResponse { status, ..HttpResponse::default() });
        assert!(had_no_effect(&status(404)));
        assert!(had_no_effect(&Err(HttpError::Unreachable(String::new()))));
        let reset = Err(HttpError::Failed(String::new()));
        for result in [status(200), status(303), status(503), Err(HttpError::TimedOut), reset] {
            assert!(!had_no_effect(&result), "{result:?}");
        }
    }

    #[test]
    fn a_body_is_quoted_in_its_charset() {
        let body = b"ung\xfcltig"[..].into();
        let mut response = HttpResponse { status: 400, body, ..HttpResponse::default() };
        let content_type = "text/plain; charset=ISO-8859-1".parse().unwrap();
        response.headers.insert(http::header::CONTENT_TYPE, content_type);
        assert_eq!(describe(&response), "the receiver responded with 400: ungültig");
    }
}
