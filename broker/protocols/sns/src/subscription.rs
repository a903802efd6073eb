//! SNS subscriptions and their attributes, and how they are stored. This module performs no IO.
//!
//! Each subscription is a *binding*: a deployment that copies the records of the SNS topic to
//! another topic. The binding of a queue subscription copies to the queue's topic. The binding of
//! an HTTP subscription copies to a dedicated topic, which a *webhook* deployment reads and sends
//! to the URL. It copies nothing until the subscription is confirmed.
//!
//! A *native change* is one that an operator has made to the webhook without the SNS API, such as
//! with `logmill webhook`.

use std::collections::BTreeMap;

use logmill_model::{
    DeploymentName, DeploymentPatch, DeploymentSpec, FanOutSubscriber, FanOutSubscription,
    FilterPolicyScope, Order, Rate, RecordConditions, SecretHeader, SubscriberEndpoint,
    SubscriberProtocol, SubscriberWebhook, SubscriptionState, TopicName, WebhookSettings,
};
use logmill_service::{Binding, check_filter_policy};
use logmill_sqs::{ACCOUNT, is_fifo};
use logmill_wire::DeployRequest;
use serde::Deserialize;
use serde_json::Value;
use subtle::ConstantTimeEq as _;

use crate::Error;
use crate::arn::{SubscriptionArn, TopicArn, parse_queue};
use crate::delivery_policy::{Delivery, TopicDelivery};
use crate::endpoint::{authorization, masked, without_credentials};
use crate::form::{is_empty_object, parse_bool};

/// The prefix of the binding's annotations that store attributes as clients see them.
const PREFIX: &str = "sns.";

// The names of subscription attributes.
const PRINCIPAL: &str = "SubscriptionPrincipal";
const RAW: &str = "RawMessageDelivery";
const FILTER_POLICY: &str = "FilterPolicy";
const FILTER_SCOPE: &str = "FilterPolicyScope";
pub(crate) const REDRIVE: &str = "RedrivePolicy";
const DELIVERY: &str = "DeliveryPolicy";

/// A subscription of a queue or a URL to an SNS topic.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Subscription {
    /// The subscription's ARN, in the region of the client that has looked it up.
    pub(crate) arn: SubscriptionArn,
    /// The region of the client that created the subscription. The ARNs in delivered messages name
    /// this region.
    pub(crate) region: String,
    pub(crate) protocol: SubscriberProtocol,
    /// The topic that the binding copies to: the queue's topic, or the one that the webhook reads.
    pub(crate) destination: TopicName,
    /// The topic of the dead-letter queue in the `RedrivePolicy`, if the subscription has one.
    pub(crate) dead_letters: Option<TopicName>,
    pub(crate) attributes: Attributes,
    pub(crate) endpoint: SubscriberEndpoint,
    /// The name of the token that created the subscription.
    pub(crate) principal: String,
}

/// The attributes of a subscription that a client can set.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Attributes {
    /// `RawMessageDelivery`: whether the subscriber gets the text of a message without the JSON
    /// envelope.
    is_raw: bool,
    /// The JSON of the `FilterPolicy`, as the client has written it.
    filter_policy: Option<String>,
    filter_scope: FilterPolicyScope,
    /// The JSON of the `RedrivePolicy`, as the client has written it.
    redrive_policy: Option<String>,
    /// The subscription's own `DeliveryPolicy`; `None` uses the defaults of its topic.
    delivery: Option<Delivery>,
}

/// The attribute `RedrivePolicy` of a subscription, which names the queue for undeliverable
/// messages.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RedrivePolicy {
    dead_letter_target_arn: String,
}

