//! Webhooks that send records as Amazon SNS does to an HTTP subscriber.

use bytes::Bytes;
use http::header::{CONTENT_TYPE, USER_AGENT};
use http::{HeaderMap, HeaderValue};
use logmill_log::TaskFuture;
use logmill_model::{DeploymentName, DeploymentSpec, SnsMessageType, SnsSubscriber, SnsWebhook};

use super::format::{WebhookDelivery, WebhookFormat};
use super::{BoxError, SetupError};
use crate::notifications::{Notification, Notifications};

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=UTF-8");
/// Some receivers check it.
const AGENT: HeaderValue = HeaderValue::from_static("Amazon Simple Notification Service Agent");

/// The format of a webhook's requests.
pub(super) struct SnsFormat {
    subscriber: SnsSubscriber,
    /// The URL of the SNS API.
    url: String,
    notifications: Notifications,
}

impl SnsFormat {
    /// None for a webhook with the default format.
    ///
    /// The broker signs for the subscriber's topic, so the webhook's name and source must be derived from that
    /// topic's name. A token then needs a grant that covers them.
    pub(super) fn new(
        name: &DeploymentName,
        spec: &DeploymentSpec,
        notifications: &Notifications,
    ) -> Result<Option<Self>, SetupError> {
        let Some(sns) = spec.webhook().and_then(|target| target.sns.clone()) else {
            return Ok(None);
        };
        let SnsWebhook { subscriber, api_url: url } = *sns;
        if *name != subscriber.webhook() || spec.on != [subscriber.webhook_topic()] {
            return Err(SetupError::NotASubscription);
        }
        Ok(Some(Self { subscriber, url, notifications: notifications.clone() }))
    }

    /// Adds the headers of a message to the configured ones.
    fn add_headers(&self, message: &Notification, headers: &mut HeaderMap) {
        headers.entry(USER_AGENT).or_insert(AGENT);
        if message.kind != SnsMessageType::Notification || !headers.contains_key(CONTENT_TYPE) {
            headers.insert(CONTENT_TYPE, TEXT);
        }
        let arn = self.subscriber.arn();
        let named = [
            ("x-amz-sns-message-type", Some(message.kind.as_str())),
            ("x-amz-sns-message-id", Some(message.id.as_str())),
            ("x-amz-sns-topic-arn", Some(self.subscriber.topic_arn.as_str())),
            (
                "x-amz-sns-subscription-arn",
                (message.kind != SnsMessageType::SubscriptionConfirmation).then_some(arn.as_str()),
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

impl WebhookFormat for SnsFormat {
    fn render<'a>(
        &'a self,
        WebhookDelivery { id, queued, .. }: WebhookDelivery<'a>,
        headers: &'a mut HeaderMap,
    ) -> TaskFuture<'a, Result<Bytes, BoxError>> {
        Box::pin(async move {
            let Self { subscriber, url, notifications } = self;
            let message = notifications.render(subscriber, &queued.record, url, id).await?;
            self.add_headers(&message, headers);
            Ok(message.body)
        })
    }
}
