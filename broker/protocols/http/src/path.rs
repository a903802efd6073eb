//! Extracts path parameters, and reports invalid ones like any other error.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use logmill_wire::Fault;
use serde::de::DeserializeOwned;

use crate::Failure;

/// Extracts path parameters like [`axum::extract::Path`], but rejects invalid ones with a JSON
/// error that has a code, instead of plain text.
pub(crate) struct Path<T>(pub(crate) T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for Path<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Failure> {
        match axum::extract::Path::<T>::from_request_parts(parts, state).await {
            Ok(path) => Ok(Self(path.0)),
            Err(error) => Err(Failure::new(error.status(), Fault::bad_request(error.body_text()))),
        }
    }
}