impl Attributes {
    /// Sets the attributes in `changes`, and validates the result. The empty value removes any
    /// policy, and `{}` also removes a filter policy.
    pub(crate) fn set(&mut self, changes: &BTreeMap<String, String>) -> Result<(), Error> {
        for (name, value) in changes {
            let policy = Some(value).filter(|value| !value.is_empty());
            match name.as_str() {
                RAW => self.is_raw = parse_bool(name, value)?,
                FILTER_POLICY => {
                    self.filter_policy = policy.filter(|text| !is_empty_object(text)).cloned()
                }
                FILTER_SCOPE => {
                    let invalid =
                        |_| Error::parameter(name, "must be MessageAttributes or MessageBody");
                    self.filter_scope = value.parse().map_err(invalid)?;
                }
                REDRIVE => self.redrive_policy = policy.cloned(),
                DELIVERY => self.delivery = policy.map(|text| Delivery::parse(text)).transpose()?,
                "ReplayPolicy" | "SubscriptionRoleArn" if value.is_empty() => {}
                _ => return Err(Error::unknown_attribute(name)),
            }
        }

        if let Some(policy) = &self.filter_policy {
            check_filter_policy(policy, self.filter_scope)
                .map_err(|reason| Error::parameter(FILTER_POLICY, reason))?;
        }
        self.dead_letter_queue().map(drop)
    }

    /// Whether setting the `requested` attributes would change nothing, however their JSON is
    /// formatted. Fails if they are invalid.
    pub(crate) fn is_unchanged_by(
        &self,
        requested: &BTreeMap<String, String>,
    ) -> Result<bool, Error> {
        let mut changed = self.clone();
        changed.set(requested)?;
        let normalize = |mut attributes: Self| {
            for policy in [&mut attributes.filter_policy, &mut attributes.redrive_policy] {
                *policy =
                    policy.as_ref().and_then(|text| Some(text.parse::<Value>().ok()?.to_string()));
            }
            attributes
        };
        Ok(normalize(changed) == normalize(self.clone()))
    }

    /// Returns the queue that the `RedrivePolicy` names, or `None` without such a policy. Fails if
    /// the policy is malformed.
    pub(crate) fn dead_letter_queue(&self) -> Result<Option<DeploymentName>, Error> {
        let Some(text) = &self.redrive_policy else { return Ok(None) };
        let policy: RedrivePolicy =
            serde_json::from_str(text).map_err(|error| Error::json(REDRIVE, &error))?;
        parse_queue(REDRIVE, &policy.dead_letter_target_arn).map(Some)
    }

    /// Rejects attributes that do not fit the subscription's endpoint, which is `queue`, or a URL
    /// if that is `None`.
    pub(crate) fn check_endpoint(&self, queue: Option<&DeploymentName>) -> Result<(), Error> {
        if queue.is_some() && self.delivery.is_some() {
            return Err(Error::parameter(
                DELIVERY,
                "it applies only to HTTP and HTTPS subscriptions",
            ));
        }
        let Some(dead_letters) = self.dead_letter_queue()? else { return Ok(()) };
        if Some(&dead_letters) == queue {
            return Err(Error::parameter(REDRIVE, "a queue cannot be its own dead-letter queue"));
        }
        if is_fifo(&dead_letters) != queue.is_some_and(is_fifo) {
            let reason =
                "the dead-letter queue must be a FIFO queue if and only if the endpoint is";
            return Err(Error::parameter(REDRIVE, reason));
        }
        Ok(())
    }
}

impl Subscription {
    /// Reads the subscription that `binding` stores, for a client in `region`. Returns `None` if
    /// the binding is not a subscription.
    pub(crate) fn from_binding(region: &str, binding: &Binding) -> Option<Self> {
        let FanOutSubscription { subscriber, dead_letters, endpoint, .. } =
            *binding.subscription.clone()?;
        let annotation = |name: &str| binding.annotations.get(&format!("{PREFIX}{name}")).cloned();
        let topic = TopicArn::new(region, subscriber.topic_name()).ok()?;
        Some(Self {
            arn: SubscriptionArn { topic, id: subscriber.id },
            region: TopicArn::parse("TopicArn", &subscriber.topic_arn).ok()?.region,
            protocol: subscriber.protocol,
            destination: binding.destination.clone(),
            dead_letters: dead_letters.or_else(|| binding.fallback.clone()),
            attributes: Attributes {
                is_raw: subscriber.is_raw,
                filter_policy: binding.conditions.filter_policy.clone(),
                filter_scope: binding.conditions.filter_policy_scope,
                redrive_policy: annotation(REDRIVE),
                delivery: annotation(DELIVERY).and_then(|json| serde_json::from_str(&json).ok()),
            },
            endpoint,
            principal: annotation(PRINCIPAL).unwrap_or_default(),
        })
    }

