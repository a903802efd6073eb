//! Module state over HTTP: `GET /modules/NAME/state/KEY` and `GET /modules/NAME/state` return a page as
//! NDJSON, optionally after waiting until a record is processed.

mod operations;

use axum::Extension;
use axum::http::Uri;
use axum::http::header::{CONTENT_TYPE, HeaderMap, HeaderName};
use axum::response::{AppendHeaders, IntoResponse as _, Response};
use bytes::Bytes;
use logmill_model::DeploymentName;
use logmill_service::{Caller, Permission, ops};
use logmill_wire::limits::STATE_WAIT_MS_DEFAULT;
use logmill_wire::{
    ErrorCode, Fault, Operation as _, SourceOffset, StateJson, StatePage, StateRequest,
};
use percent_encoding::percent_decode_str;

use crate::Failure;
use crate::body::charged;
use crate::client::Visitor;
use crate::openapi::Routes;
use crate::queues::duration;
use crate::records::{number, parameters};

/// The tag that groups the operations on module state in the `OpenAPI` document.
pub(crate) const TAG: &str = "State";
/// The response header with the position of the next page.
const NEXT: &str = "logmill-next-page";

pub(super) fn routes() -> Routes {
    Routes::new().get("/modules/{name}/state", read, operations::list()).get(
        "/modules/{name}/state/{key}",
        read,
        operations::get(),
    )
}

/// A parsed request to read module state.
#[derive(Debug)]
struct Query {
    /// The record that the module must have processed before the state is read, if any.
    wait: Option<ops::StateWait>,
    request: StateRequest,
}

impl Query {
    /// Parses the path and query of a request. Axum's extractors are not used, since they accept
    /// only UTF-8, and a key can be any bytes.
    fn parse(uri: &Uri) -> Result<Self, Failure> {
        let mut segments = uri.path().split('/');
        let name = percent_decode_str(segments.nth(2).unwrap_or_default()).decode_utf8();
        let name = name.map_err(|_| Failure::bad("the deployment name must be UTF-8"))?;
        let mut request = StateRequest::new(name.parse::<DeploymentName>()?);
        request.key = segments.nth(1).map(decode_bytes);
        let has_key = request.key.is_some();

        // The prefix can be any bytes too, so it is taken out before the rest is parsed as UTF-8.
        let mut pairs = Vec::new();
        for pair in uri.query().unwrap_or_default().split('&') {
            match pair.split_once('=').unwrap_or((pair, "")) {
                ("prefix", _) if request.prefix.is_some() => {
                    return Err(Failure::bad("duplicate parameter \"prefix\""));
                }
                ("prefix", prefix) if !has_key => {
                    request.prefix = Some(decode_bytes(&prefix.replace('+', " ")));
                }
                _ => pairs.push(pair),
            }
        }

        let text = pairs.join("&");
        let mut processed = None;
        let mut wait_ms = None;
        for (name, value) in parameters(Some(&text))? {
            match &*name {
                "entry" if has_key => request.entry = Some(value.into_owned()),
                "entry-prefix" if has_key => request.entry_prefix = Some(value.into_owned()),
                "unkeyed" => {
                    let bad =
                        |_| Failure::bad(format!("invalid unkeyed {value:?}; use true or false"));
                    request.unkeyed = value.parse::<bool>().map_err(bad)?;
                }
                "topic" => request.topic = Some(value.parse()?),
                "partition" => request.partition = Some(number("partition", &value)?),
                "after" => request.after = Some(value.into_owned()),
                "max" => request.max = Some(number("max", &value)?),
                "processed" => {
                    let record = value.parse::<SourceOffset>();
                    processed = Some(record.map_err(|error| Failure::bad(error.to_string()))?);
                }
                "wait" => wait_ms = Some(duration("wait", &value)?),
                _ => {
                    let own = if has_key { "entry, entry-prefix" } else { "prefix" };
                    return Err(Failure::bad(format!(
                        "unknown parameter {name:?}; expected {own}, unkeyed, topic, partition, after, max, processed or wait"
                    )));
                }
            }
        }

        if wait_ms.is_some() && processed.is_none() {
            return Err(Failure::bad("wait requires a record, as in processed=orders/0@17"));
        }
        let wait_ms = wait_ms.unwrap_or(STATE_WAIT_MS_DEFAULT);
        let name = request.name.clone();
        Ok(Self { wait: processed.map(|record| ops::StateWait { name, record, wait_ms }), request })
    }

