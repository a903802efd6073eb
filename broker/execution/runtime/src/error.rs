//! The errors of running deployments, and their codes.

use logmill_model::{DeploymentName, FailureReason, Offset};
use logmill_state::corrupt::without_location;
use logmill_wire::{ErrorCode, Fault};

use crate::{CatalogError, StateError};

/// Why a deployment cannot run, or a record cannot pass it.
///
/// The conversion flattens nested errors, so an unknown topic is always [`Error::Catalog`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A definition is missing, or does not allow the request.
    #[error(transparent)]
    Catalog(CatalogError),
    /// A read or a commit has failed.
    #[error(transparent)]
    State(StateError),
    /// The module cannot run on this broker.
    #[error("module refused: {0}")]
    ModuleRejected(String),
    /// An exclusive session and another consumer of a queue exclude each other.
    #[error("{0}")]
    ConsumerConflict(String),
    /// A router of the topic is compiling, paused or failed.
    #[error("router not ready: deployment {deployment} is {state}")]
    RouterNotReady {
        /// The router.
        deployment: DeploymentName,
        /// Its state.
        state: String,
    },
    /// A router rejected a record of the batch, or failed on it.
    #[error("router {deployment} rejected record {index}: {reason}: {detail}")]
    RouterRejected {
        /// The router.
        deployment: DeploymentName,
        /// The record's index in the batch.
        index: u32,
        /// `unrouted`, or how the router failed.
        reason: String,
        /// Details.
        detail: String,
    },
    /// A subscription's filter failed on a record.
    #[error("filter {deployment} failed at offset {offset}: {reason}: {detail}")]
    FilterFailed {
        /// The filter.
        deployment: DeploymentName,
        /// The record's offset.
        offset: Offset,
        /// The failure reason.
        reason: FailureReason,
        /// Details.
        detail: String,
    },
}

impl Error {
    /// See [`StateError::redacted`].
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
    StateError: From<E>,
{
    fn from(error: E) -> Self {
        match StateError::from(error) {
            StateError::Catalog(error) => Self::Catalog(error),
            error => Self::State(error),
        }
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        let text = error.redacted();
        let code = match error {
            Error::Catalog(error) => return error.into(),
            Error::State(error) => return error.into(),
            Error::ModuleRejected(_) => ErrorCode::ModuleRejected,
            Error::ConsumerConflict(_) => ErrorCode::ConsumerConflict,
            Error::RouterNotReady { .. } => ErrorCode::RouterNotReady,
            Error::RouterRejected { index, .. } => {
                return Self::new(ErrorCode::RouterRejected, text).at_record(Some(index));
            }
            Error::FilterFailed { .. } => ErrorCode::FilterFailed,
        };
        Self::new(code, text)
    }
}

#[cfg(test)]
mod tests {
    use logmill_matching::bindings::NoExchange;

    #[test]
    fn each_reason_fits_in_an_amqp_reply_text() {
        for obstacle in [NoExchange::Denied, NoExchange::Routed] {
            let error = crate::Error::RouterRejected {
                deployment: logmill_model::ForeignName::Binding(&[]).deployment(""),
                index: 9999,
                reason: "unrouted".to_owned(),
                detail: obstacle.to_string(),
            };
            assert!(format!("PRECONDITION_FAILED - {error}").len() <= 255, "{error}");
        }
    }
}
