//! The rows of Pub/Sub.

use bytes::Bytes;
use logmill_tests::Connector;
use logmill_tests::pubsub::{Client, api, frame, message};
use prost::Message;

use super::Access::Authenticated;
use super::fixture::{Fixture, Principal};
use super::{Outcome, Row, Statuses};

const STATUSES: Statuses = Statuses {
    allowed: "Ok",
    foreign: "PermissionDenied",
    revoked: "Unauthenticated",
    anonymous: "Unauthenticated",
};
const TOPIC: &str = "projects/acme/topics/top";
const SUBSCRIPTION: &str = "projects/acme/subscriptions/sub";

/// Extends the owner's token, because its topics have a prefix.
pub(super) async fn rows(fixture: &Fixture) -> Vec<Row> {
    let alter = "token alter owner --allow admin --topic acme.* --topic pubsub..acme..* --yes";
    fixture.broker.run(alter).await.ok();
    let (name, subscription) = (|| TOPIC.to_owned(), || SUBSCRIPTION.to_owned());
    let topic = api::Topic { name: name(), ..Default::default() };
    let settings = api::Subscription { name: subscription(), topic: name(), ..Default::default() };
    let mask = || Some(prost_types::FieldMask { paths: vec!["labels".to_owned()] });
    let update_topic = api::UpdateTopicRequest { topic: Some(topic.clone()), update_mask: mask() };
    let update = api::UpdateSubscriptionRequest {
        subscription: Some(settings.clone()),
        update_mask: mask(),
    };
    let publish =
        api::PublishRequest { topic: name(), messages: vec![message("acme-payload", &[]); 2] };
    let pull =
        api::PullRequest { subscription: subscription(), max_messages: 1, ..Default::default() };
    let stream = api::StreamingPullRequest {
        subscription: subscription(),
        stream_ack_deadline_seconds: 10,
        ..Default::default()
    };
    let target = Some(api::seek_request::Target::Time(Default::default()));
    let seek = api::SeekRequest { subscription: subscription(), target };
    // A string is encoded like a request that has only its first field, which is a name.
    let project = "projects/acme".to_owned();
    // The lookup of a topic precedes its use, and a subscription of another tenant is missing.
    let on_topic = |row: Row| row.denied_as("topic.open");
    let hidden = |row: Row| Row { denied: None, ..row.statuses(|all| all.foreign = "NotFound") };
    vec![
        on_topic(row("Publisher/CreateTopic", &topic, "topic.declare").audited()),
        on_topic(row("Publisher/GetTopic", &name(), "topic.open")),
        on_topic(row("Publisher/UpdateTopic", &update_topic, "topic.alter").audited()),
        row("Publisher/ListTopics", &project, "topic.ls").access(Authenticated).shows(TOPIC),
        on_topic(row("Subscriber/CreateSubscription", &settings, "module.deploy").audited()),
        hidden(row("Subscriber/GetSubscription", &subscription(), "queue.open")).shows(TOPIC),
        hidden(row("Subscriber/UpdateSubscription", &update, "module.deploy").audited()),
        hidden(row("Subscriber/ModifyPushConfig", &subscription(), "module.deploy").audited()),
        row("Subscriber/ListSubscriptions", &project, "queue.ls")
            .access(Authenticated)
            .shows(SUBSCRIPTION),
        on_topic(row("Publisher/ListTopicSubscriptions", &name(), "queue.ls")).shows(SUBSCRIPTION),
        row("Publisher/Publish", &publish, "produce"),
        hidden(row("Subscriber/Pull", &pull, "queue.poll")).shows("acme-payload"),
        hidden(row("Subscriber/StreamingPull", &stream, "queue.poll")).shows("acme-payload"),
        hidden(row("Subscriber/Acknowledge", &subscription(), "queue.open")),
        hidden(row("Subscriber/ModifyAckDeadline", &subscription(), "queue.open")),
        hidden(row("Subscriber/Seek", &seek, "module.reset").audited()),
        row("Publisher/ListTopicSnapshots", &name(), "").access(Authenticated),
        row("Subscriber/ListSnapshots", &project, "").access(Authenticated),
        on_topic(row("Publisher/DeleteTopic", &name(), "topic.delete").audited()),
        hidden(row("Subscriber/DeleteSubscription", &subscription(), "module.delete").audited()),
    ]
}

fn row(method: &'static str, request: &impl Message, operation: &str) -> Row {
    let request = super::Request::PubSub(Request { method, bytes: frame(request) });
    Row::new(format!("Pub/Sub {method}"), request, operation, STATUSES)
}

/// A call on a new connection.
pub(super) struct Request {
    method: &'static str,
    bytes: Bytes,
}

impl Request {
    /// With the name that its topic has in Logmill.
    pub(super) fn text(&self) -> String {
        format!("{} pubsub..acme..top", String::from_utf8_lossy(&self.bytes))
    }

    pub(super) async fn send(&self, broker: &Connector, principal: &Principal) -> Outcome {
        let mut client = Client::open(broker).await;
        principal.token().clone_into(&mut client.token);
        let response =
            async { client.start(self.method, self.bytes.clone()).await?.next_encoded().await };
        match response.await {
            Ok(bytes) => Outcome {
                status: "Ok".to_owned(),
                text: String::from_utf8_lossy(&bytes).into_owned(),
            },
            Err(status) => Outcome {
                status: format!("{:?}", status.code()),
                text: status.message().to_owned(),
            },
        }
    }
}
