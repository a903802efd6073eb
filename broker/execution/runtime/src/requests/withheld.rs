//! The headers of HTTP requests that a repair has left to the user. Performs no IO.
//!
//! A repair sends no request. It appends each one that needs a decision to `_requests` with a
//! header that flags it as *withheld*, and the sender turns it into a dead letter. So these
//! requests are listed, edited, redriven and purged like any failed one.

use logmill_model::{FailureReason, Header, HttpOutput, Record};

/// The header of a withheld request. Its value is `REASON: DETAIL`.
const WITHHELD: &str = "logmill-withheld";

/// Why a request becomes a dead letter without being sent.
#[derive(Debug, PartialEq, Eq)]
pub struct Withheld {
    /// The reason of the dead letter: `Unsent`, `Conflicting` or `Retracted`.
    pub reason: FailureReason,
    /// The explanation in the dead letter.
    pub detail: String,
}

impl Withheld {
    /// Reads why a request, or the request of a dead letter, was withheld; `None` if it was not.
    pub fn from_request(request: &Record) -> Option<Self> {
        let text = std::str::from_utf8(request.control(WITHHELD)?).ok()?;
        let (reason, detail) = text.split_once(": ")?;
        Some(Self { reason: reason.parse().ok()?, detail: detail.to_owned() })
    }

    /// Flags a request as withheld, replacing any earlier such header.
    pub fn attach(&self, request: &mut Record) {
        request.headers.retain(|header| !header.is_control(WITHHELD));
        request.headers.push(Header::new(WITHHELD, format!("{}: {}", self.reason, self.detail)));
    }
}

/// Adds a header to a request that is about to become a dead letter, which says that it may have
/// reached its receiver.
pub(crate) fn note_may_have_arrived(request: &mut Record) {
    if !HttpOutput::may_have_arrived(request) {
        request.headers.push(Header::new(HttpOutput::MAY_HAVE_ARRIVED_HEADER, "true"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_mark_of_a_request_counts() {
        let mut request = Record::default();
        assert_eq!(Withheld::from_request(&request), None);
        for reason in [FailureReason::Unsent, FailureReason::Retracted] {
            let withheld = Withheld { reason, detail: "repair 3: POST http://a/".to_owned() };
            withheld.attach(&mut request);
            assert_eq!(Withheld::from_request(&request), Some(withheld));
        }
    }
}
