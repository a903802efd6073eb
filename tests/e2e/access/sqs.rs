//! The rows of the SQS API.

use logmill_engine::clock;
use logmill_tests::{Connector, http, sqs};
use serde_json::{Value, json};

use super::Access::Authenticated;
use super::fixture::{Fixture, Principal};
use super::http::Authorization;
use super::{Outcome, Row, Statuses};

const STATUSES: Statuses = Statuses {
    allowed: "200",
    foreign: "403 AccessDeniedException",
    revoked: "403 InvalidClientTokenId",
    anonymous: "403 InvalidClientTokenId",
};

pub(super) async fn rows(fixture: &Fixture) -> Vec<Row> {
    let broker = &fixture.broker;
    let call =
        async |operation, body| sqs(broker, operation, &body).await.json::<Value>(200).remove(0);
    let lease = json!({"QueueUrl": "acme.jobs", "MaxNumberOfMessages": 2, "VisibilityTimeout": 600, "WaitTimeSeconds": 20});
    let leased = call("ReceiveMessage", lease).await;
    let [first, second] = [0, 1].map(|index| &leased["Messages"][index]["ReceiptHandle"]);
    for name in ["acme.slow", "acme.target"] {
        call("CreateQueue", json!({"QueueName": name})).await;
    }
    call("CreateQueue", json!({"QueueName": "acme.fifo", "Attributes": {"FifoQueue": "true"}}))
        .await;
    broker.produce("acme.slow", &["acme-payload"; 100]).await;
    let slow = json!({"SourceArn": "acme.slow", "DestinationArn": "acme.target", "MaxNumberOfMessagesPerSecond": 1});
    let task = call("StartMessageMoveTask", slow).await;

    let queue = |name: &'static str, queue: &str, mut body: Value, operation: &str| {
        body["QueueUrl"] = queue.into();
        row(name, body, operation)
    };
    let jobs = |name, body, operation| queue(name, "acme.jobs", body, operation);
    let new = |name, body, operation| queue(name, "acme.sqs", body, operation).audited();
    let unsupported = |name| {
        let row = jobs(name, json!({}), "").access(Authenticated);
        row.statuses(|statuses| statuses.allowed = "400 UnsupportedOperation")
    };
    let change = json!({"Id": "1", "ReceiptHandle": first, "VisibilityTimeout": 600});
    let moved = json!({"SourceArn": "acme.sqs", "DestinationArn": "acme.target"});
    let mut rows = vec![
        row("CancelMessageMoveTask", task, "queue.open"),
        row("ListMessageMoveTasks", json!({"SourceArn": "acme.slow"}), "queue.open")
            .shows("acme.target"),
        jobs("SendMessage", json!({"MessageBody": "new"}), "produce"),
        jobs("SendMessage", json!({"MessageBody": "new", "DelaySeconds": 900}), "schedule.create"),
        jobs(
            "SendMessageBatch",
            json!({"Entries": [{"Id": "1", "MessageBody": "new"}]}),
            "produce",
        )
        .shows("MessageId"),
        jobs("ReceiveMessage", json!({"WaitTimeSeconds": 20}), "queue.poll").shows("acme-payload"),
        jobs("ChangeMessageVisibility", change.clone(), "queue.poll"),
        jobs("ChangeMessageVisibilityBatch", json!({"Entries": [change]}), "queue.poll"),
        jobs("DeleteMessage", json!({"ReceiptHandle": first}), "queue.poll"),
        jobs(
            "DeleteMessageBatch",
            json!({"Entries": [{"Id": "1", "ReceiptHandle": second}]}),
            "queue.poll",
        ),
        jobs("GetQueueAttributes", json!({"AttributeNames": ["All"]}), "queue.open")
            .shows("QueueArn"),
        jobs("ListQueueTags", json!({}), "queue.open"),
        jobs("ListDeadLetterSourceQueues", json!({}), "queue.ls"),
        row("GetQueueUrl", json!({"QueueName": "acme.jobs"}), "queue.open"),
        row("ListQueues", json!({}), "queue.ls").access(Authenticated).shows("acme.jobs"),
        row("CreateQueue", json!({"QueueName": "acme.sqs"}), "module.deploy")
            .audited_as(&["module.deploy"]),
        new(
            "SetQueueAttributes",
            json!({"Attributes": {"VisibilityTimeout": "7"}}),
            "module.deploy",
        ),
        new("TagQueue", json!({"Tags": {"team": "a"}}), "module.deploy"),
        new("UntagQueue", json!({"TagKeys": ["team"]}), "module.deploy"),
        new("PurgeQueue", json!({}), "queue.purge"),
        queue("PurgeQueue", "acme.fifo", json!({}), "queue.note-purge")
            .audited_as(&["queue.purge", "queue.note-purge"]),
        row("StartMessageMoveTask", moved, "queue.open"),
        new("DeleteQueue", json!({}), "module.delete").audited_as(&["module.delete"]),
        unsupported("AddPermission"),
        unsupported("RemovePermission"),
    ];
    rows.extend(["/", "/sqs", "/sqs/", "/sqs/acme.jobs"].map(with_bearer_token));
    rows
}

fn row(name: &'static str, body: Value, operation: &str) -> Row {
    let request = super::Request::Sqs(Request { name, body });
    Row::new(format!("SQS {name}"), request, operation, STATUSES).denied_as("queue.open")
}

fn with_bearer_token(path: &str) -> Row {
    let body = r#"{"QueueName": "acme.jobs"}"#;
    let mut request =
        super::http::Request::new(&format!("POST {path}"), body, Authorization::Bearer);
    request.headers.push(("x-amz-target", "AmazonSQS.GetQueueUrl"));
    request.into_row("queue.open", STATUSES)
}

/// A request that is signed with an access key.
pub(super) struct Request {
    name: &'static str,
    pub(super) body: Value,
}

impl Request {
    pub(super) async fn send(&self, broker: &Connector, principal: &Principal) -> Outcome {
        let Some(credentials) = &principal.credentials else {
            let target = format!("AmazonSQS.{}", self.name);
            let body = self.body.to_string();
            return http(broker, "POST /sqs", &[("x-amz-target", &target)], body.as_bytes())
                .await
                .into();
        };
        credentials.try_sqs(broker, clock::now(), self.name, &self.body).await.into()
    }
}
