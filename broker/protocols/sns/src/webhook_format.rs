//! Webhooks that send records as Amazon SNS does to an HTTP subscriber.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{CONTENT_TYPE, USER_AGENT};
use http::{HeaderMap, HeaderValue};
use logmill_model::{
    DeploymentName, DeploymentSpec, FanOutSubscriber, SubscriberMessageType, SubscriberWebhook,
};
use logmill_service::{BoxError, WebhookDelivery, WebhookFormat, WebhookFormatFactory};
use logmill_sqs::{Notification, NotificationRenderer};

/// The `Content-Type` of a confirmation, and of any other message whose webhook configures none.
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=UTF-8");
/// The `User-Agent` of Amazon SNS, which some receivers check.
const AGENT: HeaderValue = HeaderValue::from_static("Amazon Simple Notification Service Agent");
/// The error for a webhook that claims to be a subscriber's, but lacks the name, source or settings
/// of one.
const NOT_A_SUBSCRIPTION: &str = "only the SNS API can create a webhook that sends SNS messages";

/// Creates the webhook format, which renders each request, for the webhooks of HTTP and HTTPS
/// subscriptions.
pub struct SubscriberFormatFactory {
    renderer: NotificationRenderer,
}

impl SubscriberFormatFactory {
    /// Creates a factory whose webhooks render and sign their messages with `renderer`.
    #[must_use]
    pub fn new(renderer: NotificationRenderer) -> Self {
        Self { renderer }
    }
}

impl WebhookFormatFactory for SubscriberFormatFactory {
    fn name(&self) -> &'static str {
        SubscriberWebhook::FORMAT
    }

    fn create(
        &self,
        webhook: &DeploymentName,
        spec: &DeploymentSpec,
    ) -> Result<Box<dyn WebhookFormat>, BoxError> {
        let target = spec.webhook().ok_or(NOT_A_SUBSCRIPTION)?;
        let SubscriberWebhook { subscriber, api_url } =
            *target.subscriber.clone().ok_or(NOT_A_SUBSCRIPTION)?;

        // The webhook signs for the subscriber's topic, so its name and source must derive from
        // that topic's name. Only a token with a grant that covers them can then deploy the webhook
        // or produce to its source.
        let belongs_to_topic =
            *webhook == subscriber.webhook() && spec.on == [subscriber.webhook_topic()];
        if !belongs_to_topic || target.format.is_some() {
            return Err(NOT_A_SUBSCRIPTION.into());
        }
        Ok(Box::new(SubscriberFormat { subscriber, api_url, renderer: self.renderer.clone() }))
    }
}

/// Renders the requests of one subscriber's webhook.
struct SubscriberFormat {
    subscriber: FanOutSubscriber,
    /// The URL of the SNS API, for the links in messages.
    api_url: String,
    renderer: NotificationRenderer,
}

impl SubscriberFormat {
    /// Adds the HTTP headers that SNS sends with `message` to the webhook's configured `headers`.
    fn add_headers(&self, message: &Notification, headers: &mut HeaderMap) {
        headers.entry(USER_AGENT).or_insert(AGENT);
        if message.kind != SubscriberMessageType::Notification
            || !headers.contains_key(CONTENT_TYPE)
        {
            headers.insert(CONTENT_TYPE, TEXT);
        }
        let arn = self.subscriber.arn();
        let named = [
            ("x-amz-sns-message-type", Some(message.kind.as_str())),
            ("x-amz-sns-message-id", Some(message.id.as_str())),
            ("x-amz-sns-topic-arn", Some(self.subscriber.topic_arn.as_str())),
            (
                "x-amz-sns-subscription-arn",
                (message.kind != SubscriberMessageType::SubscriptionConfirmation)
                    .then_some(arn.as_str()),
            ),
            ("x-amz-sns-rawdelivery", message.is_raw.then_some("true")),
        ];
        for (name, value) in named {
            if let Some(value) = value {
                headers.insert(name, HeaderValue::from_str(value).expect("it is printable ASCII"));
            }
        }
    }
}

impl WebhookFormat for SubscriberFormat {
    fn render<'a>(
        &'a self,
        WebhookDelivery { id, queued, .. }: WebhookDelivery<'a>,
        headers: &'a mut HeaderMap,
    ) -> BoxFuture<'a, Result<Bytes, BoxError>> {
        Box::pin(async move {
            let Self { subscriber, api_url, renderer } = self;
            let message = renderer
                .render(subscriber, &queued.record, api_url, id)
                .await
                .map_err(|fault| fault.text)?;
            self.add_headers(&message, headers);
            Ok(message.body)
        })
    }
}