    /// Waits for the record, if one was given, and then reads a page of the state.
    async fn run(self, caller: &Caller) -> Result<StatePage, Fault> {
        if let Some(wait) = self.wait {
            tokio::select! {
                processed = caller.call(wait) => processed?,
                fault = caller.identity().revoked() => return Err(fault),
            }
        }
        caller.call(ops::StateRead(Box::new(self.request))).await
    }
}

fn decode_bytes(text: &str) -> Bytes {
    percent_decode_str(text).collect()
}

async fn read(
    Extension(visitor): Extension<Visitor>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Failure> {
    let caller = visitor.sign_in(&headers).await?;
    let query = Query::parse(&uri)?;
    let name = query.request.name.clone();
    let needs_value = !query.request.is_list() && query.request.after.is_none();
    // Authorize the read before waiting for a record, since the wait has a permission of its own.
    caller.authorize(ops::StateRead::NAME, &Permission::State(&name))?;
    let page = query.run(&caller).await?;
    if needs_value && page.values.is_empty() {
        let text = format!("the state of {name} has no such key or entry");
        return Err(Fault::new(ErrorCode::UnknownKey, text).into());
    }

    let text = encode(&page).map_err(|error| Fault::new(ErrorCode::Internal, error.to_string()))?;
    let mut memory = visitor.peer.responses.permit();
    // Waiting for memory would hold the page outside the budget.
    if !text.is_empty() && !memory.try_grow(text.len(), 0) {
        let why = "too many large responses are in flight; try again later";
        return Err(Fault::new(ErrorCode::Overloaded, why).into());
    }
    let next = AppendHeaders(page.next.map(|next| (HeaderName::from_static(NEXT), next)));
    Ok(([(CONTENT_TYPE, "application/x-ndjson")], next, charged(text, memory)).into_response())
}

fn encode(page: &StatePage) -> serde_json::Result<Vec<u8>> {
    let mut text = Vec::new();
    for value in &page.values {
        serde_json::to_writer(&mut text, &StateJson::from(value))?;
        text.push(b'\n');
    }
    text.shrink_to_fit();
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(rest: &str) -> Result<Query, Failure> {
        Query::parse(&format!("/modules/m/state{rest}").parse().unwrap())
    }

    #[test]
    fn keys_and_prefixes_are_any_bytes() {
        let request = parse("/a%2Fb+%FF?entry=x+y").unwrap().request;
        assert_eq!(request.key.as_deref(), Some(&b"a/b+\xff"[..]));
        assert_eq!(request.entry.as_deref(), Some("x y"));
        let request = parse("?max=2&prefix=%00+%2B%FF&unkeyed=true").unwrap().request;
        assert_eq!(request.prefix.as_deref(), Some(&b"\0 +\xff"[..]));
        assert_eq!((request.key, request.max, request.unkeyed), (None, Some(2), true));
    }

    #[test]
    fn invalid_parameters_are_rejected() {
        for (rest, expected) in [
            ("/k?prefix=a", "unknown parameter"),
            ("?entry=a", "unknown parameter"),
            ("?prefix=a&prefix=b", "duplicate parameter"),
            ("?unkeyed=1", "use true or false"),
            ("?processed=t", "TOPIC/PARTITION@OFFSET"),
            ("?wait=1s", "wait requires a record"),
        ] {
            let text = format!("{:?}", parse(rest).unwrap_err());
            assert!(text.contains(expected), "{text}");
        }
    }
}
