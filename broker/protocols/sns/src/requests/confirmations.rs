//! The confirmation of HTTP subscriptions, and the links in their messages.
//!
//! An HTTP endpoint gets messages only once it has confirmed its subscription, usually by visiting
//! the `SubscribeURL` in a confirmation request. Each later message has an `UnsubscribeURL`.
//! Requests for these links have no credentials, so a secret in the link authenticates them.

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{Header, Record, SubscriberMessageType, SubscriptionState};
use logmill_service::{
    Batches, Binding, ErrorCode, Peer, Shard, WriteOrder, random_token, unless_missing,
};
use logmill_sqs::{Client, NotificationRenderer, sns_header};

use super::{Context, new_id, rebind};
use crate::arn::{SubscriptionArn, TopicArn};
use crate::form::Form;
use crate::message::identity_headers;
use crate::subscription::{Subscription, arn_from_token, invalid_token};
use crate::topic::Topic;
use crate::xml::Xml;
use crate::{Error, Kind};

/// Sends a `SubscriptionConfirmation` to the endpoint of a subscription.
pub(super) async fn request(
    cx: &Context<'_>,
    topic: &Topic,
    subscription: &Subscription,
) -> Result<(), Error> {
    let text = format!(
        "You have chosen to subscribe to the topic {}.\nTo confirm the subscription, visit the SubscribeURL included in this message.",
        topic.arn
    );
    send(cx, topic, subscription, SubscriberMessageType::SubscriptionConfirmation, text).await
}

/// Sends a confirmation message of type `kind` to a subscription's endpoint, by producing it
/// directly to the topic that the subscription's webhook reads.
async fn send(
    cx: &Context<'_>,
    topic: &Topic,
    subscription: &Subscription,
    kind: SubscriberMessageType,
    text: String,
) -> Result<(), Error> {
    let caller = &cx.client.caller;
    let mut headers = identity_headers(topic, &new_id()?);
    headers.push(Header::new(SubscriberMessageType::HEADER, kind.as_str()));
    headers.push(Header::new(sns_header::TOKEN, subscription.token()));
    let record = Record {
        key: None,
        value: Some(Bytes::from(text)),
        headers,
        create_ts: caller.identity().home().now(),
    };

    let writer = caller.writer(&subscription.destination)?;
    // The subscription may have been deleted since its change.
    let batches = Batches::new(&[record], Some(0), 1)?;
    if let Some(storing) = unless_missing(writer.write(batches, WriteOrder::Relaxed).await)? {
        storing.await?;
    }
    Ok(())
}

/// Handles `ConfirmSubscription`. Also succeeds if the subscription is already confirmed.
pub(crate) async fn confirm(cx: &Context<'_>, mut form: Form) -> Result<Xml, Error> {
    let topic = cx.topic_arn(&mut form, "TopicArn")?;
    let token = form.require("Token")?;
    let authenticates = form.flag("AuthenticateOnUnsubscribe")?;
    form.finish()?;

    let found = cx.find_subscription(&arn_from_token(topic, &token)?).await?;
    let (_, mut subscription) =
        found.filter(|(_, found)| found.accepts(&token)).ok_or_else(invalid_token)?;
    subscription.endpoint.state = SubscriptionState::Confirmed;
    subscription.endpoint.is_authenticated |= authenticates;
    cx.apply(vec![rebind(&subscription)]).await?;
    Ok(Xml::default().text("SubscriptionArn", &subscription.arn.to_string()))
}