    /// Returns the binding that stores and implements the subscription.
    pub(crate) fn to_binding(&self) -> Binding {
        let mut annotations =
            BTreeMap::from([(format!("{PREFIX}{PRINCIPAL}"), self.principal.clone())]);
        if let Some(policy) = &self.attributes.redrive_policy {
            annotations.insert(format!("{PREFIX}{REDRIVE}"), policy.clone());
        }
        if let Some(policy) = &self.attributes.delivery {
            annotations.insert(format!("{PREFIX}{DELIVERY}"), policy.to_json().to_string());
        }

        // For a queue, the binding itself falls back to the dead-letter queue. For a URL, the
        // webhook writes to it.
        let mut queues = Vec::new();
        if let Ok(Some(queue)) = self.queue() {
            queues.push(queue);
            queues.extend(self.attributes.dead_letter_queue().ok().flatten());
        }
        let fallback = if self.is_queue() { self.dead_letters.clone() } else { None };
        let dead_letters = if self.is_queue() { None } else { self.dead_letters.clone() };

        let subscription = FanOutSubscription {
            subscriber: self.subscriber(),
            queues,
            dead_letters,
            endpoint: self.endpoint.clone(),
        };
        let conditions = RecordConditions {
            filter_policy: self.attributes.filter_policy.clone(),
            filter_policy_scope: self.attributes.filter_scope,
            ..RecordConditions::default()
        };
        Binding {
            conditions,
            fallback,
            annotations,
            ..Binding::for_subscription(subscription, self.destination.clone())
        }
    }

    /// Returns the request that creates or updates the webhook of an HTTP subscription. `defaults`
    /// is the delivery policy of its topic, and `credentials` is the encrypted `Authorization`
    /// header to send, if any.
    pub(crate) fn to_webhook(
        &self,
        defaults: &TopicDelivery,
        credentials: Option<SecretHeader>,
    ) -> Result<DeployRequest, Error> {
        let delivery = defaults.apply_to(self.attributes.delivery.as_ref());
        let (max_attempts, backoff) = delivery.retries()?;
        let subscriber = self.subscriber();
        let name = subscriber.webhook();

        let mut headers = vec![("content-type".to_owned(), delivery.content_type().to_owned())];
        if self.endpoint.credentials.is_none() {
            let plain = authorization(&self.endpoint.address);
            headers.extend(plain.map(|value| ("authorization".to_owned(), value)));
        }
        let target = WebhookSettings {
            url: without_credentials(&self.endpoint.address),
            allow_private: self.endpoint.allow_private,
            headers,
            secret_headers: credentials.into_iter().collect(),
            subscriber: Some(
                SubscriberWebhook { subscriber, api_url: self.endpoint.api_url.clone() }.into(),
            ),
            ..WebhookSettings::default()
        };

        let patch = DeploymentPatch {
            on: Some(vec![self.destination.clone()]),
            max_attempts: Some(max_attempts),
            backoff: Some(backoff),
            rate: Some(delivery.requests_per_second().map(Rate::from_per_second).into()),
            // The message groups of a standard topic imply no order.
            order: Some(Order::None),
            dlq: Some(self.dead_letters.clone().unwrap_or_else(|| name.dead_letter_topic())),
            ..DeploymentPatch::default()
        };
        Ok(DeployRequest { complete: true, ..DeployRequest::webhook(name, target, patch) })
    }

    /// Returns the subscription's protocol, topic ARN, ID and raw delivery flag, which determine
    /// how its messages are rendered. The ARN names the region in which it was created.
    pub(crate) fn subscriber(&self) -> FanOutSubscriber {
        let topic = TopicArn { region: self.region.clone(), ..self.arn.topic.clone() };
        FanOutSubscriber {
            protocol: self.protocol,
            is_raw: self.attributes.is_raw,
            topic_arn: topic.to_string(),
            id: self.arn.id.clone(),
        }
    }

