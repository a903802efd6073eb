//! The handlers of the SNS operations, and the lookups and pagination that they share.

pub(crate) mod confirmations;
pub(crate) mod publish;
mod queues;
pub(crate) mod subscriptions;
pub(crate) mod topics;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use logmill_model::{Right, Timestamp, TopicName, WebhookSettings};
use logmill_service::{Binding, Command, Topology, random_token, unless_missing};
use logmill_sqs::Client;
use logmill_wire::{ImpactKey, ImpactKind, Mode};

use crate::arn::{SubscriptionArn, TopicArn};
use crate::form::Form;
use crate::requests::subscriptions::ALLOW_PRIVATE;
use crate::subscription::Subscription;
use crate::topic::Topic;
use crate::{Error, Kind};

/// The maximum number of entries in one page of a list, as in AWS.
const PAGE_ENTRIES: usize = 100;

/// The state of one request: its client, and that client's view of the topics and subscriptions.
pub(crate) struct Context<'a> {
    pub(crate) client: &'a Client,
    pub(crate) topology: Topology,
}

impl<'a> Context<'a> {
    pub(crate) fn new(client: &'a Client) -> Result<Self, Error> {
        Ok(Self { client, topology: client.caller.topology()? })
    }

    /// Applies the `commands` of a request in one commit, and words any error in terms of the SNS
    /// API.
    async fn apply(&self, commands: Vec<Command>) -> Result<(), Error> {
        // The deploy of a subscription's webhook reverts native changes, also those of its secret
        // headers.
        let accepted = commands.iter().filter_map(|command| match command {
            Command::DeployWithTopics(deploy, _) => Some(ImpactKey {
                kind: ImpactKind::ReplacesSecret,
                resource: deploy.0.name.to_string(),
            }),
            _ => None,
        });
        let mode = Mode::Apply { accepted: accepted.collect() };
        Box::pin(logmill_sqs::apply(self.client, commands, mode)).await.map_err(|mut fault| {
            let remedy = format!("an administrator to subscribe it with {ALLOW_PRIVATE}=true");
            fault.text = fault.text.replace(WebhookSettings::PRIVATE_GRANT, &remedy);
            fault.into()
        })
    }

    fn now(&self) -> Timestamp {
        self.client.caller.identity().home().now()
    }

    /// Takes the ARN of a topic from `parameter`. Fails if it is missing or invalid, or names
    /// another region than the client's.
    fn topic_arn(&self, form: &mut Form, parameter: &str) -> Result<TopicArn, Error> {
        let arn = TopicArn::parse(parameter, &form.require(parameter)?)?;
        arn.require_region(&self.client.region)?;
        Ok(arn)
    }

    /// Takes the parameter `SubscriptionArn`. Fails if it is missing or invalid, or names another
    /// region than the client's.
    fn subscription_arn(&self, form: &mut Form) -> Result<SubscriptionArn, Error> {
        let arn = SubscriptionArn::parse(&form.require("SubscriptionArn")?)?;
        arn.topic.require_region(&self.client.region)?;
        Ok(arn)
    }

    /// Looks up an SNS topic, and returns `None` if there is none. Any right on the topic is
    /// enough. If the client has none, the error names the right `needed`, which the request
    /// requires next.
    async fn find_topic(&self, arn: &TopicArn, needed: Right) -> Result<Option<Topic>, Error> {
        let name = arn.topic();
        let record = unless_missing(self.topology.topic_for(&name, Some(needed)).await)?;
        let Some(record) = record else { return Ok(None) };
        Topic::from_record(&arn.region, &name, &record)
    }

    /// Returns an SNS topic for a request that only reads. Fails if the topic does not exist.
    async fn topic(&self, arn: &TopicArn) -> Result<Topic, Error> {
        self.topic_for(arn, Right::Consume).await
    }

    /// Like [`find_topic`](Self::find_topic), but fails if the topic does not exist.
    async fn topic_for(&self, arn: &TopicArn, needed: Right) -> Result<Topic, Error> {
        self.find_topic(arn, needed).await?.ok_or_else(|| {
            Error::new(
                Kind::NotFound,
                format!("topic {} does not exist; create it with CreateTopic", arn.name),
            )
        })
    }

