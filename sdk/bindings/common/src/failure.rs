//! [`Failure`], the error of an operation, and the form in which Python and JavaScript raise it.

use std::fmt::Display;

use logmill_client::{Error, ErrorCode};

use crate::Value;
use crate::value::map;

/// The reason why an operation has failed.
#[derive(Debug, Clone)]
pub struct Failure(pub(crate) Error);

impl Failure {
    /// Creates the failure for an invalid argument, or for a wrong use of an object.
    pub fn invalid(why: impl Display) -> Self {
        Self(Error::Options(why.to_string()))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self(error)
    }
}

/// Converts a failure to a map of `message`, `code`, `hint`, `retryable` and `no_side_effects`.
impl From<Failure> for Value {
    fn from(Failure(error): Failure) -> Self {
        let message = error.to_string();
        // Logmill's errors say what failed and, after a semicolon, what to do.
        let advice = message.split_once("; ").map(|(_, advice)| advice);
        let hint = advice.or_else(|| error.code().map(ErrorCode::description)).map(Self::from);
        map! {
            message: message,
            code: error.code().map(ErrorCode::name),
            hint: hint,
            retryable: error.is_retryable(),
            no_side_effects: error.has_no_side_effects(),
        }
    }
}