    pub(crate) fn is_queue(&self) -> bool {
        self.protocol == SubscriberProtocol::Queue
    }

    /// Returns the subscribed queue, or `None` for an HTTP subscription.
    pub(crate) fn queue(&self) -> Result<Option<DeploymentName>, Error> {
        if !self.is_queue() {
            return Ok(None);
        }
        parse_queue("Endpoint", &self.endpoint.address).map(Some)
    }

    /// Returns the confirmation token, by which the endpoint confirms the subscription: the 32
    /// hexadecimal digits of the subscription's ID, followed by its secret.
    pub(crate) fn token(&self) -> String {
        format!("{}{}", self.arn.id.replace('-', ""), self.endpoint.secret)
    }

    /// Whether `token` confirms this HTTP subscription. The comparison takes constant time.
    pub(crate) fn accepts(&self, token: &str) -> bool {
        !self.is_queue() && bool::from(self.token().as_bytes().ct_eq(token.as_bytes()))
    }

    /// Returns the `SubscriptionArn` for list responses, which is a placeholder unless the
    /// subscription is confirmed.
    pub(crate) fn listed_arn(&self) -> String {
        match self.endpoint.state {
            SubscriptionState::Confirmed => self.arn.to_string(),
            SubscriptionState::Pending => "PendingConfirmation".to_owned(),
            SubscriptionState::Deleted => "Deleted".to_owned(),
        }
    }

    /// Replaces the `RedrivePolicy` with one that names `queue`, or removes it for `None`.
    pub(crate) fn set_dead_letter_queue(&mut self, queue: Option<&DeploymentName>) {
        self.attributes.redrive_policy = queue.map(|queue| {
            let arn = format!("arn:aws:sqs:{}:{ACCOUNT}:{queue}", self.arn.topic.region);
            serde_json::json!({"deadLetterTargetArn": arn}).to_string()
        });
    }

    /// Returns the URL of the subscription's `webhook` if a native change has made it differ from
    /// the subscribed URL.
    pub(crate) fn changed_url<'a>(&self, webhook: Option<&'a DeploymentSpec>) -> Option<&'a str> {
        let url = &webhook?.webhook()?.url;
        (*url != without_credentials(&self.endpoint.address)).then_some(url.as_str())
    }

    /// Returns the endpoint that messages actually go to, with any password masked. `webhook` is
    /// the settings of the subscription's webhook, if known.
    pub(crate) fn shown_endpoint(&self, webhook: Option<&DeploymentSpec>) -> String {
        masked(self.changed_url(webhook).unwrap_or(&self.endpoint.address))
    }

    /// Returns the subscription's attributes, and its delivery policy with the topic's `defaults`
    /// filled in. Where a native change has made its `webhook` differ from that policy, the results
    /// describe the webhook.
    pub(crate) fn settings_in_effect(
        &self,
        defaults: &TopicDelivery,
        webhook: Option<&DeploymentSpec>,
    ) -> (Attributes, Delivery) {
        let mut attributes = self.attributes.clone();
        let intended = defaults.apply_to(attributes.delivery.as_ref());
        let Some(settings) = webhook else { return (attributes, intended) };
        let effective = intended.clone().with_webhook(settings);
        if effective != intended && attributes.delivery.is_some() {
            attributes.delivery = Some(effective.clone());
        }
        (attributes, effective)
    }

    /// Returns the attributes for the response to `GetSubscriptionAttributes`.
    pub(crate) fn effective_attributes(
        &self,
        defaults: &TopicDelivery,
        webhook: Option<&DeploymentSpec>,
    ) -> BTreeMap<String, String> {
        let Self { arn, endpoint, .. } = self;
        let (attributes, effective) = self.settings_in_effect(defaults, webhook);
        let all = [
            ("SubscriptionArn", Some(arn.to_string())),
            ("TopicArn", Some(arn.topic.to_string())),
            ("Owner", Some(ACCOUNT.to_owned())),
            (PRINCIPAL, Some(format!("arn:aws:iam::{ACCOUNT}:user/{}", self.principal))),
            ("Protocol", Some(self.protocol.to_string())),
            ("Endpoint", Some(self.shown_endpoint(webhook))),
            (
                "PendingConfirmation",
                Some((endpoint.state != SubscriptionState::Confirmed).to_string()),
            ),
            ("ConfirmationWasAuthenticated", Some(endpoint.is_authenticated.to_string())),
            (RAW, Some(attributes.is_raw.to_string())),
            (FILTER_POLICY, attributes.filter_policy.clone()),
            (
                FILTER_SCOPE,
                attributes.filter_policy.as_ref().map(|_| attributes.filter_scope.to_string()),
            ),
            (REDRIVE, attributes.redrive_policy),
            (DELIVERY, attributes.delivery.as_ref().map(|policy| policy.to_json().to_string())),
            (
                "EffectiveDeliveryPolicy",
                (!self.is_queue()).then(|| effective.to_json().to_string()),
            ),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
    }
}

