//! The rows of the SNS API.

use logmill_engine::clock;
use logmill_tests::{Connector, HttpResponse, Receiver, Reply, form, http};
use serde_json::Value;

use super::Access::{Authenticated, Public};
use super::fixture::{Fixture, Principal};
use super::{Outcome, Row, Statuses};

const STATUSES: Statuses = Statuses {
    allowed: "200",
    foreign: "403 AuthorizationError",
    revoked: "403 InvalidClientTokenId",
    anonymous: "403 InvalidClientTokenId",
};
const TOPIC: &str = "arn:aws:sns:us-east-1:000000000000:acme-events";
const QUEUE: &str = "arn:aws:sqs:us-east-1:000000000000:acme.jobs";

/// Creates the topic with a subscription of a queue and a pending one of a URL. Returns the ARN of the first
/// and the token of the second.
async fn prepare(broker: &Connector) -> (String, String) {
    let bearer = format!("Bearer {}", broker.token());
    let headers = [("authorization", bearer.as_str())];
    let call = async |body: String| http(broker, "POST /sns", &headers, body.as_bytes()).await;
    let subscribe = |protocol: &str, endpoint: &str| {
        form("Subscribe", &[("TopicArn", TOPIC), ("Protocol", protocol), ("Endpoint", endpoint)])
    };
    call(form("CreateTopic", &[("Name", "acme-events")])).await;
    let subscribed = call(subscribe("sqs", &QUEUE.replace("jobs", "target"))).await;
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let private = "&Attributes.entry.1.key=AllowPrivateEndpoint&Attributes.entry.1.value=true";
    call(subscribe("http", &receiver.url("/")) + private).await;
    let confirmation: Value = serde_json::from_str(&receiver.received(1).await[0].body).unwrap();
    let token = confirmation["Token"].as_str().unwrap().to_owned();
    (subscribed.element("SubscriptionArn").to_owned(), token)
}

pub(super) async fn rows(fixture: &Fixture) -> Vec<Row> {
    let (arn, token) = prepare(&fixture.broker).await;
    let named = |subject: (&str, &str), action: &str, rest: &[(&str, &str)], operation: &str| {
        row(action, &[&[subject][..], rest].concat(), operation)
    };
    let topic = ("TopicArn", TOPIC);
    let tagged = ("ResourceArn", TOPIC);
    let subscription = ("SubscriptionArn", arn.as_str());
    let entry = [
        ("PublishBatchRequestEntries.member.1.Id", "1"),
        ("PublishBatchRequestEntries.member.1.Message", "new"),
    ];
    let display_name = [("AttributeName", "DisplayName"), ("AttributeValue", "new")];
    let raw = [("AttributeName", "RawMessageDelivery"), ("AttributeValue", "true")];
    let permission = [
        ("Label", "l"),
        ("AWSAccountId.member.1", "000000000000"),
        ("ActionName.member.1", "Publish"),
    ];
    let queue = [("Protocol", "sqs"), ("Endpoint", QUEUE)];
    let tag = [("Tags.member.1.Key", "team"), ("Tags.member.1.Value", "a")];
    let list = |line: &str| {
        let request =
            Request { line: Some(format!("{line}?Action=ListTopics")), body: String::new() };
        Row::new(format!("HTTP {line}"), super::Request::Sns(request), "topic.ls", STATUSES)
            .access(Authenticated)
    };
    let certificate = Request { line: Some("GET /sns/other.pem".to_owned()), body: String::new() };
    vec![
        row("CreateTopic", &[("Name", "acme-new")], "topic.declare").audited(),
        row("ListTopics", &[], "topic.ls").access(Authenticated).shows("acme-events"),
        row("ListSubscriptions", &[], "binding.ls").access(Authenticated).shows("acme.target"),
        named(topic, "Publish", &[("Message", "new")], "produce").shows("MessageId"),
        named(topic, "PublishBatch", &entry, "produce").shows("MessageId"),
        named(topic, "GetTopicAttributes", &[], "topic.open").shows("Policy"),
        named(topic, "SetTopicAttributes", &display_name, "topic.alter").audited(),
        named(topic, "AddPermission", &permission, "topic.alter").audited(),
        named(topic, "RemovePermission", &[("Label", "l")], "topic.alter").audited(),
        named(tagged, "TagResource", &tag, "topic.alter").audited(),
        named(tagged, "ListTagsForResource", &[], "topic.open").shows("team"),
        named(tagged, "UntagResource", &[("TagKeys.member.1", "team")], "topic.alter").audited(),
        named(topic, "Subscribe", &queue, "binding.declare").audited(),
        named(topic, "ConfirmSubscription", &[("Token", token.as_str())], "binding.declare")
            .audited(),
        named(topic, "ListSubscriptionsByTopic", &[], "binding.ls").shows("acme.target"),
        named(subscription, "GetSubscriptionAttributes", &[], "binding.open").shows("acme.target"),
        named(subscription, "SetSubscriptionAttributes", &raw, "binding.declare").audited(),
        named(subscription, "Unsubscribe", &[], "binding.remove").audited(),
        named(topic, "DeleteTopic", &[], "topic.remove").audited(),
        list("POST /sns"),
        list("POST /sns/"),
        list("GET /sns/"),
        Row::new(
            "HTTP GET /sns/other.pem".to_owned(),
            super::Request::Sns(certificate),
            "",
            STATUSES,
        )
        .access(Public)
        .statuses(|statuses| statuses.allowed = "404 NotFound"),
    ]
}

fn row(action: &str, parameters: &[(&str, &str)], operation: &str) -> Row {
    let request = super::Request::Sns(Request { line: None, body: form(action, parameters) });
    Row::new(format!("SNS {action}"), request, operation, STATUSES).denied_as("topic.open")
}

pub(super) struct Request {
    /// The method and path of a request with a bearer token; None for one that is signed with an access key.
    line: Option<String>,
    pub(super) body: String,
}

impl Request {
    pub(super) async fn send(&self, broker: &Connector, principal: &Principal) -> Outcome {
        let line = self.line.as_deref().unwrap_or("POST /sns");
        let bearer = format!("Bearer {}", principal.token());
        let body = self.body.as_bytes();
        outcome(match (&principal.credentials, &self.line) {
            (None, _) => http(broker, line, &[], body).await,
            (Some(_), Some(_)) => {
                http(broker, line, &[("authorization", bearer.as_str())], body).await
            }
            (Some(credentials), None) => {
                credentials.try_sns(broker, clock::now(), &self.body).await
            }
        })
    }
}

fn outcome(response: HttpResponse) -> Outcome {
    let status = match response.status {
        200 => "200".to_owned(),
        status => format!("{status} {}", response.element("Code")),
    };
    Outcome { status, text: response.body }
}