    /// Looks up a subscription and its topic, and returns `None` if either is missing. The topic
    /// comes first, so that a client without a right on it is denied whether or not the
    /// subscription exists.
    async fn find_subscription(
        &self,
        arn: &SubscriptionArn,
    ) -> Result<Option<(Topic, Subscription)>, Error> {
        let Some(topic) = self.find_topic(&arn.topic, Right::Consume).await? else {
            return Ok(None);
        };
        let binding = self.topology.binding(&arn.binding()).await?;
        let found = binding.and_then(|binding| self.read_subscription(&arn.topic.region, &binding));
        Ok(found.map(|subscription| (topic, subscription)))
    }

    /// Like [`find_subscription`](Self::find_subscription), but fails if the subscription does not
    /// exist.
    async fn subscription(&self, arn: &SubscriptionArn) -> Result<(Topic, Subscription), Error> {
        let missing = || Error::new(Kind::NotFound, format!("subscription {arn} does not exist"));
        self.find_subscription(arn).await?.ok_or_else(missing)
    }

    /// Returns the subscriptions of `topic` that the client may see, or those of all topics for
    /// `None`. They are ordered by the names of their bindings.
    async fn subscriptions(&self, topic: Option<&TopicName>) -> Result<Vec<Subscription>, Error> {
        let bindings = self.topology.bindings(topic).await?;
        let region = &self.client.region;
        Ok(bindings.iter().filter_map(|binding| self.read_subscription(region, binding)).collect())
    }

    /// Converts `binding` to a subscription for a client in `region`. Returns `None` if it is no
    /// subscription, or one that was not confirmed in time and that the engine has yet to delete.
    fn read_subscription(&self, region: &str, binding: &Binding) -> Option<Subscription> {
        Subscription::from_binding(region, binding)
            .filter(|found| !found.endpoint.has_expired(self.now()))
    }
}

/// Generates a random UUID, as the ID of a message or a subscription.
fn new_id() -> Result<String, Error> {
    let random = hex::decode(random_token()?)
        .map_err(|error| Error::new(Kind::Internal, error.to_string()))?;
    Ok(logmill_model::as_uuid(&random))
}

/// The position of a page in a list: the key of the last entry of the previous page, or `None` for
/// the first page.
struct Page(Option<String>);

impl Page {
    /// Takes the position from the parameter `NextToken`, which is the key in Base64.
    fn take(form: &mut Form) -> Result<Self, Error> {
        let Some(token) = form.take("NextToken") else { return Ok(Self(None)) };
        let key = BASE64_STANDARD.decode(token).ok().and_then(|key| String::from_utf8(key).ok());
        let invalid = || Error::parameter("NextToken", "it is not from an earlier response");
        key.map(|key| Self(Some(key))).ok_or_else(invalid)
    }

    /// Returns this page of `entries`, which must be sorted by `key`, and the `NextToken` if more
    /// entries follow.
    fn select<T>(&self, entries: Vec<T>, key: impl Fn(&T) -> String) -> (Vec<T>, Option<String>) {
        let mut rest = entries
            .into_iter()
            .skip_while(|entry| self.0.as_ref().is_some_and(|last| key(entry) <= *last));
        let page: Vec<T> = rest.by_ref().take(PAGE_ENTRIES).collect();
        let mut next_token = None;
        if rest.next().is_some() {
            next_token = page.last().map(|last| BASE64_STANDARD.encode(key(last)));
        }
        (page, next_token)
    }
}

/// Returns the command that updates the binding of an existing subscription, and creates no topics.
fn rebind(subscription: &Subscription) -> Command {
    Command::Rebind(subscription.to_binding().into(), Box::default(), None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_cover_a_list_once() {
        let entries = || (0..200_u32).collect::<Vec<_>>();
        let key = |number: &u32| format!("{number:03}");
        let (first, next) = Page(None).select(entries(), key);
        let mut form = Form::from_text(&format!("NextToken={}", next.unwrap()));
        let (second, next) = Page::take(&mut form).unwrap().select(entries(), key);
        assert_eq!(([first, second].concat(), next), (entries(), None));
        assert!(Page::take(&mut Form::from_text("NextToken=!")).is_err());
    }
}
