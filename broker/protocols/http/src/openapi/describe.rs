//! Builds the parts of an operation's documentation: parameters, bodies and error responses.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use logmill_wire::ErrorCode;
use serde_json::Value;
use utoipa::openapi::path::{OperationBuilder, ParameterBuilder, ParameterIn};
use utoipa::openapi::{
    Content, ContentBuilder, Header, HeaderBuilder, RefOr, Required, ResponseBuilder, Schema,
    SecurityRequirement,
};

use super::schemas::{integer, reference, string};
use crate::failure::{ErrorBody, status_for};

pub(crate) const JSON: &str = "application/json";
pub(crate) const NDJSON: &str = "application/x-ndjson";
pub(crate) const TEXT: &str = "text/plain";
/// The name of the security scheme for tokens.
pub(crate) const BEARER: &str = "bearer";

/// An error code, and a sentence that says when an operation returns that code.
pub(crate) type Cause = (ErrorCode, &'static str);

/// The errors that every operation with a token can return.
pub(crate) const ACCESS_ERRORS: [Cause; 3] = [
    (ErrorCode::Unauthenticated, "The credentials are missing or invalid."),
    (
        ErrorCode::Forbidden,
        "The token lacks the right, a remote client did not use TLS, or the host or origin is not allowed.",
    ),
    (ErrorCode::ShuttingDown, "The broker is stopping."),
];

/// The errors that every operation on a topic or queue can return, in addition to
/// [`ACCESS_ERRORS`].
const SHARD_ERRORS: [Cause; 6] = [
    (ErrorCode::BadRequest, "A parameter, a header or the body is invalid."),
    (ErrorCode::BadName, "The name in the path is invalid."),
    (ErrorCode::Internal, "The broker failed unexpectedly."),
    (ErrorCode::Overloaded, "The broker has reached a limit on connections, memory or time."),
    (
        ErrorCode::NotOwner,
        "The broker is recovering its log, or cannot reach the owner of the shard. The request had no effect.",
    ),
    (
        ErrorCode::Unknown,
        "The request may or may not have taken effect, for example because the owner of the shard failed. Retry records with the same idempotency key.",
    ),
];

/// Starts the documentation of an operation. `id` names its method in generated clients.
pub(crate) fn operation(tag: &str, id: &str, summary: &str, text: &str) -> OperationBuilder {
    OperationBuilder::new()
        .tag(tag)
        .operation_id(Some(id))
        .summary(Some(summary))
        .description(Some(text))
}

/// Returns the requirement to authenticate with this security scheme.
pub(crate) fn requires(scheme: &str) -> SecurityRequirement {
    SecurityRequirement::new(scheme, Vec::<String>::new())
}

/// Describes a path parameter.
pub(crate) fn path(
    name: &str,
    schema: impl Into<RefOr<Schema>>,
    example: impl Into<Value>,
    text: &str,
) -> ParameterBuilder {
    query(name, schema, example, text).parameter_in(ParameterIn::Path).required(Required::True)
}

/// Describes an optional query parameter.
pub(crate) fn query(
    name: &str,
    schema: impl Into<RefOr<Schema>>,
    example: impl Into<Value>,
    text: &str,
) -> ParameterBuilder {
    ParameterBuilder::new()
        .name(name)
        .parameter_in(ParameterIn::Query)
        .required(Required::False)
        .schema(Some(schema))
        .example(Some(example.into()))
        .description(Some(text))
}

/// Describes an optional request header.
pub(crate) fn header(name: &str, example: &str, text: &str) -> ParameterBuilder {
    query(name, string(), example, text).parameter_in(ParameterIn::Header)
}

/// Describes the body of a request or response by its schema and an optional example.
pub(crate) fn content(schema: impl Into<RefOr<Schema>>, example: Option<Value>) -> Content {
    ContentBuilder::new().schema(Some(schema)).example(example).build()
}

/// Starts the documentation of a response.
pub(crate) fn response(text: &str) -> ResponseBuilder {
    ResponseBuilder::new().description(text)
}

/// Describes a response header.
pub(crate) fn response_header(schema: impl Into<RefOr<Schema>>, text: &str) -> Header {
    HeaderBuilder::new().schema(Some(schema)).description(Some(text)).build()
}

/// Adds the token requirement and the error responses that all operations on a topic or queue have.
/// `causes` are the operation's additional errors.
pub(crate) fn guarded(operation: OperationBuilder, causes: &[Cause]) -> OperationBuilder {
    let causes = [&ACCESS_ERRORS[..], &SHARD_ERRORS[..], causes].concat();
    errors(operation, &causes).security(requires(BEARER))
}

/// Adds one error response to `operation` for each HTTP status among `causes`.
pub(crate) fn errors(mut operation: OperationBuilder, causes: &[Cause]) -> OperationBuilder {
    let mut by_status = BTreeMap::<StatusCode, Vec<String>>::new();
    for (code, text) in causes {
        by_status.entry(status_for(*code)).or_default().push(format!("`{}`: {text}", code.name()));
    }

    for (status, texts) in by_status {
        let response = error_response(&texts.join("\n\n"));
        let response = match status {
            StatusCode::UNAUTHORIZED => {
                response.header("WWW-Authenticate", response_header(string(), "Always `Bearer`."))
            }
            StatusCode::SERVICE_UNAVAILABLE => {
                let text = "The seconds to wait before a retry.";
                response.header("Retry-After", response_header(integer(), text))
            }
            _ => response,
        };
        operation = operation.response(status.as_str(), response);
    }
    operation
}

fn error_response(text: &str) -> ResponseBuilder {
    response(text).content(JSON, content(reference::<ErrorBody>(), None))
}
