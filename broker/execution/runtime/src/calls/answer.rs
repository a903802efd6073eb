//! How the sender ends a call, and what it knows about the call's tries.

use logmill_model::{CallFailure, CallResult, FirstTry, RepeatRule, Timestamp};

/// What the sender tells a lane about a call that it no longer tries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    pub end: CallEnd,
    /// The first try that may have arrived, from which the host's memory of the key counts.
    pub first_try: Option<FirstTry>,
}

/// Why the sender no longer tries a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallEnd {
    /// The call has this result for its handler.
    Result(CallResult),
    /// The host has refused the call for good, so that another try needs a new idempotency key. The
    /// handler gets this result.
    Refused(CallResult),
    /// The call certainly has not arrived, and may be wrong. The handler decides again.
    Withdrawn,
    /// The host has rejected credentials that may have expired; see [`refresh`](super::refresh).
    Unauthorized(CallFailure),
    /// The call may have arrived, and its host would not recognize it again. Its record becomes a
    /// dead letter.
    Unrepeatable(CallFailure),
}

impl CallEnd {
    /// Returns the result of a call whose handler cannot be asked again.
    pub(crate) fn into_result(self) -> CallResult {
        match self {
            Self::Result(result) | Self::Refused(result) => result,
            Self::Unauthorized(failure) | Self::Unrepeatable(failure) => Err(failure),
            Self::Withdrawn => {
                let reason = "the call was withdrawn".to_owned();
                Err(CallFailure { reason, status: None, may_have_arrived: false })
            }
        }
    }
}

impl From<CallResult> for Answer {
    fn from(result: CallResult) -> Self {
        Self { end: CallEnd::Result(result), first_try: None }
    }
}

/// The failed tries of a call since the broker started, and what is known about earlier ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Tries {
    pub(crate) count: u32,
    /// When the last try failed, and why. The reason does not quote the response, so that any
    /// operator may see it.
    pub(crate) last: Option<(Timestamp, String)>,
    /// Whether any try may have reached the receiver, including tries from before a restart or a
    /// restore, or from an earlier attempt.
    pub(crate) may_have_arrived: bool,
    /// The first such try, unless an operator has since consented to repeat the call.
    pub(crate) first: Option<FirstTry>,
}

impl Tries {
    /// When the last try failed; `None` if none has.
    pub(crate) fn tried_ts(&self) -> Option<Timestamp> {
        self.last.as_ref().map(|(time, _)| *time)
    }

    /// Returns why an unsafe call with these tries must not be sent at `now` to a host that has this
    /// `rule`; `None` if it may be.
    pub(crate) fn forbids_repeat(
        &self,
        rule: Option<&RepeatRule>,
        now: Timestamp,
    ) -> Option<String> {
        let Some(rule) = rule else {
            return Some("the deployment no longer has a rule for its host".to_owned());
        };
        let first = self.first.filter(|first| !rule.allows_repeat(*first, now))?;
        let since = first.ts.to_rfc3339();
        Some(match rule {
            RepeatRule::Never => "the rule for its host is never".to_owned(),
            _ if rule.first_try(first.ts) != first => {
                format!("it had its idempotency key in another place than the rule {rule} names")
            }
            _ => format!("by the rule {rule}, its host may have forgotten the key since {since}"),
        })
    }
}