/// Returns the ARN of the subscription of `topic` that a confirmation token names. This does not
/// verify the token's secret.
pub(crate) fn arn_from_token(topic: TopicArn, token: &str) -> Result<SubscriptionArn, Error> {
    let digits = token.get(..32).and_then(|digits| hex::decode(digits).ok());
    let id = logmill_model::as_uuid(&digits.ok_or_else(invalid_token)?);
    Ok(SubscriptionArn { topic, id })
}

pub(crate) fn invalid_token() -> Error {
    Error::parameter("Token", "it belongs to no subscription of this topic")
}

#[cfg(test)]
mod tests {
    use logmill_model::Timestamp;

    use super::*;

    fn pending() -> Subscription {
        let id = logmill_model::as_uuid(&[7; 16]);
        let mut subscription = Subscription {
            arn: SubscriptionArn { topic: TopicArn::new("r", "t").unwrap(), id },
            region: "r".to_owned(),
            protocol: SubscriberProtocol::Http,
            destination: "unset".parse().unwrap(),
            dead_letters: None,
            principal: String::new(),
            attributes: Attributes::default(),
            endpoint: SubscriberEndpoint {
                state: SubscriptionState::Pending,
                secret: "ab".to_owned(),
                ..SubscriberEndpoint::default()
            },
        };
        subscription.destination = subscription.subscriber().webhook_topic();
        subscription
    }

    fn changes(name: &str, value: &str) -> BTreeMap<String, String> {
        BTreeMap::from([(name.to_owned(), value.to_owned())])
    }

