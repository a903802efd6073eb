//! The entry point of the SNS API, which decodes a request and dispatches it by the name of its
//! operation.

use std::pin::Pin;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use logmill_service::{Peer, Shard};
use logmill_sqs::{Client, NotificationRenderer};

use crate::form::{Form, excerpt};
use crate::requests::confirmations::{self, LinkRequest};
use crate::requests::publish::{Publisher, Sequencer};
use crate::requests::{Context, subscriptions, topics};
use crate::xml::{NAMESPACE, Xml};
use crate::{Error, Kind};

/// The only version of the SNS API, which a request may name in its parameter `Version`.
const VERSION: &str = "2010-03-31";

/// The future of an operation. Its output is the content of the response's result element, or
/// `None` if the response has no such element.
type Work<'a> = Pin<Box<dyn Future<Output = Result<Option<Xml>, Error>> + Send + 'a>>;

/// The handler of an operation that changes a topic or subscription. It may be called again after a
/// conflict.
type Change = for<'a> fn(&'a Context<'a>, Form) -> Work<'a>;

/// Handles SNS requests on the owner of the controller shard. All durable state is in the engine.
#[derive(Default)]
pub struct Api {
    sequencer: Sequencer,
}

/// A decoded SNS request.
#[derive(Debug)]
pub struct Request {
    /// The name of the operation, such as `Publish`.
    action: String,
    /// The parameters other than `Action` and `Version`.
    form: Form,
}

/// The response to a successful request.
#[derive(Debug)]
pub struct Response {
    /// The name of the operation, from which the names of the XML elements derive.
    action: String,
    /// The content of the result element; `None` for an operation without a result.
    result: Option<Xml>,
}

impl Request {
    /// Decodes the URL-encoded parameters in the query and in the body of an HTTP request.
    ///
    /// # Errors
    /// If the parameters are malformed, repeated or more than 4,096, or name no action or another
    /// API version.
    pub fn decode(query: &str, body: &[u8]) -> Result<Self, Error> {
        let mut form = Form::default();
        form.decode(query.as_bytes())?;
        form.decode(body)?;
        if form.take("Version").is_some_and(|version| version != VERSION) {
            return Err(Error::parameter("Version", format!("must be {VERSION}")));
        }
        let missing = || Error::new(Kind::NoOperation, "the parameter Action is required");
        Ok(Self { action: form.take("Action").ok_or_else(missing)?, form })
    }
}

