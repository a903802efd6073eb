//! The errors of running deployments, and their conversion to the error codes of the wire protocol.

use logmill_model::{DeploymentName, FailureReason, Offset};
use logmill_state::corrupt::without_location;
use logmill_wire::{ErrorCode, Fault};

use crate::{CatalogError, StateError};

/// Why a deployment cannot run, or why a record cannot pass it.
///
/// Converting a lower layer's error flattens it, so an unknown topic is always [`Error::Catalog`].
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
    /// A worker cannot use a queue, because an exclusive session would not be the only one that
    /// receives the queue's records.
    #[error("{0}")]
    ConsumerConflict(String),
    /// A router or binding of the topic is compiling, paused or failed.
    #[error("router not ready: deployment {deployment} is {state}")]
    RouterNotReady {
        /// The name of the router or binding.
        deployment: DeploymentName,
        /// The state of that deployment, such as `paused`.
        state: String,
    },
    /// A router or binding rejected a record of the batch, or failed on it.
    #[error("router {deployment} rejected record {index}: {reason}: {detail}")]
    RouterRejected {
        /// The name of the router or binding.
        deployment: DeploymentName,
        /// The record's index in the batch.
        index: u32,
        /// `unrouted` if the record has no destination, or else the kind of failure.
        reason: String,
        /// The explanation for the producer.
        detail: String,
    },
    /// A subscription's filter failed on a record.
    #[error("filter {deployment} failed at offset {offset}: {reason}: {detail}")]
    FilterFailed {
        /// The name of the filter.
        deployment: DeploymentName,
        /// The offset of the record on which the filter failed.
        offset: Offset,
        /// The kind of failure.
        reason: FailureReason,
        /// The explanation of the failure.
        detail: String,
    },
}

impl Error {
    /// Returns the error's message without the paths of files and the URLs of buckets, which a
    /// client may not see.
    #[must_use]
    pub fn redacted(&self) -> String {
        match self {
            Self::State(error) => error.redacted(),
            _ => without_location(&self.to_string()),
        }
    }
}

/// Converts any error of a lower layer, by way of [`StateError`].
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