    #[test]
    fn a_subscription_round_trips_through_its_binding() {
        let mut subscription = pending();
        subscription.attributes.set(&changes(FILTER_POLICY, r#"{"a": [1]}"#)).unwrap();
        let mut binding = subscription.to_binding();
        assert_eq!(Subscription::from_binding("r", &binding), Some(subscription));
        binding.subscription = None;
        assert_eq!(Subscription::from_binding("r", &binding), None);
    }

    #[test]
    fn the_attributes_follow_a_native_change_of_the_webhook() {
        let mut subscription = pending();
        subscription.endpoint.address = "http://user:secret@old/".to_owned();
        let policy = r#"{"healthyRetryPolicy": {"numRetries": 1}}"#;
        subscription.attributes.set(&changes(DELIVERY, policy)).unwrap();
        let defaults = TopicDelivery::default();
        let attributes = |url: &str, max_attempts: u32| {
            let mut settings =
                DeploymentSpec::new(&"w".parse().unwrap(), logmill_model::World::Webhook);
            if let logmill_model::DeploymentKind::Webhook { delivery, target, .. } =
                &mut settings.kind
            {
                delivery.max_attempts = max_attempts;
                delivery.backoff = logmill_model::Backoff::List(vec![20_000]);
                url.clone_into(&mut target.url);
                let content_type = Delivery::default().content_type().to_owned();
                target.headers.push(("content-type".to_owned(), content_type));
            }
            subscription.effective_attributes(&defaults, Some(&settings))
        };
        assert_eq!(
            attributes("http://old/", 2),
            subscription.effective_attributes(&defaults, None)
        );
        let changed = attributes("http://new/", 8);
        assert_eq!(changed["Endpoint"], "http://new/");
        for name in [DELIVERY, "EffectiveDeliveryPolicy"] {
            let policy: Value = changed[name].parse().unwrap();
            assert_eq!(policy["healthyRetryPolicy"]["numRetries"], 7, "{name}");
        }
    }

    #[test]
    fn a_webhook_gets_a_plain_user_name_or_an_encrypted_password() {
        let target = |settings: &str| {
            let subscription =
                Subscription { endpoint: serde_json::from_str(settings).unwrap(), ..pending() };
            let credentials = subscription.endpoint.credentials.clone();
            let request = subscription.to_webhook(&TopicDelivery::default(), credentials).unwrap();
            let target = request.patch.target.unwrap();
            assert_eq!(target.url, "http://h/");
            target
        };
        let plain = target(r#"{"address": "http://u@h/"}"#);
        assert_eq!(plain.headers[1], ("authorization".to_owned(), "Basic dTo=".to_owned()));
        assert!(plain.secret_headers.is_empty());
        let sealed = target(
            r#"{"address": "http://u:****@h/",
                "credentials": {"name": "authorization", "value": {"key_id": "0a", "sealed": [1, 2]}}}"#,
        );
        assert_eq!(sealed.headers.len(), 1);
        assert_eq!(sealed.secret_headers[0].value.as_ref().unwrap().sealed, vec![1_u8, 2]);
    }

    #[test]
    fn a_client_in_another_region_does_not_change_the_messages() {
        let binding = pending().to_binding();
        assert_eq!(Subscription::from_binding("other", &binding).unwrap().to_binding(), binding);
    }

    #[test]
    fn a_token_names_its_subscription_and_needs_its_secret() {
        let subscription = pending();
        let token = subscription.token();
        assert_eq!(
            arn_from_token(subscription.arn.topic.clone(), &token).unwrap(),
            subscription.arn
        );
        assert!(subscription.accepts(&token) && !subscription.accepts(&token[..32]));
    }

    #[test]
    fn an_unconfirmed_subscription_expires_after_two_days() {
        let mut subscription = pending();
        subscription.endpoint.confirmation_requested_ts = Some(Timestamp(1));
        let deadline = Timestamp(1 + 48 * 3_600_000);
        for (state, expires) in [
            (SubscriptionState::Pending, true),
            (SubscriptionState::Deleted, true),
            (SubscriptionState::Confirmed, false),
        ] {
            subscription.endpoint.state = state;
            let endpoint = subscription.to_binding().subscription.unwrap().endpoint;
            assert_eq!(endpoint.has_expired(deadline), expires);
            assert!(!endpoint.has_expired(deadline.minus_ms(1)));
        }
    }

    #[test]
    fn an_empty_filter_policy_removes_the_filter() {
        let mut attributes = Attributes::default();
        attributes.set(&changes(FILTER_POLICY, r#"{"a": [1]}"#)).unwrap();
        attributes.set(&changes(FILTER_POLICY, "{ }")).unwrap();
        assert_eq!(attributes, Attributes::default());
    }

    #[test]
    fn attributes_are_compared_by_their_meaning() {
        let mut attributes = Attributes::default();
        attributes.set(&changes(FILTER_POLICY, r#"{"a": [1]}"#)).unwrap();
        assert!(attributes.is_unchanged_by(&changes(FILTER_POLICY, r#"{"a":[1]}"#)).unwrap());
        assert!(attributes.is_unchanged_by(&changes(RAW, "False")).unwrap());
        assert!(!attributes.is_unchanged_by(&changes(FILTER_SCOPE, "MessageBody")).unwrap());
        for (name, value) in
            [(RAW, ""), (REDRIVE, "{}"), (FILTER_POLICY, "{"), ("ReplayPolicy", "{}")]
        {
            assert!(attributes.clone().set(&changes(name, value)).is_err(), "{name}");
        }
    }
}
