//! Assembles the `OpenAPI` document from the routes of all parts of the HTTP API.

use std::sync::LazyLock;

use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use serde_json::{Value, json};
use utoipa::openapi::security::{ApiKey, ApiKeyValue, HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::openapi::tag::TagBuilder;
use utoipa::openapi::{InfoBuilder, OpenApiBuilder, SecurityRequirement, Type};

use super::describe::{BEARER, JSON, content, operation, response};
use super::{Routes, schemas};
use crate::failure::ErrorBody;
use crate::{monitor, queues, records, signature, state};

const INTRODUCTION: &str = "\
    Produce and read records, receive webhooks and CloudEvents, work on queues, read the state of \
    modules, and monitor a broker. Topics, queues and tokens are managed with the command line or the Rust client.\n\n\
    The default address is `http://127.0.0.1:7461`. Except for monitoring without a token and for \
    the OpenAPI document, remote clients must use TLS on the same port, and requests from web \
    pages of other origins are denied.\n\n\
    Operations on records, queues and state reject unknown query parameters, and repeated ones \
    other than `header`. Errors are JSON objects with a message and a stable code. An unknown path gets \
    status 404, and an unsupported method 405.\n\n\
    An `application/x-ndjson` body has one JSON object on each line. Its schema is an array, of \
    which each line is one item.\n\n\
    The same port serves the web console at `/`, the Amazon SQS API at `/sqs`, and the tunnel \
    of native clients at `/tunnel`. Those are not described here.";

const TAGS: [(&str, &str); 4] = [
    (records::TAG, "Append records to a topic, and read them by position."),
    (queues::TAG, "Lease the records of a queue, and settle each lease."),
    (state::TAG, "Read the state of a module, by key or by prefix."),
    (monitor::TAG, "Probes, metrics and the description of this API."),
];

/// Returns the `OpenAPI` 3.1 document of the HTTP API, without the console and the SQS API.
///
/// It does not depend on a broker's configuration or data.
#[must_use]
pub fn openapi() -> Value {
    let info = InfoBuilder::new()
        .title("Logmill HTTP API")
        .version(env!("CARGO_PKG_VERSION"))
        .description(Some(INTRODUCTION));
    let tags =
        TAGS.map(|(name, text)| TagBuilder::new().name(name).description(Some(text)).build());
    let mut document = OpenApiBuilder::new().info(info.build()).tags(Some(tags)).build();

    document.merge(records::routes().into_document());
    document.merge(queues::routes().into_document());
    document.merge(state::routes().into_document());
    document.merge(monitor::routes().into_document());
    document.merge(routes().schema::<ErrorBody>().into_document());

    let components = document.components.get_or_insert_default();
    components.schemas.extend(schemas::all().map(|(name, schema)| (name.to_owned(), schema)));
    components.add_security_scheme(BEARER, bearer_scheme());
    for (credential, others) in signature::request_headers() {
        components.add_security_scheme(credential, webhook_scheme(credential, others));
    }
    json!(document)
}

fn bearer_scheme() -> SecurityScheme {
    let text = "`Authorization: Bearer TOKEN`, with the token from the broker's connection.json or \
                from `logmill token create`. A broker that allows anonymous clients also accepts \
                requests without it.";
    let scheme = HttpBuilder::new().scheme(HttpAuthScheme::Bearer).description(Some(text));
    SecurityScheme::Http(scheme.build())
}

/// Describes the security scheme of webhooks with the header `credential`. `others` are the other
/// headers that the broker reads from such a request.
fn webhook_scheme(
    credential: &str,
    others: impl IntoIterator<Item = &'static str>,
) -> SecurityScheme {
    let mut text = "The header with which a webhook provider authenticates a delivery.".to_owned();
    let others: Vec<String> = others.into_iter().map(|name| format!("`{name}`")).collect();
    if !others.is_empty() {
        text = format!("{text} The broker also reads {}.", others.join(", "));
    }
    let key = ApiKeyValue::with_description(credential, text.as_str());
    SecurityScheme::ApiKey(ApiKey::Header(key))
}

/// Returns the route that serves the `OpenAPI` document. The route is public, since the document is
/// the same for every broker of a version.
pub(crate) fn routes() -> Routes {
    let text = "Returns the OpenAPI 3.1 document of this API. It has no data of the broker.";
    let document = content(schemas::typed(Type::Object), None);
    let described = operation(monitor::TAG, "getOpenApi", "Get the OpenAPI document", text)
        .security(SecurityRequirement::default())
        .response("200", response("The document.").content(JSON, document));
    Routes::new().get("/openapi.json", serve, described)
}

async fn serve() -> Response {
    static DOCUMENT: LazyLock<String> = LazyLock::new(|| format!("{:#}\n", openapi()));
    ([(CONTENT_TYPE, JSON)], DOCUMENT.as_str()).into_response()
}
