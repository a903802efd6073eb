//! Error responses: a status, and JSON with the same message and code as in other protocols.

use axum::Json;
use axum::http::header::{HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderName, StatusCode};
use axum::response::{IntoResponse, Response};
use logmill_console::ErrorResponse;
use logmill_service::metrics;
use logmill_wire::{ErrorCode, Fault};
use serde::Serialize;
use utoipa::ToSchema;

/// The error of an HTTP request: a fault, and the status with which it is reported.
#[derive(Debug)]
pub(crate) struct Failure {
    status: StatusCode,
    // Boxed to keep `Result`s small.
    fault: Box<Fault>,
    /// An additional response header that the status calls for, such as `Retry-After`.
    header: Option<(HeaderName, HeaderValue)>,
}

impl Failure {
    /// Creates a failure that overrides the default status of the error code.
    pub(crate) fn new(status: StatusCode, fault: Fault) -> Self {
        Self { status, fault: Box::new(fault), header: None }
    }

    /// Creates a 400 Bad Request.
    pub(crate) fn bad(text: impl Into<String>) -> Self {
        Fault::bad_request(text).into()
    }

    /// Appends a hint to the error message.
    pub(crate) fn with_hint(mut self, hint: &str) -> Self {
        self.fault.text = format!("{}; {hint}", self.fault.text);
        self
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.status
    }

    /// Returns the fault, for a protocol that has its own statuses.
    pub(crate) fn into_fault(self) -> Fault {
        *self.fault
    }

    /// Converts the failure into the error that a console page shows, and counts it in the metrics.
    pub(crate) fn into_error_response(self) -> ErrorResponse {
        metrics::fault(self.fault.code);
        ErrorResponse { status: self.status, text: self.fault.text, impacts: self.fault.impacts }
    }
}

impl From<Fault> for Failure {
    fn from(mut fault: Fault) -> Self {
        // Requests are forwarded to their shard, so this error means that the catalog changed after
        // the request was routed.
        if fault.code == ErrorCode::OtherShard {
            fault = Fault::new(
                ErrorCode::NotOwner,
                "the resource has just been created or deleted; try again",
            );
        }

        let status = status_for(fault.code);
        let header = match status {
            StatusCode::UNAUTHORIZED => Some((WWW_AUTHENTICATE, "Bearer")),
            StatusCode::SERVICE_UNAVAILABLE => Some((RETRY_AFTER, "1")),
            _ => None,
        };
        let header = header.map(|(name, value)| (name, HeaderValue::from_static(value)));
        Self { status, fault: Box::new(fault), header }
    }
}

impl From<logmill_model::Error> for Failure {
    fn from(error: logmill_model::Error) -> Self {
        Fault::from(error).into()
    }
}

/// The body of an error response.
#[derive(Serialize, ToSchema)]
#[schema(as = Error)]
#[schema(examples(json!({"code": "bad request", "error": "key and key-from are mutually exclusive"})))]
pub(crate) struct ErrorBody {
    /// The stable name of the error, which is the same in all protocols.
    code: &'static str,
    /// What failed and what to do. The wording can change.
    error: String,
    /// The index of the record that caused the error, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    index: Option<u32>,
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let Self { status, fault, header } = self;
        metrics::fault(fault.code);
        let body = ErrorBody { code: fault.code.name(), index: fault.index, error: fault.text };
        let mut response = (status, Json(body)).into_response();
        response.headers_mut().extend(header);
        response
    }
}

/// Returns the default HTTP status of an error code.
#[must_use]
pub fn status_for(code: ErrorCode) -> StatusCode {
    use ErrorCode as E;
    match code {
        E::Unauthenticated => StatusCode::UNAUTHORIZED,
        E::Forbidden | E::QuotaExceeded => StatusCode::FORBIDDEN,
        E::UnknownTopic
        | E::UnknownPartition
        | E::UnknownDeployment
        | E::UnknownModule
        | E::UnknownKey
        | E::UnknownGroup => StatusCode::NOT_FOUND,
        E::TopicExists
        | E::GroupInUse
        | E::TopicInUse
        | E::EndMoved
        | E::TopicReplaced
        | E::LeaseLost
        | E::QueueLocked
        | E::ConsumerConflict
        | E::Duplicate => StatusCode::CONFLICT,
        E::ConfirmationRequired => StatusCode::PRECONDITION_REQUIRED,
        E::BatchTooLarge | E::RecordTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        E::OffsetOutOfRange => StatusCode::RANGE_NOT_SATISFIABLE,
        E::RouterRejected
        | E::ModuleRejected
        | E::DeploymentRejected
        | E::RecordFailed
        | E::IdempotencyKeyReused => StatusCode::UNPROCESSABLE_ENTITY,
        E::DiskFull | E::TopicFull => StatusCode::INSUFFICIENT_STORAGE,
        E::Internal | E::Unknown | E::Corrupt | E::FilterFailed | E::Unlisted(_) => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
        E::Overloaded
        | E::ShuttingDown
        | E::RightsChanged
        | E::Unavailable
        | E::NotProcessed
        | E::RouterNotReady
        | E::FilterNotReady
        | E::NotOwner
        | E::OtherShard => StatusCode::SERVICE_UNAVAILABLE,
        E::BadRequest
        | E::UnsupportedVersion
        | E::BadName
        | E::MalformedBatch
        | E::Checksum
        | E::ReservedHeader
        | E::Fenced
        | E::UnknownProducer
        | E::TransactionState
        | E::SequenceGap
        | E::NotMember => StatusCode::BAD_REQUEST,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retryable_codes_map_to_server_errors() {
        for code in ErrorCode::ALL {
            let status = status_for(*code);
            // HTTP requests carry no checksum.
            if code.is_retryable() && *code != ErrorCode::Checksum {
                assert!(status.is_server_error(), "{code}: {status}");
            }
            if status.is_client_error() {
                assert!(code.has_no_side_effects(), "{code}: {status}");
            }
        }
    }

    #[test]
    fn unauthorized_response_names_the_scheme() {
        let fault = Fault::new(ErrorCode::Unauthenticated, "unknown token");
        let response = Failure::from(fault).into_response();
        assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
        assert_eq!(response.headers()[WWW_AUTHENTICATE], "Bearer");
    }
}