impl Response {
    /// Returns the XML body of the response.
    #[must_use]
    pub fn to_xml(&self, request_id: &str) -> String {
        let action = &self.action;
        let mut body = Xml::default();
        if let Some(result) = &self.result {
            body = body.child(&format!("{action}Result"), result);
        }
        let body = body.child("ResponseMetadata", &Xml::default().text("RequestId", request_id));
        format!(r#"<{action}Response xmlns="{NAMESPACE}">{body}</{action}Response>"#)
    }
}

impl Api {
    /// Handles the request of an authenticated client. The client's `url` must be that of the SNS
    /// API.
    ///
    /// # Errors
    /// The SNS error to return to the client.
    pub fn handle<'a>(
        &'a self,
        client: &'a Client,
        request: Request,
    ) -> BoxFuture<'a, Result<Response, Error>> {
        Box::pin(async move {
            let Request { action, form } = request;
            let cx = Context::new(client)?;
            let publisher =
                Publisher { cx: &cx, sequencer: &self.sequencer, trace: client.trace.as_deref() };
            let work = match action.as_str() {
                "Publish" => with_result(publisher.one(form)),
                "PublishBatch" => with_result(publisher.batch(form)),
                "ListTopics" => with_result(topics::list(&cx, form)),
                "GetTopicAttributes" => with_result(topics::attributes(&cx, form)),
                "ListTagsForResource" => with_result(topics::list_tags(&cx, form)),
                "ListSubscriptions" => with_result(subscriptions::list_all(&cx, form)),
                "ListSubscriptionsByTopic" => with_result(subscriptions::list_by_topic(&cx, form)),
                "GetSubscriptionAttributes" => with_result(subscriptions::attributes(&cx, form)),
                _ => retry_on_conflict(client, form, change(&action)?),
            };
            let result = work.await?;
            Ok(Response { action, result })
        })
    }

    /// Handles a request without credentials, which must be the `SubscribeURL` or the
    /// `UnsubscribeURL` of a message. The secret in such a link authenticates the request. `shard`
    /// is the controller shard, and `url` is the URL of the SNS API.
    ///
    /// # Errors
    /// The SNS error to return to the client.
    pub fn follow_link<'a>(
        &'a self,
        peer: &'a Peer,
        shard: &'a Arc<Shard>,
        url: &'a str,
        renderer: &'a NotificationRenderer,
        request: Request,
    ) -> BoxFuture<'a, Result<Response, Error>> {
        Box::pin(async move {
            let link = LinkRequest { peer, shard, url, renderer };
            match request.action.as_str() {
                "ConfirmSubscription" => {
                    let client = link.authenticate_confirmation(&request.form)?;
                    self.handle(&client, request).await
                }
                "Unsubscribe" => {
                    let client = link.authenticate_unsubscribe(&request.form)?;
                    let run: Change =
                        |cx, form| without_result(confirmations::deactivate(cx, form));
                    let result = retry_on_conflict(&client, request.form, run).await?;
                    Ok(Response { action: request.action, result })
                }
                _ => {
                    peer.authentication_failed(shard);
                    Err(Error::new(
                        Kind::NoKey,
                        "this operation requires credentials; sign the request",
                    ))
                }
            }
        })
    }
}

/// Calls `run`, and calls it again whenever a concurrent change has invalidated the topics or
/// subscriptions that it has read.
fn retry_on_conflict(client: &Client, form: Form, run: Change) -> Work<'_> {
    Box::pin(client.caller.retry_on_conflict(move |caller| {
        let client = Client { caller, ..client.clone() };
        let form = form.clone();
        async move { run(&Context::new(&client)?, form).await }
    }))
}

/// Returns the handler of the changing operation named `action`, or the error for an unknown
/// operation.
fn change(action: &str) -> Result<Change, Error> {
    Ok(match action {
        "CreateTopic" => |cx, form| with_result(topics::create(cx, form)),
        "DeleteTopic" => |cx, form| without_result(topics::delete(cx, form)),
        "SetTopicAttributes" => |cx, form| without_result(topics::set_attribute(cx, form)),
        "AddPermission" => |cx, form| without_result(topics::add_permission(cx, form)),
        "RemovePermission" => |cx, form| without_result(topics::remove_permission(cx, form)),
        "TagResource" => |cx, form| with_result(topics::add_tags(cx, form)),
        "UntagResource" => |cx, form| with_result(topics::remove_tags(cx, form)),
        "Subscribe" => |cx, form| with_result(subscriptions::subscribe(cx, form)),
        "ConfirmSubscription" => |cx, form| with_result(confirmations::confirm(cx, form)),
        "SetSubscriptionAttributes" => {
            |cx, form| without_result(subscriptions::set_attribute(cx, form))
        }
        "Unsubscribe" => |cx, form| without_result(subscriptions::unsubscribe(cx, form)),
        _ => {
            let text = format!(
                "the SNS operation {:?} does not exist or is not supported; SMS, mobile push and data protection are unavailable",
                excerpt(action)
            );
            return Err(Error::new(Kind::NoOperation, text));
        }
    })
}

/// Boxes the future of an operation whose response has a result element.
fn with_result<'a>(work: impl Future<Output = Result<Xml, Error>> + Send + 'a) -> Work<'a> {
    Box::pin(async move { work.await.map(Some) })
}

/// Boxes the future of an operation whose response has no result element.
fn without_result<'a>(work: impl Future<Output = Result<(), Error>> + Send + 'a) -> Work<'a> {
    Box::pin(async move { work.await.map(|()| None) })
}
