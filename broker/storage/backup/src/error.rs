//! The errors of repositories.

use std::io;

use logmill_log::FormatMismatch;

/// The reason that a repository could not be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request is invalid, and nothing was changed.
    #[error("{0}")]
    Rejected(String),
    /// The directory or object store has failed.
    #[error("cannot {action} {place}: {cause}")]
    Store {
        /// What was attempted, such as `write to`.
        action: &'static str,
        /// The repository.
        place: String,
        /// The error of the store.
        cause: io::Error,
    },
    /// An object of the repository is missing, has changed, or is archived.
    #[error("{object} in {place} {what}")]
    Damaged {
        /// The repository.
        place: String,
        /// The name of the object.
        object: String,
        /// What is wrong, such as `is missing`.
        what: String,
    },
    /// The repository or a generation has a format that this broker cannot read.
    #[error("cannot use {place}: {mismatch}")]
    Format {
        /// The repository.
        place: String,
        /// The format that was found.
        mismatch: FormatMismatch,
    },
    /// A restore could not write its directory.
    #[error(transparent)]
    Log(#[from] logmill_log::Error),
}

impl From<Error> for logmill_log::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Log(error) => error,
            other => Self::BackupRejected(other.to_string()),
        }
    }
}
