//! The errors of replays, repairs and traces, and their codes.

use logmill_model::{StartPosition, Timestamp};
use logmill_runtime::lanes::blocker::Blocker;
use logmill_state::corrupt::without_location;
use logmill_wire::{ErrorCode, Fault};

use crate::{CatalogError, RuntimeError, StateError};

/// The error of a replay, a repair, a trace or a corrected read.
///
/// Conversions from lower layers flatten nested errors, so an unknown topic is always
/// [`Error::Catalog`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The catalog lacks a topic or deployment that the request names, or the request is not
    /// allowed.
    #[error(transparent)]
    Catalog(CatalogError),
    /// A read or a commit has failed.
    #[error(transparent)]
    State(StateError),
    /// A deployment cannot run, or has rejected a record.
    #[error(transparent)]
    Runtime(RuntimeError),
    /// The replay request is invalid, or the replay could not continue.
    #[error("replay request rejected: {0}")]
    ReplayRejected(String),
    /// Retention or compaction has removed history that a replay needs. `earliest` is the earliest
    /// start that would work.
    #[error("{why}; the earliest possible start is `--from {}`", StartPosition::Time(*earliest))]
    HistoryGone { why: String, earliest: Timestamp },
    /// A repair's range includes history that the repair cannot repeat, such as commits that were
    /// made with other settings or other HTTP calls. `earliest` is the first start after that
    /// history.
    #[error("{why}; the earliest possible start is `--from {}`", StartPosition::Time(*earliest))]
    StartTooEarly { why: String, earliest: Timestamp },
    /// A replay must start over: the deployment has changed in a way that invalidates its work, or
    /// one of its commits was rejected and a smaller one might be accepted. This error never
    /// reaches a client.
    #[error("the deployment has changed during the replay")]
    Outdated,
    /// A corrected view cannot be read, because its partition has a correction that cannot be
    /// applied.
    #[error("{0}")]
    Uncorrectable(String),
    /// A parameter of the request is invalid.
    #[error("{0}")]
    InvalidParameter(String),
}

impl Error {
    pub(crate) fn history_gone(why: impl Into<String>, earliest: Timestamp) -> Self {
        Self::HistoryGone { why: why.into(), earliest }
    }

    /// Converts the reason why a module cannot be called into the error that ends a replay. A lane
    /// would wait or halt for the same reason.
    pub(crate) fn blocked(blocker: impl Into<Blocker>) -> Self {
        match blocker.into() {
            Blocker::Canceled => Self::State(StateError::ShuttingDown),
            blocker => Self::ReplayRejected(blocker.to_string()),
        }
    }

    /// Returns the earliest start that would work, if the replay failed because its start was too
    /// early.
    pub(crate) fn earliest_start(&self) -> Option<Timestamp> {
        match self {
            Self::HistoryGone { earliest, .. } | Self::StartTooEarly { earliest, .. } => {
                Some(*earliest)
            }
            _ => None,
        }
    }

    /// Returns the error's message without the location of corrupt data, and logs the full message
    /// if it differs. Use this for text that is shown to all callers, such as the reason why a
    /// replay has failed.
    #[must_use]
    pub(crate) fn log_and_redact(&self) -> String {
        let redacted = self.redacted();
        if redacted != self.to_string() {
            tracing::warn!(error = %self, "an operation has failed");
        }
        redacted
    }

    /// Returns the message that a client may see, which omits the location of corrupt data. See
    /// [`StateError::redacted`].
    #[must_use]
    pub fn redacted(&self) -> String {
        match self {
            Self::State(error) => error.redacted(),
            _ => without_location(&self.to_string()),
        }
    }
}

/// Converts the errors of all lower layers.
impl<E> From<E> for Error
where
    RuntimeError: From<E>,
{
    fn from(error: E) -> Self {
        match RuntimeError::from(error) {
            RuntimeError::Catalog(error) => Self::Catalog(error),
            RuntimeError::State(StateError::StateCompacted(StartPosition::Time(earliest))) => {
                Self::HistoryGone {
                    why: "the module's state at that position is no longer known".to_owned(),
                    earliest,
                }
            }
            RuntimeError::State(error) => Self::State(error),
            error => Self::Runtime(error),
        }
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        let text = error.redacted();
        let code = match error {
            Error::Catalog(error) => return error.into(),
            Error::State(error) => return error.into(),
            Error::Runtime(error) => return error.into(),
            Error::ReplayRejected(_)
            | Error::HistoryGone { .. }
            | Error::StartTooEarly { .. }
            | Error::Outdated
            | Error::Uncorrectable(_)
            | Error::InvalidParameter(_) => ErrorCode::BadRequest,
        };
        Self::new(code, text)
    }
}