/// Handles `Unsubscribe` through the link in a message. Any reader of the message may have sent the
/// request, so the subscription is only deactivated, and the endpoint gets a link that restores it.
pub(crate) async fn deactivate(cx: &Context<'_>, mut form: Form) -> Result<(), Error> {
    let arn = cx.subscription_arn(&mut form)?;
    form.finish()?;
    let (topic, mut subscription) = cx.subscription(&arn).await?;
    // A request with `AuthenticateOnUnsubscribe` may have confirmed the subscription since the link
    // was checked.
    if subscription.endpoint.is_authenticated {
        return Err(unsigned());
    }
    if subscription.endpoint.state != SubscriptionState::Confirmed {
        return Ok(());
    }

    subscription.endpoint.state = SubscriptionState::Deleted;
    subscription.endpoint.confirmation_requested_ts = Some(cx.now());
    subscription.endpoint.secret = random_token()?;
    cx.apply(vec![rebind(&subscription)]).await?;

    let text = format!(
        "You have chosen to deactivate subscription {arn}.\nTo cancel this operation and restore the subscription, visit the SubscribeURL included in this message."
    );
    send(cx, &topic, &subscription, SubscriberMessageType::UnsubscribeConfirmation, text).await
}

/// Returns the error for an `UnsubscribeURL` that is not accepted. It does not reveal whether the
/// subscription exists.
fn unsigned() -> Error {
    let text = "the subscription does not exist, or only a signed request can unsubscribe it";
    Error::new(Kind::Denied, text)
}

/// A request without credentials for a `SubscribeURL` or an `UnsubscribeURL`.
pub(crate) struct LinkRequest<'a> {
    pub(crate) peer: &'a Peer,
    /// The controller shard, which has the subscriptions.
    pub(crate) shard: &'a Arc<Shard>,
    /// The URL of the SNS API, as the client sees it.
    pub(crate) url: &'a str,
    pub(crate) renderer: &'a NotificationRenderer,
}

impl LinkRequest<'_> {
    /// Authenticates a `SubscribeURL` by the secret in its parameter `Token`. Returns a client that
    /// may act only on that subscription.
    pub(crate) fn authenticate_confirmation(&self, form: &Form) -> Result<Client, Error> {
        if form
            .get("AuthenticateOnUnsubscribe")
            .is_some_and(|text| !text.eq_ignore_ascii_case("false"))
        {
            return Err(Error::new(
                Kind::Denied,
                "AuthenticateOnUnsubscribe requires a signed request",
            ));
        }
        let topic = TopicArn::parse("TopicArn", form.get("TopicArn").unwrap_or_default())?;
        let token = form.get("Token").unwrap_or_default();
        let arn = arn_from_token(topic, token)?;
        self.authenticate(&arn, |subscription| subscription.accepts(token))?
            .ok_or_else(invalid_token)
    }

    /// Authenticates an `UnsubscribeURL` by the random ID in its ARN.
    pub(crate) fn authenticate_unsubscribe(&self, form: &Form) -> Result<Client, Error> {
        let arn = SubscriptionArn::parse(form.get("SubscriptionArn").unwrap_or_default())?;
        let is_open = |found: &Subscription| !found.is_queue() && !found.endpoint.is_authenticated;
        self.authenticate(&arn, is_open)?.ok_or_else(unsigned)
    }

    /// Returns a client that may act only on the subscription `arn`, if that exists and `accepts`
    /// returns true for it. Otherwise returns `None`.
    fn authenticate(
        &self,
        arn: &SubscriptionArn,
        accepts: impl FnOnce(&Subscription) -> bool,
    ) -> Result<Option<Client>, Error> {
        let region = &arn.topic.region;
        // The link must be as it was sent, since its region appears in a signed message.
        let verify = |binding: &Binding| {
            Subscription::from_binding(region, binding)
                .is_some_and(|found| accepts(&found) && found.region == *region)
        };
        match self.peer.authenticate_link(self.shard, &arn.binding(), verify) {
            Ok(caller) => Ok(Some(Client {
                caller,
                url: self.url.to_owned(),
                region: region.clone(),
                trace: None,
                renderer: self.renderer.clone(),
            })),
            Err(fault) if fault.code == ErrorCode::Unauthenticated => Ok(None),
            Err(fault) => Err(fault.into()),
        }
    }
}
