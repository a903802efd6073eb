//! Renders the HTTP requests of a [push subscription](https://cloud.google.com/pubsub/docs/push).
//! The body is either a JSON object that wraps the message, or the message's data
//! [unwrapped](https://cloud.google.com/pubsub/docs/payload-unwrapping).

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue};
use logmill_model::{DeploymentName, DeploymentSpec};
use logmill_service::{BoxError, WebhookDelivery, WebhookFormat, WebhookFormatFactory};
use serde_json::json;

use crate::api::PubsubMessage;
use crate::api::push_config::Wrapper;
use crate::{message, settings};

/// Creates the webhook format, which renders each request, for the webhooks of push subscriptions.
/// A broker needs it even while its Pub/Sub listener is off, because those webhooks keep running.
#[derive(Debug, Clone, Copy)]
pub struct PushFormatFactory;

impl WebhookFormatFactory for PushFormatFactory {
    fn name(&self) -> &'static str {
        settings::PUSH_FORMAT_NAME
    }

    fn create(
        &self,
        _webhook: &DeploymentName,
        spec: &DeploymentSpec,
    ) -> Result<Box<dyn WebhookFormat>, BoxError> {
        let subscription = settings::from_spec(spec).ok_or("it is no Pub/Sub subscription")?;
        let wrapper = subscription.push_config.and_then(|config| config.wrapper);
        Ok(Box::new(PushFormat { subscription: subscription.name, wrapper }))
    }
}

/// Renders the requests of one push subscription.
struct PushFormat {
    /// The full Pub/Sub name of the subscription.
    subscription: String,
    /// The subscription's choice between a JSON wrapper and the unwrapped data as the body. `None`
    /// means JSON.
    wrapper: Option<Wrapper>,
}

impl WebhookFormat for PushFormat {
    fn render<'a>(
        &'a self,
        delivery: WebhookDelivery<'a>,
        headers: &'a mut HeaderMap,
    ) -> BoxFuture<'a, Result<Bytes, BoxError>> {
        let message = message::from_record(delivery.topic, delivery.queued);
        let time = delivery.queued.append_ts.to_rfc3339();
        let body = match &self.wrapper {
            Some(Wrapper::NoWrapper(unwrapped)) => {
                if unwrapped.write_metadata {
                    self.add_metadata(&message, &time, headers);
                }
                message.data
            }
            Some(Wrapper::PubsubWrapper(_)) | None => {
                headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
                self.wrap(&message, &time).into()
            }
        };
        Box::pin(std::future::ready(Ok(body)))
    }

    fn retries_client_errors(&self) -> bool {
        true
    }
}

impl PushFormat {
    /// Returns the JSON body that wraps `message`, whose publish `time` is in RFC 3339 format.
    fn wrap(&self, message: &PubsubMessage, time: &str) -> String {
        let PubsubMessage { data, attributes, message_id: id, ordering_key, .. } = message;
        let mut wrapped =
            json!({"messageId": id, "message_id": id, "publishTime": time, "publish_time": time});
        if !attributes.is_empty() {
            wrapped["attributes"] = json!(attributes);
        }
        if !data.is_empty() {
            wrapped["data"] = BASE64_STANDARD.encode(data).into();
        }
        if !ordering_key.is_empty() {
            wrapped["orderingKey"] = json!(ordering_key);
        }
        json!({"message": wrapped, "subscription": self.subscription}).to_string()
    }

    /// Adds the attributes and the metadata of an unwrapped `message` to `headers`. Omits an
    /// attribute that is not a valid header, since the message could otherwise never be delivered.
    fn add_metadata(&self, message: &PubsubMessage, time: &str, headers: &mut HeaderMap) {
        let attributes =
            message.attributes.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let own = [
            ("x-goog-pubsub-subscription-name", self.subscription.as_str()),
            ("x-goog-pubsub-message-id", &message.message_id),
            ("x-goog-pubsub-publish-time", time),
            ("x-goog-pubsub-ordering-key", &message.ordering_key),
        ];
        let own = own.into_iter().filter(|(_, value)| !value.is_empty());
        for (name, value) in attributes.chain(own) {
            if let (Ok(name), Ok(value)) =
                (HeaderName::try_from(name), HeaderValue::try_from(value))
            {
                headers.insert(name, value);
            }
        }
    }
}
