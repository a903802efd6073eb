//! The SNS API, with raw requests and with unmodified boto3.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::future::join_all;
use logmill_client::DeployRequest;
use logmill_model::{DeploymentPatch, FanOutSubscriber, ForeignName, Update};
use logmill_tests::{
    Broker, Cluster, CommandResult, Connector, HttpResponse, LoadBalancer, ObjectStore, Receiver,
    Reply, Setup, form, get, http_at, metric, require_python, until,
};
use logmill_wire::Mode;
use ring::signature::{
    RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY, RSA_PKCS1_2048_8192_SHA256, UnparsedPublicKey,
};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::PROGRAM;

const TOPIC: &str = "arn:aws:sns:us-east-1:000000000000:orders";

/// A client of both APIs with a bearer token.
struct Aws {
    address: String,
    bearer: String,
}

impl Aws {
    fn new(broker: &Connector) -> Self {
        let address = broker.connection().http.clone().unwrap();
        Self { address, bearer: format!("Bearer {}", broker.token()) }
    }

    async fn try_sns(&self, action: &str, parameters: &[(&str, &str)]) -> HttpResponse {
        let headers = [("authorization", self.bearer.as_str())];
        http_at(&self.address, "POST /sns", &headers, form(action, parameters).as_bytes()).await
    }

    async fn sns(&self, action: &str, parameters: &[(&str, &str)]) -> HttpResponse {
        let response = self.try_sns(action, parameters).await;
        assert_eq!(response.status, 200, "{action}: {}", response.body);
        response
    }

    async fn try_sqs(&self, operation: &str, body: Value) -> HttpResponse {
        let target = format!("AmazonSQS.{operation}");
        let headers = [("authorization", self.bearer.as_str()), ("x-amz-target", target.as_str())];
        http_at(&self.address, "POST /sqs", &headers, body.to_string().as_bytes()).await
    }

    async fn sqs(&self, operation: &str, body: Value) -> Value {
        self.try_sqs(operation, body).await.json::<Value>(200).remove(0)
    }

    /// Creates the topic if it is missing, and returns the ARN of the subscription.
    async fn subscribe(&self, protocol: &str, endpoint: &str) -> String {
        self.sns("CreateTopic", &[("Name", "orders")]).await;
        let mut parameters = vec![
            ("TopicArn", TOPIC),
            ("Protocol", protocol),
            ("Endpoint", endpoint),
            ("ReturnSubscriptionArn", "true"),
        ];
        if protocol == "http" {
            parameters.push(("Attributes.entry.1.key", "AllowPrivateEndpoint"));
            parameters.push(("Attributes.entry.1.value", "true"));
        }
        self.sns("Subscribe", &parameters).await.element("SubscriptionArn").to_owned()
    }

    /// Subscribes a URL with this dead-letter queue.
    async fn try_subscribe_with_redrive(&self, url: &str, queue: &str) -> HttpResponse {
        let policy = json!({"deadLetterTargetArn": queue_arn(queue)}).to_string();
        let parameters = [
            ("TopicArn", TOPIC),
            ("Protocol", "http"),
            ("Endpoint", url),
            ("Attributes.entry.1.key", "RedrivePolicy"),
            ("Attributes.entry.1.value", policy.as_str()),
            ("Attributes.entry.2.key", "AllowPrivateEndpoint"),
            ("Attributes.entry.2.value", if url.contains("127.0.0.1") { "true" } else { "false" }),
        ];
        self.try_sns("Subscribe", &parameters).await
    }

    async fn subscribe_new_queue(&self, queue: &str) -> String {
        self.sqs("CreateQueue", json!({"QueueName": queue})).await;
        self.subscribe("sqs", &queue_arn(queue)).await
    }

    async fn set(&self, subscription: &str, name: &str, value: &str) {
        let parameters =
            [("SubscriptionArn", subscription), ("AttributeName", name), ("AttributeValue", value)];
        self.sns("SetSubscriptionAttributes", &parameters).await;
    }

    async fn redrive_to_new_queue(&self, subscription: &str, queue: &str) {
        self.sqs("CreateQueue", json!({"QueueName": queue})).await;
        let policy = json!({"deadLetterTargetArn": queue_arn(queue)}).to_string();
        self.set(subscription, "RedrivePolicy", &policy).await;
    }

    /// Returns the message's ID.
    async fn publish(&self, message: &str) -> String {
        let response = self.sns("Publish", &[("TopicArn", TOPIC), ("Message", message)]).await;
        response.element("MessageId").to_owned()
    }

    /// Waits for a message, deletes it, and returns its body.
    async fn receive(&self, queue: &str) -> String {
        let request = json!({"QueueUrl": queue, "WaitTimeSeconds": 20});
        let message = self.sqs("ReceiveMessage", request).await["Messages"][0].take();
        let delete = json!({"QueueUrl": queue, "ReceiptHandle": message["ReceiptHandle"]});
        self.sqs("DeleteMessage", delete).await;
        message["Body"].as_str().unwrap().to_owned()
    }

    /// Waits until a queue has delivered the envelopes with these message IDs.
    async fn receive_all(&self, queue: &str, ids: &[String]) {
        let mut missing: BTreeSet<&str> = ids.iter().map(String::as_str).collect();
        while !missing.is_empty() {
            missing.remove(text(&parse(&self.receive(queue).await), "MessageId"));
        }
    }

    /// Leases a message for a second, and never deletes it.
    async fn abandon(&self, queue: &str) {
        let request = json!({"QueueUrl": queue, "WaitTimeSeconds": 20, "VisibilityTimeout": 1});
        assert!(self.sqs("ReceiveMessage", request).await["Messages"].is_array());
    }
}

fn queue_arn(queue: &str) -> String {
    format!("arn:aws:sqs:us-east-1:000000000000:{queue}")
}

fn parse(json: &str) -> Value {
    serde_json::from_str(json).unwrap()
}

fn text<'a>(envelope: &'a Value, field: &str) -> &'a str {
    envelope[field].as_str().unwrap()
}

/// Visits a URL in an envelope without credentials.
async fn visit(broker: &Connector, envelope: &Value, field: &str) -> (u16, String) {
    let url = text(envelope, field);
    get(broker, &url[url.find("/sns/").unwrap()..]).await
}

/// Checks the signature of an envelope as AWS documents it.
async fn verify(broker: &Connector, envelope: &Value) {
    /// The start of a 2048-bit `RSAPublicKey` in DER, which has 270 bytes.
    const KEY: [u8; 8] = [0x30, 0x82, 0x01, 0x0a, 0x02, 0x82, 0x01, 0x01];
    let (status, pem) = visit(broker, envelope, "SigningCertURL").await;
    assert_eq!(status, 200, "{pem}");
    let base64: String = pem.lines().filter(|line| !line.starts_with("-----")).collect();
    let certificate = BASE64_STANDARD.decode(base64).unwrap();
    let start = certificate.windows(KEY.len()).position(|bytes| bytes == KEY).unwrap();
    let algorithm = match text(envelope, "SignatureVersion") {
        "1" => &RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY,
        _ => &RSA_PKCS1_2048_8192_SHA256,
    };
    let fields = [
        "Message",
        "MessageId",
        "Subject",
        "SubscribeURL",
        "Timestamp",
        "Token",
        "TopicArn",
        "Type",
    ];
    let lines =
        fields.iter().filter_map(|name| Some(format!("{name}\n{}\n", envelope[*name].as_str()?)));
    let signature = BASE64_STANDARD.decode(text(envelope, "Signature")).unwrap();
    let key = UnparsedPublicKey::new(algorithm, &certificate[start..start + 270]);
    key.verify(lines.collect::<String>().as_bytes(), &signature).unwrap();
}

/// Waits for the request whose envelope has this value in a field.
async fn envelope_with(receiver: &Receiver, field: &str, value: &str) -> Value {
    let mut count = 0;
    loop {
        count += 1;
        let request = receiver.received(count).await.remove(count - 1);
        let envelope: Value = serde_json::from_str(&request.body).unwrap_or_default();
        if envelope[field] == value {
            assert_eq!(request.headers["x-amz-sns-message-type"], text(&envelope, "Type"));
            assert_eq!(request.headers["x-amz-sns-message-id"], text(&envelope, "MessageId"));
            assert_eq!(request.headers["x-amz-sns-topic-arn"], TOPIC);
            return envelope;
        }
    }
}

/// Waits for a request with this `authorization` header whose body contains `message`.
async fn await_authorized(receiver: &Receiver, authorization: &str, message: &str) {
    for count in 1..100 {
        let request = receiver.received(count).await.remove(count - 1);
        if request.headers["authorization"] == authorization && request.body.contains(message) {
            return;
        }
    }
    panic!("no request has {authorization} and {message}");
}

/// The webhook of an HTTP subscription, which has the name of its topic.
fn webhook_name(subscription: &str) -> String {
    let subscriber = FanOutSubscriber::parse(&format!("sns http raw {subscription}")).unwrap();
    subscriber.webhook_topic().to_string()
}

#[tokio::test]
#[ignore = "needs boto3"]
async fn boto3_fans_out_to_standard_and_fifo_queues() {
    let broker = Broker::start(PROGRAM).await;
    let created: Value = broker.json("token create app --allow admin --topic * --aws").await;
    let mut command = Command::new(require_python("boto3"));
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/sns/client.py"));
    command.arg(format!("http://{}", broker.connection().http.as_ref().unwrap()));
    command.args([text(&created, "access_key"), text(&created, "secret_key")]).kill_on_drop(true);
    let result = CommandResult::run(&mut command, b"").await;
    assert_eq!(result.code, Some(0), "{result}");
}

#[tokio::test]
async fn a_url_gets_signed_messages_only_while_it_has_confirmed_its_subscription() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let subscription = aws.subscribe("http", &receiver.url("/events")).await;
    let confirmation = envelope_with(&receiver, "Type", "SubscriptionConfirmation").await;
    verify(&broker, &confirmation).await;
    let token = text(&confirmation, "Token");
    let forged =
        format!("/sns/?Action=ConfirmSubscription&TopicArn={TOPIC}&Token={}", &token[..32]);
    assert_eq!(get(&broker, &forged).await.0, 400);
    aws.publish("unconfirmed").await;

    let (status, body) = visit(&broker, &confirmation, "SubscribeURL").await;
    assert!(status == 200 && body.contains(&subscription), "{body}");
    let version =
        [("TopicArn", TOPIC), ("AttributeName", "SignatureVersion"), ("AttributeValue", "2")];
    aws.sns("SetTopicAttributes", &version).await;
    let message = envelope_with(&receiver, "MessageId", &aws.publish("first").await).await;
    assert_eq!((text(&message, "Message"), text(&message, "SignatureVersion")), ("first", "2"));
    verify(&broker, &message).await;

    assert_eq!(visit(&broker, &message, "UnsubscribeURL").await.0, 200);
    let farewell = envelope_with(&receiver, "Type", "UnsubscribeConfirmation").await;
    aws.publish("unconfirmed").await;
    assert_eq!(visit(&broker, &farewell, "SubscribeURL").await.0, 200);
    envelope_with(&receiver, "MessageId", &aws.publish("second").await).await;
    assert!(receiver.received(4).await.iter().all(|request| !request.body.contains("unconfirmed")));

    aws.sns("DeleteTopic", &[("TopicArn", TOPIC)]).await;
    assert!(!broker.run("topic ls").await.to_string().contains("orders"));
}

#[tokio::test]
async fn a_url_that_fails_has_its_raw_messages_redriven_to_a_queue() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let receiver = Receiver::start(|request, _| {
        Reply::status(if request.headers.contains_key("x-amz-sns-rawdelivery") { 500 } else { 200 })
    })
    .await;
    let subscription = aws.subscribe("http", &receiver.url("/")).await;
    let confirmation = envelope_with(&receiver, "Type", "SubscriptionConfirmation").await;
    aws.sns("ConfirmSubscription", &[("TopicArn", TOPIC), ("Token", text(&confirmation, "Token"))])
        .await;
    aws.set(&subscription, "RawMessageDelivery", "true").await;
    let retry = json!({"numRetries": 1, "numNoDelayRetries": 1});
    let policy =
        json!({"healthyRetryPolicy": retry, "requestPolicy": {"headerContentType": "text/csv"}});
    aws.set(&subscription, "DeliveryPolicy", &policy.to_string()).await;
    aws.redrive_to_new_queue(&subscription, "failed").await;

    aws.publish("a,b").await;
    assert_eq!(aws.receive("failed").await, "a,b");
    let mut attempts = receiver.received(3).await;
    attempts
        .retain(|request| request.body == "a,b" && request.headers["content-type"] == "text/csv");
    assert_eq!(attempts.len(), 2);

    // Responses and comparisons follow a native change of the webhook.
    aws.sqs("CreateQueue", json!({"QueueName": "elsewhere"})).await;
    let subscriber = FanOutSubscriber {
        protocol: logmill_model::SubscriberProtocol::Http,
        is_raw: true,
        topic_arn: TOPIC.to_owned(),
        id: subscription.rsplit(':').next().unwrap().to_owned(),
    };
    let name = subscriber.webhook();
    let mut target = broker.describe(name.as_str()).await.settings.webhook().unwrap().clone();
    let moved = receiver.url("/moved");
    target.url.clone_from(&moved);
    let patch = DeploymentPatch { dlq: Some("elsewhere".parse().unwrap()), ..Default::default() };
    let request =
        DeployRequest { mode: Mode::Force, ..DeployRequest::webhook(name, target, patch) };
    broker.admin().await.call(logmill_wire::ops::ModuleDeploy(request.into())).await.unwrap();
    let parameters = [("SubscriptionArn", subscription.as_str())];
    let shown = aws.sns("GetSubscriptionAttributes", &parameters).await.body;
    assert!(shown.contains(&queue_arn("elsewhere")) && !shown.contains(":failed"), "{shown}");
    assert_eq!(aws.sns("ListSubscriptions", &[]).await.element("Endpoint"), moved);
    let repeated = aws.try_subscribe_with_redrive(&moved, "elsewhere").await;
    assert_eq!(repeated.element("SubscriptionArn"), subscription);
    aws.try_subscribe_with_redrive(&moved, "failed").await.rejected(400, "different attributes");

    // The next change restores the stored policy, whose topic nothing has kept.
    aws.sqs("DeleteQueue", json!({"QueueUrl": "failed"})).await;
    assert_ne!(broker.run("topic describe failed").await.code, Some(0));
    aws.set(&subscription, "RawMessageDelivery", "false").await;
    broker.run("topic describe failed").await.ok();
    aws.sns("Unsubscribe", &parameters).await;
    assert_ne!(broker.run("topic describe failed").await.code, Some(0));
}

#[tokio::test]
async fn a_missing_queue_gets_no_messages_and_its_dead_letter_queue_gets_them_instead() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let subscription = aws.subscribe("sqs", &queue_arn("late")).await;
    aws.publish("dropped").await;
    aws.sqs("CreateQueue", json!({"QueueName": "late"})).await;
    aws.publish("delivered").await;
    assert_eq!(parse(&aws.receive("late").await)["Message"], "delivered");

    aws.redrive_to_new_queue(&subscription, "failed").await;
    aws.publish("deleted with its queue").await;
    aws.sqs("DeleteQueue", json!({"QueueUrl": "late"})).await;
    aws.publish("redriven").await;
    assert_eq!(parse(&aws.receive("failed").await)["Message"], "redriven");

    aws.sqs("CreateQueue", json!({"QueueName": "late"})).await;
    let found = aws.sqs("ReceiveMessage", json!({"QueueUrl": "late"})).await;
    assert!(found["Messages"][0].is_null(), "{found}");
    aws.publish("again").await;
    assert_eq!(parse(&aws.receive("late").await)["Message"], "again");

    aws.sqs("DeleteQueue", json!({"QueueUrl": "late"})).await;
    broker.run("topic describe late").await.ok();
    let deployments = broker.admin().await.deployments().await.unwrap();
    let binding = deployments.iter().find(|found| found.settings.needs_queue()).unwrap();
    let delete = format!("binding delete {}", binding.name);
    broker.run(&delete).await.rejected(2, "and delete topic late and its 3 records; add --yes");
    aws.sns("Unsubscribe", &[("SubscriptionArn", subscription.as_str())]).await;
    assert_ne!(broker.run("topic describe late").await.code, Some(0));
    broker.run("topic describe failed").await.ok();
}

#[tokio::test]
async fn the_confirmation_names_the_topic_of_a_missing_queue_only_if_it_is_deleted() {
    let broker = Broker::start(PROGRAM).await;
    Aws::new(&broker).subscribe("sqs", &queue_arn("late")).await;
    broker.produce("late", &["m"; 23]).await;
    let deployments = broker.admin().await.deployments().await.unwrap();
    let binding = deployments.iter().find(|found| found.settings.needs_queue()).unwrap();
    let delete = format!("binding delete {}", binding.name);
    broker.run(&delete).await.rejected(2, "and delete topic late and its 23 records; add --yes");

    broker.run("queue create audit --on late --from earliest").await.ok();
    broker
        .run(&delete)
        .await
        .rejected(2, "to late with its subscription to SNS topic orders; add --yes");
    let abandoned = "delete queue audit, and abandon its 23 unprocessed records";
    broker.run("queue delete audit").await.rejected(2, abandoned);
    broker.run(&format!("{delete} --yes")).await.ok();
    assert!(broker.has_topic("late").await);
}

#[tokio::test]
async fn a_subscribed_queue_is_recreated_empty_and_with_its_own_retention() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    aws.subscribe_new_queue("early").await;
    aws.sqs("DeleteQueue", json!({"QueueUrl": "early"})).await;
    aws.subscribe("sqs", &queue_arn("late")).await;
    for seconds in ["1209600", "600"] {
        let attributes = json!({"MessageRetentionPeriod": seconds});
        for queue in ["early", "late"] {
            aws.sqs("CreateQueue", json!({"QueueName": queue, "Attributes": attributes})).await;
        }
        aws.publish(seconds).await;
        for queue in ["early", "late"] {
            assert_eq!(parse(&aws.receive(queue).await)["Message"], seconds);
            let change =
                json!({"QueueUrl": queue, "Attributes": {"MessageRetentionPeriod": "900"}});
            aws.sqs("SetQueueAttributes", change).await;
            aws.sqs("DeleteQueue", json!({"QueueUrl": queue})).await;
        }
    }
}

#[tokio::test]
async fn the_commit_that_deletes_a_subscribed_queue_deletes_its_messages() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    aws.subscribe_new_queue("q").await;
    // The second deletion has to renew the time of the first.
    for body in ["first", "second"] {
        aws.publish("deleted with its queue").await;
        broker.run("queue delete q --yes").await.ok();
        aws.sqs("CreateQueue", json!({"QueueName": "q"})).await;
        aws.publish(body).await;
        assert_eq!(parse(&aws.receive("q").await)["Message"], body);
    }
}

#[tokio::test]
async fn the_topic_of_a_missing_queue_ends_with_a_replaced_or_rejected_redrive_policy() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let policy = |queue: &str| json!({"deadLetterTargetArn": queue_arn(queue)}).to_string();
    for (protocol, endpoint) in [("sqs", queue_arn("q")), ("http", receiver.url("/"))] {
        let subscription = aws.subscribe(protocol, &endpoint).await;
        aws.set(&subscription, "RedrivePolicy", &policy("replaced")).await;
        aws.set(&subscription, "RedrivePolicy", &policy("removed")).await;
        let topics = broker.run("topic ls").await.ok().to_string();
        assert!(topics.contains("removed") && !topics.contains("replaced"), "{topics}");
        aws.set(&subscription, "RedrivePolicy", "").await;
        assert_ne!(broker.run("topic describe removed").await.code, Some(0));
    }
    let response = aws.try_subscribe_with_redrive("http://10.0.0.1/", "rejected").await;
    response.rejected(400, "AllowPrivateEndpoint");
    assert_ne!(broker.run("topic describe rejected").await.code, Some(0));
}

#[tokio::test]
async fn a_queue_can_be_created_and_deleted_while_its_topic_is_released() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let subscription = aws.subscribe("sqs", &queue_arn("q")).await;
    for round in 0..10 {
        let queue = format!("failed{round}");
        let policy = json!({"deadLetterTargetArn": queue_arn(&queue)}).to_string();
        for (operation, field) in [("CreateQueue", "QueueName"), ("DeleteQueue", "QueueUrl")] {
            aws.set(&subscription, "RedrivePolicy", &policy).await;
            let release = Box::pin(aws.set(&subscription, "RedrivePolicy", ""));
            tokio::join!(release, Box::pin(aws.sqs(operation, json!({field: queue}))));
        }
    }
    let topics = broker.run("topic ls").await.ok().to_string();
    assert!((0..10).all(|round| !topics.contains(&format!("failed{round}.dlq"))), "{topics}");
}

#[tokio::test]
async fn a_queue_can_be_subscribed_while_it_is_deleted() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let first = aws.subscribe_new_queue("first").await;
    for round in 0..10 {
        let queue = format!("q{round}");
        let arn = queue_arn(&queue);
        aws.sqs("CreateQueue", json!({"QueueName": queue})).await;
        let parameters = [("TopicArn", TOPIC), ("Protocol", "sqs"), ("Endpoint", arn.as_str())];
        let deletion = Box::pin(aws.sqs("DeleteQueue", json!({"QueueUrl": queue})));
        tokio::join!(deletion, Box::pin(aws.sns("Subscribe", &parameters)));

        let queue = format!("failed{round}");
        let policy = json!({"deadLetterTargetArn": queue_arn(&queue)}).to_string();
        aws.sqs("CreateQueue", json!({"QueueName": queue})).await;
        let deletion = Box::pin(aws.sqs("DeleteQueue", json!({"QueueUrl": queue})));
        tokio::join!(deletion, Box::pin(aws.set(&first, "RedrivePolicy", &policy)));
    }
}

#[tokio::test]
async fn a_url_can_be_subscribed_while_its_dead_letter_queue_is_deleted() {
    let flags = ["--create-topics", "false"].map(str::to_owned).to_vec();
    let broker = Broker::start_with(PROGRAM, Setup { flags, ..Setup::default() }).await;
    let aws = Aws::new(&broker);
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    aws.sns("CreateTopic", &[("Name", "orders")]).await;
    for round in 0..10 {
        let queue = format!("failed{round}");
        let url = receiver.url(&format!("/{round}"));
        broker.run(&format!("topic create {queue}.dlq")).await.ok();
        aws.sqs("CreateQueue", json!({"QueueName": queue})).await;
        let deletion = Box::pin(aws.sqs("DeleteQueue", json!({"QueueUrl": queue})));
        let subscription = Box::pin(aws.try_subscribe_with_redrive(&url, &queue));
        let (_, response) = tokio::join!(deletion, subscription);
        assert_eq!(response.status, 200, "{}", response.body);
    }
}

#[tokio::test]
async fn a_recreated_fifo_queue_has_none_of_the_old_deduplication_ids() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let endpoint = queue_arn("q.fifo");
    // The subscription of the first topic keeps that of the queue.
    for name in ["a.fifo", "b.fifo"] {
        let queue = json!({"QueueName": "q.fifo", "Attributes": {"FifoQueue": "true"}});
        aws.sqs("CreateQueue", queue).await;
        let fifo = [
            ("Name", name),
            ("Attributes.entry.1.key", "FifoTopic"),
            ("Attributes.entry.1.value", "true"),
        ];
        let topic = aws.sns("CreateTopic", &fifo).await.element("TopicArn").to_owned();
        let topic = ("TopicArn", topic.as_str());
        aws.sns("Subscribe", &[topic, ("Protocol", "sqs"), ("Endpoint", endpoint.as_str())]).await;
        let message =
            [topic, ("Message", name), ("MessageGroupId", "g"), ("MessageDeduplicationId", "1")];
        aws.sns("Publish", &message).await;
        assert_eq!(parse(&aws.receive("q.fifo").await)["Message"], name);
        aws.sqs("DeleteQueue", json!({"QueueUrl": "q.fifo"})).await;
    }
}

#[tokio::test]
async fn a_fifo_queue_deduplicates_published_and_sent_messages_in_its_own_scope() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    for (topic_scope, queue_scope, expected) in [
        ("Topic", "messageGroup", &["published a", "sent b", "sent c"][..]),
        ("MessageGroup", "messageGroup", &["published a", "published b", "sent c"][..]),
        ("MessageGroup", "queue", &["published a"][..]),
    ] {
        let name = format!("{topic_scope}-{queue_scope}.fifo");
        let attributes = json!({"FifoQueue": "true", "DeduplicationScope": queue_scope});
        aws.sqs("CreateQueue", json!({"QueueName": name, "Attributes": attributes})).await;
        let fifo = [
            ("Name", name.as_str()),
            ("Attributes.entry.1.key", "FifoTopic"),
            ("Attributes.entry.1.value", "true"),
            ("Attributes.entry.2.key", "FifoThroughputScope"),
            ("Attributes.entry.2.value", topic_scope),
        ];
        let topic = aws.sns("CreateTopic", &fifo).await.element("TopicArn").to_owned();
        let topic = ("TopicArn", topic.as_str());
        let endpoint = queue_arn(&name);
        aws.sns("Subscribe", &[topic, ("Protocol", "sqs"), ("Endpoint", endpoint.as_str())]).await;
        let id = ("MessageDeduplicationId", "id");
        for (group, body) in [("a", "published a"), ("b", "published b")] {
            aws.sns("Publish", &[topic, ("Message", body), ("MessageGroupId", group), id]).await;
        }
        for group in ["a", "b", "c"] {
            let send = json!({"QueueUrl": name, "MessageBody": format!("sent {group}"),
                "MessageGroupId": group, "MessageDeduplicationId": "id"});
            aws.sqs("SendMessage", send).await;
        }
        assert_eq!(broker.values(&name).await, expected, "{name}");
    }
}

#[tokio::test]
async fn a_change_of_the_deduplication_scope_drops_no_distinct_message() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let create = json!({"QueueName": "q.fifo", "Attributes": {"FifoQueue": "true"}});
    aws.sqs("CreateQueue", create).await;
    let fifo = [
        ("Name", "t.fifo"),
        ("Attributes.entry.1.key", "FifoTopic"),
        ("Attributes.entry.1.value", "true"),
    ];
    let topic = aws.sns("CreateTopic", &fifo).await.element("TopicArn").to_owned();
    let topic = ("TopicArn", topic.as_str());
    let endpoint = queue_arn("q.fifo");
    aws.sns("Subscribe", &[topic, ("Protocol", "sqs"), ("Endpoint", endpoint.as_str())]).await;
    let messages =
        [("queue", "g/x"), ("messageGroup", "x"), ("messageGroup", "y"), ("queue", "g/y")];
    for (scope, id) in messages {
        let change = json!({"QueueUrl": "q.fifo", "Attributes": {"DeduplicationScope": scope}});
        aws.sqs("SetQueueAttributes", change).await;
        let group = ("MessageGroupId", "g");
        aws.sns("Publish", &[topic, ("Message", id), group, ("MessageDeduplicationId", id)]).await;
        let duplicate = json!({"QueueUrl": "q.fifo", "MessageBody": "duplicate",
            "MessageGroupId": "g", "MessageDeduplicationId": id});
        aws.sqs("SendMessage", duplicate).await;
    }
    let ids = messages.map(|(_, id)| id);
    assert_eq!(broker.values("q.fifo").await, ids);
    for id in ids {
        let receive =
            json!({"QueueUrl": "q.fifo", "WaitTimeSeconds": 20, "AttributeNames": ["All"]});
        let message = aws.sqs("ReceiveMessage", receive).await["Messages"][0].take();
        assert_eq!(message["Attributes"]["MessageDeduplicationId"], id);
        let delete = json!({"QueueUrl": "q.fifo", "ReceiptHandle": message["ReceiptHandle"]});
        aws.sqs("DeleteMessage", delete).await;
    }
}

#[tokio::test]
async fn a_full_batch_reaches_many_queues() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let queues = Vec::from_iter((0..40).map(|number| format!("q{number}")));
    for queue in &queues {
        aws.subscribe_new_queue(queue).await;
    }
    let entries = Vec::from_iter((1..=10).flat_map(|number| {
        let name = |field: &str| format!("PublishBatchRequestEntries.member.{number}.{field}");
        [(name("Id"), number.to_string()), (name("Message"), "m".repeat(24_000))]
    }));
    let entries = entries.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let parameters = Vec::from_iter(entries.chain([("TopicArn", TOPIC)]));
    let response = aws.sns("PublishBatch", &parameters).await;
    assert_eq!(response.body.matches("<MessageId>").count(), 10, "{}", response.body);
    for queue in &queues {
        let request = json!({"QueueUrl": queue, "AttributeNames": ["ApproximateNumberOfMessages"]});
        let found = aws.sqs("GetQueueAttributes", request).await;
        assert_eq!(found["Attributes"]["ApproximateNumberOfMessages"], "10", "{queue}");
    }
    assert_eq!(text(&parse(&aws.receive("q39").await), "Message").len(), 24_000);
}

#[tokio::test]
async fn subscriptions_with_one_destination_deliver_a_copy_each() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let missing = aws.subscribe("sqs", &queue_arn("missing")).await;
    aws.redrive_to_new_queue(&missing, "both").await;
    let direct = aws.subscribe("sqs", &queue_arn("both")).await;
    aws.set(&direct, "RawMessageDelivery", "true").await;
    aws.publish("text").await;
    let mut bodies = [aws.receive("both").await, aws.receive("both").await];
    bodies.sort();
    assert_eq!(bodies[0], "text");
    assert_eq!(parse(&bodies[1])["Message"], "text");
}

#[tokio::test]
async fn a_filter_policy_that_is_over_budget_fails_the_publish_or_dead_letters_the_message() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    aws.subscribe_new_queue("plain").await;
    let costly = aws.subscribe_new_queue("costly").await;
    let rules: Vec<_> = (1..=150).map(|low: u32| json!({"numeric": [">", low]})).collect();
    aws.set(&costly, "FilterPolicyScope", "MessageBody").await;
    aws.set(&costly, "FilterPolicy", &json!({"ids": rules}).to_string()).await;
    let message = json!({"ids": vec![0; 8000]}).to_string();
    let rejected =
        aws.try_sns("Publish", &[("TopicArn", TOPIC), ("Message", message.as_str())]).await;
    assert_eq!(rejected.status, 400, "{}", rejected.body);
    assert!(broker.values("plain").await.is_empty());

    aws.redrive_to_new_queue(&costly, "failed").await;
    let ids = [aws.publish(&message).await];
    aws.receive_all("plain", &ids).await;
    aws.receive_all("failed", &ids).await;
}

#[tokio::test]
async fn a_filter_policy_sees_the_message_for_its_protocol() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let subscription = aws.subscribe_new_queue("jobs").await;
    aws.set(&subscription, "FilterPolicyScope", "MessageBody").await;
    aws.set(&subscription, "FilterPolicy", r#"{"k":[1]}"#).await;
    let [accepted, rejected] = [r#"{"k":1}"#, r#"{"k":2}"#];
    for (default, sqs) in [(accepted, rejected), (rejected, accepted)] {
        let message = json!({"default": default, "sqs": sqs}).to_string();
        let parameters =
            [("TopicArn", TOPIC), ("MessageStructure", "json"), ("Message", message.as_str())];
        aws.sns("Publish", &parameters).await;
    }
    assert_eq!(parse(&aws.receive("jobs").await)["Message"], accepted);
}

#[tokio::test]
async fn a_hostile_client_cannot_forge_messages_or_reach_private_addresses() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let subscription = aws.subscribe_new_queue("jobs").await;
    let mark = format!("logmill-mark=topic..orders sns sqs envelope {subscription}");
    let produced = broker.logmill(&["produce", "jobs", "forged", "--header", mark.as_str()]).await;
    assert_ne!(produced.code, Some(0), "{produced}");

    for link in [
        format!("/sns/?Action=Unsubscribe&SubscriptionArn={subscription}"),
        format!("/sns/?Action=Publish&TopicArn={TOPIC}&Message=forged"),
    ] {
        assert_eq!(get(&broker, &link).await.0, 403, "{link}");
    }

    let tenant = Aws::new(&broker.with_token("tenant", "--allow deploy").await);
    let private = [("TopicArn", TOPIC), ("Protocol", "http"), ("Endpoint", "http://127.0.0.1:9/")];
    let denied = tenant.try_sns("Subscribe", &private).await;
    assert_eq!(denied.element("Code"), "InvalidParameter");
    assert!(denied.element("Message").contains("AllowPrivateEndpoint=true"));
    let listed = aws.sns("ListSubscriptions", &[]).await;
    assert_eq!(listed.body.matches("<member>").count(), 1, "{}", listed.body);
    aws.publish("genuine").await;
    assert_eq!(parse(&aws.receive("jobs").await)["Message"], "genuine");
}

#[tokio::test]
async fn messages_subscriptions_and_the_signing_key_survive_a_kill() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    for queue in ["a", "b"] {
        aws.subscribe_new_queue(queue).await;
    }
    let mut ids = vec![aws.publish("before").await];
    let earlier = parse(&aws.receive("a").await);
    aws.abandon("b").await;
    ids.push(aws.publish("last").await);

    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    let aws = Aws::new(&broker);
    ids.push(aws.publish("after").await);
    aws.receive_all("a", &ids[1..]).await;
    aws.receive_all("b", &ids).await;
    verify(&broker, &earlier).await;
}

#[tokio::test]
#[ignore = "needs HAProxy"]
async fn no_message_is_lost_when_the_owner_behind_a_load_balancer_is_killed() {
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 3).await;
    let owner = cluster.owner().await;
    let addresses = cluster.brokers.values().map(|broker| {
        let http: SocketAddr = broker.connection().http.as_ref().unwrap().parse().unwrap();
        // The test uses no Kafka client.
        (http, http)
    });
    let balancer =
        LoadBalancer::start(Ipv4Addr::LOCALHOST, &addresses.collect::<Vec<_>>(), &[]).await;
    let app = cluster.brokers[&owner].with_token("app", "--allow admin").await;
    let aws = Aws { address: balancer.http.to_string(), ..Aws::new(&app) };
    aws.subscribe_new_queue("jobs").await;
    let mut ids = Vec::new();
    // Each broker gets some.
    for _ in 0..6 {
        ids.push(aws.publish("before").await);
    }
    aws.abandon("jobs").await;

    cluster.brokers.remove(&owner).unwrap().kill().await;
    let published = until("another broker publishes", async || {
        let response = aws.try_sns("Publish", &[("TopicArn", TOPIC), ("Message", "after")]).await;
        (response.status == 200).then(|| response.element("MessageId").to_owned())
    });
    ids.push(published.await);
    aws.receive_all("jobs", &ids).await;
}

#[tokio::test]
async fn a_queue_in_another_shard_gets_envelopes_through_any_broker() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    let broker = cluster.other(cluster.owner().await);
    broker.run("topic create far --partitions 1 --shard-offset 1").await.ok();
    broker.run("queue create far --on far").await.ok();
    let aws = Aws::new(broker);
    aws.sns("CreateTopic", &[("Name", "orders")]).await;
    let endpoint = queue_arn("far");
    let parameters = [("TopicArn", TOPIC), ("Protocol", "sqs"), ("Endpoint", endpoint.as_str())];
    until("shard 0 knows the queue", async || {
        (aws.try_sns("Subscribe", &parameters).await.status == 200).then_some(())
    })
    .await;
    aws.receive_all("far", &[aws.publish("far").await]).await;
}

#[tokio::test]
async fn the_delay_of_a_standard_queue_applies_to_its_subscription() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    aws.sqs("CreateQueue", json!({"QueueName": "slow", "Attributes": {"DelaySeconds": "900"}}))
        .await;
    aws.subscribe("sqs", &queue_arn("slow")).await;
    aws.publish("delayed").await;
    aws.sqs("SendMessage", json!({"QueueUrl": "slow", "MessageBody": "now", "DelaySeconds": 0}))
        .await;
    assert_eq!(aws.receive("slow").await, "now");
    let found =
        aws.sqs("GetQueueAttributes", json!({"QueueUrl": "slow", "AttributeNames": ["All"]})).await;
    assert_eq!(found["Attributes"]["ApproximateNumberOfMessagesDelayed"], "1");
}

#[tokio::test]
async fn a_duplicate_gets_the_id_and_sequence_number_of_its_original() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let fifo = [
        ("Name", "orders.fifo"),
        ("Attributes.entry.1.key", "FifoTopic"),
        ("Attributes.entry.1.value", "true"),
    ];
    let topic = aws.sns("CreateTopic", &fifo).await.element("TopicArn").to_owned();
    let mut results = Vec::new();
    for id in ["a", "b", "a"] {
        let message = [
            ("TopicArn", topic.as_str()),
            ("Message", "m"),
            ("MessageGroupId", "g"),
            ("MessageDeduplicationId", id),
        ];
        let response = aws.sns("Publish", &message).await;
        results.push(["MessageId", "SequenceNumber"].map(|name| response.element(name).to_owned()));
    }
    assert_eq!(results[0], results[2]);
    assert_ne!(results[0], results[1]);
}

#[tokio::test]
async fn a_private_address_needs_an_explicit_request_from_an_administrator() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    aws.sns("CreateTopic", &[("Name", "orders")]).await;
    let subscribe =
        |url: &'static str| vec![("TopicArn", TOPIC), ("Protocol", "http"), ("Endpoint", url)];
    let metadata = aws.try_sns("Subscribe", &subscribe("http://169.254.169.254/")).await;
    assert_eq!(metadata.element("Code"), "InvalidParameter");

    // Private, but not loopback.
    let mut parameters = subscribe("http://0.0.0.0:9/");
    assert_eq!(aws.try_sns("Subscribe", &parameters).await.status, 400);
    parameters.extend([
        ("Attributes.entry.1.key", "AllowPrivateEndpoint"),
        ("Attributes.entry.1.value", "true"),
    ]);
    let tenant = Aws::new(&broker.with_token("tenant", "--allow deploy").await);
    assert_eq!(tenant.try_sns("Subscribe", &parameters).await.status, 403);
    aws.sns("Subscribe", &parameters).await;
}

#[tokio::test]
async fn a_queue_of_any_shard_routes_to_a_topic() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    let broker = cluster.other(cluster.owner().await);
    Aws::new(broker).sns("CreateTopic", &[("Name", "orders")]).await;
    for (topic, shard) in [("near", 0), ("far", 1)] {
        broker
            .run(&format!("topic create {topic} --partitions 1 --shard-offset {shard}"))
            .await
            .ok();
    }
    broker.run("binding create back --on topic..orders --out routed").await.ok();
    broker.run("queue create far --on far --route-to topic..orders").await.ok();
    broker.produce("far", &["failed"]).await;
    let leased: Value = broker.json("queue receive far --wait 20s").await;
    broker
        .run(&format!("queue reject far {} why", leased["lease"]["id"].as_str().unwrap()))
        .await
        .ok();
    until("the record is routed", async || {
        (broker.values("routed").await == ["failed"]).then_some(())
    })
    .await;

    broker
        .run("queue create near --on near --route-to topic..orders --route-key k --ttl 5s")
        .await
        .ok();
    let settings = broker.describe("near").await.settings;
    let route = settings.dead_letter_route().unwrap();
    assert_eq!(
        (route.target_name(), route.key.as_deref(), settings.queue_ttl_ms()),
        ("topic..orders", Some("k"), Some(5000))
    );
    broker.run("queue create near --remove-route --ttl unlimited").await.ok();
    let settings = broker.describe("near").await.settings;
    assert_eq!((settings.dead_letter_route(), settings.queue_ttl_ms()), (None, None));
}

#[tokio::test]
async fn a_queue_subscribes_with_the_right_to_consume_and_denials_name_the_missing_right() {
    let broker = Broker::start(PROGRAM).await;
    Aws::new(&broker).subscribe_new_queue("foreign").await;
    let flags = "--grant consume:topic:topic..orders --grant deploy:topic:own";
    let subscriber = Aws::new(&broker.with_token("subscriber", flags).await);
    let (own, foreign) = (queue_arn("own"), queue_arn("foreign"));
    let subscribe = [("TopicArn", TOPIC), ("Protocol", "sqs"), ("Endpoint", own.as_str())];
    let arn = subscriber.sns("Subscribe", &subscribe).await.element("SubscriptionArn").to_owned();
    subscriber.sns("Unsubscribe", &[("SubscriptionArn", arn.as_str())]).await;

    let deploy = "lacks the deploy right";
    for (protocol, endpoint) in [("sqs", foreign.as_str()), ("https", "https://example.com/")] {
        let parameters = [("TopicArn", TOPIC), ("Protocol", protocol), ("Endpoint", endpoint)];
        subscriber.try_sns("Subscribe", &parameters).await.rejected(403, deploy);
    }
    let on_body = [
        ("Attributes.entry.1.key", "FilterPolicyScope"),
        ("Attributes.entry.1.value", "MessageBody"),
        ("Attributes.entry.2.key", "FilterPolicy"),
        ("Attributes.entry.2.value", r#"{"a":[1]}"#),
    ];
    let parameters = [&subscribe[..], &on_body[..]].concat();
    subscriber.try_sns("Subscribe", &parameters).await.rejected(403, deploy);

    let stranger = Aws::new(&broker.with_token("stranger", "--allow produce --topic other").await);
    let publish = [("TopicArn", TOPIC), ("Message", "m")];
    stranger.try_sns("Publish", &publish).await.rejected(403, "lacks the produce right");
}

#[tokio::test]
async fn a_tenant_cannot_redefine_the_binding_of_its_subscription() {
    let broker = Broker::start(PROGRAM).await;
    let tenant = broker.with_token("tenant", "--allow deploy").await;
    let aws = Aws::new(&tenant);
    let arn = aws.subscribe("sqs", &queue_arn("jobs")).await;
    aws.set(&arn, "RawMessageDelivery", "true").await;
    let id = arn.rsplit(':').next().unwrap();
    let name = ForeignName::Subscription(&["orders".as_bytes(), id.as_bytes()]).deployment("");
    for command in [
        format!("binding create {name} --on topic..orders --out jobs --yes"),
        format!("module rollback {name} --yes"),
    ] {
        let result = tenant.run(&command).await;
        assert!(result.stderr.contains("other than through the SNS API"), "{result}");
    }
}

#[tokio::test]
async fn a_publisher_can_neither_read_nor_write_nor_delete_an_http_subscription() {
    let broker = Broker::start(PROGRAM).await;
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let arn = Aws::new(&broker).subscribe("http", &receiver.url("/")).await;
    let topic = FanOutSubscriber::parse(&format!("sns http raw {arn}")).unwrap().webhook_topic();
    broker.run(&format!("topic describe {topic}")).await.ok();
    let publisher = broker.with_token("publisher", "--allow produce").await;
    let aws = Aws::new(&publisher);
    aws.publish("allowed").await;
    assert!(!aws.sns("ListSubscriptions", &[]).await.body.contains("<member>"));
    assert!(!publisher.run("topic ls").await.ok().to_string().contains(topic.as_str()));
    let forged = publisher.run(&format!("produce {topic} forged")).await;
    assert!(forged.stderr.contains("lacks the"), "{forged}");
    assert_eq!(aws.try_sns("Unsubscribe", &[("SubscriptionArn", arn.as_str())]).await.status, 403);

    // A native deletion names what it destroys, and needs the right on each part.
    let command = format!("webhook delete {topic}");
    let unconfirmed = broker.run(&command).await;
    let parts = "with its subscription to SNS topic orders and 1 binding";
    assert!(unconfirmed.stderr.contains(parts), "{unconfirmed}");
    // Its messages and its dead letters.
    assert_eq!(unconfirmed.stderr.matches(&format!("topic {topic}")).count(), 2, "{unconfirmed}");
    let partial = broker.with_token("partial", &format!("--allow deploy --topic {topic}*")).await;
    partial.run(&command).await.rejected(1, "a part of the SNS subscription");
    let denied = partial.run(&format!("{command} --yes")).await;
    assert!(denied.stderr.contains("a part of the SNS subscription"), "{denied}");
    broker.run(&format!("{command} --yes")).await.ok();
    assert!(!broker.has_topic(topic.as_str()).await);
}

#[tokio::test]
async fn a_change_of_a_topic_skips_no_subscription_that_the_token_cannot_list() {
    let broker = Broker::start(PROGRAM).await;
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let aws = Aws::new(&broker);
    aws.subscribe("http", &receiver.url("/")).await;

    let policy = json!({"http": {"defaultRequestPolicy": {"headerContentType": "text/csv"}}});
    let policy = policy.to_string();
    let change = [
        ("TopicArn", TOPIC),
        ("AttributeName", "DeliveryPolicy"),
        ("AttributeValue", policy.as_str()),
    ];
    let has_policy = async || {
        aws.sns("GetTopicAttributes", &[("TopicArn", TOPIC)]).await.body.contains("text/csv")
    };
    for (name, flags) in [
        ("owner", "--grant admin:topic:topic..orders"),
        ("reader", "--grant admin:topic:topic..orders --grant consume:topic:topic..orders*"),
    ] {
        let restricted = Aws::new(&broker.with_token(name, flags).await);
        restricted.try_sns("SetTopicAttributes", &change).await.rejected(403, "the deploy right");
        assert!(!has_policy().await, "{name}");
    }
    let tenant =
        Aws::new(&broker.with_token("tenant", "--allow admin --topic topic..orders*").await);
    tenant.sns("SetTopicAttributes", &change).await;
    assert!(has_policy().await);

    let deployer =
        Aws::new(&broker.with_token("deployer", "--grant deploy:topic:topic..orders").await);
    assert!(!deployer.sns("ListSubscriptions", &[]).await.body.contains("<member>"));
    deployer.sns("DeleteTopic", &[("TopicArn", TOPIC)]).await;
    for command in ["topic ls", "webhook ls"] {
        let listed = broker.run(command).await.ok();
        assert!(!listed.stdout.contains("orders"), "{listed}");
    }
}

#[tokio::test]
async fn monitoring_reveals_no_setting_secret_or_record() {
    let broker = Broker::start(PROGRAM).await;
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let url = receiver.url("/?key=PRIVATE").replace("://", "://user:PRIVATE@");
    let arn = Aws::new(&broker).subscribe("http", &url).await;
    let id = arn.rsplit(':').next().unwrap();
    let confirmation = envelope_with(&receiver, "Type", "SubscriptionConfirmation").await;
    let secret = &text(&confirmation, "Token")[32..];
    broker.create_topic("in", 1).await;
    broker.run("binding create marked --on in --out out --set-header auth=PRIVATE").await.ok();
    broker.run("binding create failing --on in --out out --where value.m[value.card]>1").await.ok();
    broker.logmill(&["produce", "in", r#"{"m":{},"card":"PRIVATE"}"#]).await.ok();
    let whole = broker.run("status -o json").await.ok().stdout;
    assert!(["PRIVATE", "last_error", secret, id].iter().all(|part| whole.contains(part)));

    for (name, flags) in [("monitor", "--allow monitor"), ("reader", "--allow consume")] {
        let token = broker.with_token(name, flags).await;
        let Aws { address, bearer } = Aws::new(&token);
        let mut responses = Vec::new();
        for command in ["status", "topic ls", "queue ls", "binding ls", "webhook ls"] {
            responses.push(token.run(&format!("{command} -o json")).await.ok().stdout);
        }
        assert!(responses[0].contains("last_error"), "{}", responses[0]);
        for request in ["GET /metrics", "GET /"] {
            let headers = [("authorization", bearer.as_str())];
            responses.push(http_at(&address, request, &headers, b"").await.body);
        }
        for response in responses {
            for hidden in ["PRIVATE", secret, id] {
                assert!(!response.contains(hidden), "{name} sees {hidden}: {response}");
            }
        }
    }
}

#[tokio::test]
async fn a_url_gets_its_credentials_and_no_message_waits_for_its_group() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let receiver = Receiver::start(|request, _| {
        Reply::status(if request.body.contains("a poison") { 500 } else { 200 })
    })
    .await;
    let url = receiver.url("/").replace("//", "//u:pw@");
    let arn = aws.subscribe("http", &url).await;
    let unescaped = [("TopicArn", TOPIC), ("Protocol", "http"), ("Endpoint", "http://u:p/w@host/")];
    aws.try_sns("Subscribe", &unescaped).await.rejected(400, "percent-encode");
    let confirmation = envelope_with(&receiver, "Type", "SubscriptionConfirmation").await;
    assert_eq!(receiver.received(1).await[0].headers["authorization"], "Basic dTpwdw==");
    assert!(aws.sns("ListSubscriptions", &[]).await.body.contains("//u:****@"));
    assert_eq!(visit(&broker, &confirmation, "SubscribeURL").await.0, 200);

    let retry = json!({"numRetries": 1, "minDelayTarget": 3600, "maxDelayTarget": 3600});
    aws.set(&arn, "DeliveryPolicy", &json!({"healthyRetryPolicy": retry}).to_string()).await;
    for message in ["a poison", "fine"] {
        let parameters = [("TopicArn", TOPIC), ("Message", message), ("MessageGroupId", "g")];
        aws.sns("Publish", &parameters).await;
    }
    envelope_with(&receiver, "Message", "fine").await;
    let requests = receiver.received(2).await;
    assert!(requests.iter().all(|request| request.headers["authorization"] == "Basic dTpwdw=="));

    let settings = broker.run("status -o json").await.ok().stdout;
    assert!(settings.contains("u:****@"), "{settings}");
    assert!(!settings.contains("u:pw@") && !settings.contains("dTpwdw=="), "{settings}");
    assert_eq!(aws.subscribe("http", &url).await, arn);
    assert_ne!(aws.subscribe("http", &url.replace(":pw@", ":other@")).await, arn);
}

#[tokio::test]
async fn a_url_with_a_password_is_repaired_after_the_secrets_key_is_lost() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let url =
        |password: &str, path: &str| receiver.url(path).replace("//", &format!("//u:{password}@"));
    let single = aws.subscribe("http", &url("pw", "/single")).await;
    let shared = aws.subscribe("http", &url("one", "/shared")).await;
    let second = aws.subscribe("http", &url("two", "/shared")).await;
    for request in receiver.received(3).await {
        assert_eq!(visit(&broker, &parse(&request.body), "SubscribeURL").await.0, 200);
    }
    let data = broker.kill().await;
    std::fs::remove_file(data.path().join("server/secrets.key")).unwrap();
    let broker = Broker::start_on(PROGRAM, &data).await;
    let aws = Aws::new(&broker);
    aws.publish("a waiting message").await;

    let change = [
        ("SubscriptionArn", single.as_str()),
        ("AttributeName", "RawMessageDelivery"),
        ("AttributeValue", "true"),
    ];
    aws.try_sns("SetSubscriptionAttributes", &change).await.rejected(400, "repeat Subscribe");
    assert_eq!(aws.subscribe("http", &url("pw", "/single")).await, single);
    await_authorized(&receiver, "Basic dTpwdw==", "a waiting message").await;
    aws.sns("SetSubscriptionAttributes", &change).await;

    let endpoint = url("new", "/shared");
    let ambiguous = [("TopicArn", TOPIC), ("Protocol", "http"), ("Endpoint", endpoint.as_str())];
    aws.try_sns("Subscribe", &ambiguous).await.rejected(400, "several subscriptions");
    let webhook = webhook_name(&shared);
    let rotate =
        ["webhook", "rotate", webhook.as_str(), "--header", "authorization=Basic dTpuZXc="];
    broker.logmill(&rotate).await.ok();
    aws.set(&shared, "RawMessageDelivery", "true").await;
    aws.publish("a later message").await;
    await_authorized(&receiver, "Basic dTpuZXc=", "a later message").await;
    assert_eq!(aws.subscribe("http", &endpoint).await, shared);
    assert_eq!(aws.subscribe("http", &url("two", "/shared")).await, second);
    let other = url("other", "/shared");
    let overwrite = [("TopicArn", TOPIC), ("Protocol", "http"), ("Endpoint", other.as_str())];
    aws.try_sns("Subscribe", &overwrite).await.rejected(400, "use that password");
    aws.publish("the last message").await;
    await_authorized(&receiver, "Basic dTpuZXc=", "the last message").await;
    assert_eq!(aws.sns("ListSubscriptions", &[]).await.body.matches("<member>").count(), 3);
}

#[tokio::test]
async fn a_failed_confirmation_does_not_block_a_redrive_policy() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let receiver = Receiver::start(|_, _| Reply::status(400)).await;
    for (count, queue) in [(1, "pending"), (2, "confirmed")] {
        let subscription = aws.subscribe("http", &receiver.url(&format!("/{queue}"))).await;
        let request = receiver.received(count).await.remove(count - 1);
        let webhook = webhook_name(&subscription);
        broker.described(&webhook, |found| found.open_dead_letters == 1).await;
        if queue == "confirmed" {
            assert_eq!(visit(&broker, &parse(&request.body), "SubscribeURL").await.0, 200);
        }
        aws.redrive_to_new_queue(&subscription, queue).await;
    }
}

#[tokio::test]
async fn a_redrive_policy_hides_no_open_dead_letters_of_a_url() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let receiver = Receiver::start(|request, _| {
        Reply::status(if request.body.contains("a poison") { 400 } else { 200 })
    })
    .await;
    let subscription = aws.subscribe("http", &receiver.url("/")).await;
    let confirmation = envelope_with(&receiver, "Type", "SubscriptionConfirmation").await;
    assert_eq!(visit(&broker, &confirmation, "SubscribeURL").await.0, 200);
    let webhook = webhook_name(&subscription);
    aws.publish("a poison").await;
    broker.described(&webhook, |found| found.open_dead_letters == 1).await;

    aws.sqs("CreateQueue", json!({"QueueName": "first"})).await;
    let policy = json!({"deadLetterTargetArn": queue_arn("first")}).to_string();
    let change = [
        ("SubscriptionArn", subscription.as_str()),
        ("AttributeName", "RedrivePolicy"),
        ("AttributeValue", policy.as_str()),
    ];
    let response = aws.try_sns("SetSubscriptionAttributes", &change).await;
    response.rejected(400, &format!("logmill dlq redrive {webhook}"));
    aws.set(&subscription, "DeliveryPolicy", r#"{"healthyRetryPolicy": {"numRetries": 1}}"#).await;

    broker.run(&format!("dlq purge {webhook} --yes")).await.ok();
    aws.sns("SetSubscriptionAttributes", &change).await;
    aws.publish("a poison").await;
    broker.described(&webhook, |found| found.open_dead_letters == 1).await;
    aws.redrive_to_new_queue(&subscription, "second").await;
    assert!(aws.receive("first").await.contains("a poison"));
}

#[tokio::test]
async fn a_queue_gets_only_the_messages_that_its_policy_allows() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let subscription = aws.subscribe_new_queue("q").await;
    aws.redrive_to_new_queue(&subscription, "denied").await;
    let allow = |name: &str| {
        let statement = json!({
            "Effect": "Allow",
            "Principal": {"Service": "sns.amazonaws.com"},
            "Action": "sqs:SendMessage",
            "Resource": queue_arn("q"),
            "Condition": {"ArnLike": {"aws:SourceArn": TOPIC.replace("orders", name)}},
        });
        json!({"Statement": [statement]}).to_string()
    };
    for (policy, queue) in [
        (allow("other"), "denied"),
        (allow("ord*"), "q"),
        (allow("order"), "denied"),
        (String::new(), "q"),
    ] {
        let change = json!({"QueueUrl": "q", "Attributes": {"Policy": policy}});
        aws.sqs("SetQueueAttributes", change).await;
        let id = aws.publish("m").await;
        assert_eq!(text(&parse(&aws.receive(queue).await), "MessageId"), id, "{policy}");
    }
}

#[tokio::test]
async fn the_dead_letter_queue_of_a_url_must_allow_the_topic() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let receiver = Receiver::start(|_, _| Reply::status(400)).await;
    let statement = json!({
        "Effect": "Allow",
        "Principal": {"Service": "sns.amazonaws.com"},
        "Action": "sqs:SendMessage",
        "Condition": {"ArnLike": {"aws:SourceArn": TOPIC.replace("orders", "other")}},
    });
    let policy = json!({"Statement": [statement]}).to_string();
    aws.sqs("CreateQueue", json!({"QueueName": "failed", "Attributes": {"Policy": policy}})).await;
    aws.sns("CreateTopic", &[("Name", "orders")]).await;
    let response = aws.try_subscribe_with_redrive(&receiver.url("/"), "failed").await;
    assert_eq!(response.status, 200, "{}", response.body);
    let confirmation = envelope_with(&receiver, "Type", "SubscriptionConfirmation").await;
    let (status, confirmed) = visit(&broker, &confirmation, "SubscribeURL").await;
    assert_eq!(status, 200, "{confirmed}");
    let listed = aws.sns("ListSubscriptionsByTopic", &[("TopicArn", TOPIC)]).await;
    let webhook = webhook_name(listed.element("SubscriptionArn"));
    aws.publish("m").await;
    // The confirmation request has failed too.
    let found = broker.described(&webhook, |found| found.counts.dropped == 2).await;
    assert_eq!(found.counts.dead_lettered, 0);
    let log = broker.run(&format!("module logs {webhook}")).await.ok().stdout;
    for reason in ["does not allow the topic", "attempt at offset 1 of"] {
        assert!(log.contains(reason), "{log}");
    }
}

#[tokio::test]
async fn a_message_that_is_too_large_for_its_queue_is_dead_lettered() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let subscription = aws.subscribe_new_queue("q").await;
    aws.redrive_to_new_queue(&subscription, "large").await;
    let change = json!({"QueueUrl": "q", "Attributes": {"MaximumMessageSize": "1024"}});
    aws.sqs("SetQueueAttributes", change).await;
    // The attribute has 8 bytes.
    for (bytes, queue) in [(1016, "q"), (1017, "large")] {
        let message = "x".repeat(bytes);
        let parameters = [
            ("TopicArn", TOPIC),
            ("Message", message.as_str()),
            ("MessageAttributes.entry.1.Name", "a"),
            ("MessageAttributes.entry.1.Value.DataType", "String"),
            ("MessageAttributes.entry.1.Value.StringValue", "b"),
        ];
        aws.sns("Publish", &parameters).await;
        assert_eq!(text(&parse(&aws.receive(queue).await), "Message"), message);
    }
    assert_eq!(broker.values("q").await.len(), 1);
    assert_eq!(metric(&broker, r#"logmill_skipped_copies_total{reason="message-size"}"#).await, 1);
}

#[tokio::test]
async fn a_deployed_policy_is_enforced_and_undelivered_messages_are_reported() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    aws.subscribe_new_queue("q").await;
    let with_policy = |effect: &str| {
        let statement = json!({
            "Effect": effect,
            "Principal": {"Service": "sns.amazonaws.com"},
            "Action": "sqs:SendMessage",
            "Condition": {"ArnEquals": {"aws:SourceArn": TOPIC.replace("orders", "refunds")}},
        });
        let policy = json!({"Statement": [statement]}).to_string();
        let mut request =
            DeployRequest::queue("q".parse().unwrap(), None, DeploymentPatch::default());
        request.patch.policy = Some(Update::Set(policy));
        request
    };
    let admin = broker.admin().await;
    let error = admin.deploy(with_policy("Deny")).await.unwrap_err();
    assert!(error.to_string().contains("invalid policy"), "{error}");
    admin.deploy(with_policy("Allow")).await.unwrap();

    let series = |reason: &str| format!(r#"logmill_skipped_copies_total{{reason="{reason}"}}"#);
    aws.publish("denied").await;
    assert!(broker.values("q").await.is_empty());
    assert_eq!(metric(&broker, &series("queue-policy")).await, 1);
    let bindings = broker.run("binding ls").await.ok();
    assert!(bindings.stdout.contains("the Policy of its queue"), "{bindings}");

    aws.sqs("DeleteQueue", json!({"QueueUrl": "q"})).await;
    aws.publish("dropped").await;
    assert_eq!(metric(&broker, &series("missing-queue")).await, 1);
}

#[tokio::test]
async fn every_account_is_an_alias_of_the_brokers_account() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let subscription = aws.subscribe_new_queue("q").await;
    let alias = |arn: &str| arn.replace("000000000000", "123456789012");
    let topic = alias(TOPIC);
    let queue = alias(&queue_arn("q"));
    let statement = json!({
        "Effect": "Allow",
        "Principal": {"Service": "sns.amazonaws.com"},
        "Action": "sqs:SendMessage",
        "Resource": queue,
        "Condition": {
            "ArnEquals": {"aws:SourceArn": topic},
            "StringEquals": {"aws:SourceAccount": "123456789012"},
        },
    });
    let policy = json!({"Statement": [statement]}).to_string();
    aws.sqs("SetQueueAttributes", json!({"QueueUrl": "q", "Attributes": {"Policy": policy}})).await;

    let subscribe =
        [("TopicArn", topic.as_str()), ("Protocol", "sqs"), ("Endpoint", queue.as_str())];
    let response = aws.try_sns("Subscribe", &subscribe).await;
    assert!(response.body.contains(subscription.as_str()), "{}", response.body);
    let response = aws.try_sns("Publish", &[("TopicArn", topic.as_str()), ("Message", "m")]).await;
    assert_eq!(response.status, 200, "{}", response.body);
    assert_eq!(text(&parse(&aws.receive("q").await), "Message"), "m");
}

#[tokio::test]
async fn an_unsubscribe_link_respects_authentication_and_invalidates_the_old_token() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    aws.subscribe("http", &receiver.url("/")).await;
    let confirmation = envelope_with(&receiver, "Type", "SubscriptionConfirmation").await;
    assert_eq!(visit(&broker, &confirmation, "SubscribeURL").await.0, 200);
    let message = envelope_with(&receiver, "MessageId", &aws.publish("first").await).await;
    assert_eq!(visit(&broker, &message, "UnsubscribeURL").await.0, 200);
    assert_eq!(visit(&broker, &confirmation, "SubscribeURL").await.0, 400);

    let farewell = envelope_with(&receiver, "Type", "UnsubscribeConfirmation").await;
    let token = text(&farewell, "Token");
    let restore = [("TopicArn", TOPIC), ("Token", token), ("AuthenticateOnUnsubscribe", "true")];
    aws.sns("ConfirmSubscription", &restore).await;
    assert_eq!(visit(&broker, &message, "UnsubscribeURL").await.0, 403);
    envelope_with(&receiver, "MessageId", &aws.publish("second").await).await;
}

#[tokio::test]
async fn the_signature_covers_the_subject() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    aws.subscribe_new_queue("q").await;
    aws.sns("Publish", &[("TopicArn", TOPIC), ("Message", "m"), ("Subject", "s")]).await;
    let envelope = parse(&aws.receive("q").await);
    assert_eq!(envelope["Subject"], "s");
    verify(&broker, &envelope).await;
}

#[tokio::test]
async fn a_subscription_follows_the_policy_and_the_deletion_of_a_queue_in_another_shard() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    let broker = cluster.other(cluster.owner().await);
    for (queue, shard) in [("denied", 0), ("far", 1)] {
        broker
            .run(&format!("topic create {queue} --partitions 1 --shard-offset {shard}"))
            .await
            .ok();
        broker.run(&format!("queue create {queue} --on {queue}")).await.ok();
    }
    let aws = Aws::new(broker);
    aws.sns("CreateTopic", &[("Name", "orders")]).await;
    let endpoint = queue_arn("far");
    let parameters = [("TopicArn", TOPIC), ("Protocol", "sqs"), ("Endpoint", endpoint.as_str())];
    let subscribed = until("shard 0 knows the queue", async || {
        let response = aws.try_sns("Subscribe", &parameters).await;
        (response.status == 200).then_some(response)
    })
    .await;
    let subscription = subscribed.element("SubscriptionArn");
    aws.set(subscription, "RawMessageDelivery", "true").await;
    let redrive = json!({"deadLetterTargetArn": queue_arn("denied")}).to_string();
    aws.set(subscription, "RedrivePolicy", &redrive).await;
    let bodies = async |queue: &str| -> Vec<String> {
        let request = json!({"QueueUrl": queue, "WaitTimeSeconds": 1, "MaxNumberOfMessages": 10});
        let response = aws.sqs("ReceiveMessage", request).await;
        let messages = response["Messages"].as_array().into_iter().flatten();
        messages.map(|message| text(message, "Body").to_owned()).collect()
    };

    let statement = json!({
        "Effect": "Allow",
        "Principal": {"Service": "sns.amazonaws.com"},
        "Action": "sqs:SendMessage",
        "Resource": endpoint,
        "Condition": {"ArnLike": {"aws:SourceArn": TOPIC.replace("orders", "other")}},
    });
    let policy = json!({"Statement": [statement]}).to_string();
    let change = json!({"QueueUrl": "far", "Attributes": {"Policy": policy}});
    until("the queue has the policy", async || {
        (aws.try_sqs("SetQueueAttributes", change.clone()).await.status == 200).then_some(())
    })
    .await;
    until("shard 0 enforces the policy", async || {
        aws.publish("probe").await;
        (!bodies("denied").await.is_empty()).then_some(())
    })
    .await;
    aws.publish("forbidden").await;

    aws.sqs("SetQueueAttributes", json!({"QueueUrl": "far", "Attributes": {"Policy": ""}})).await;
    until("shard 0 has dropped the policy", async || {
        aws.publish("allowed").await;
        let received = bodies("far").await;
        assert!(received.iter().all(|body| body != "forbidden"), "{received:?}");
        received.iter().any(|body| body == "allowed").then_some(())
    })
    .await;

    aws.sqs("DeleteQueue", json!({"QueueUrl": "far"})).await;
    until("shard 0 knows of the deletion", async || {
        aws.publish("orphaned").await;
        bodies("denied").await.iter().any(|body| body == "orphaned").then_some(())
    })
    .await;
    broker.run("queue create far --on far").await.ok();
    aws.publish("first").await;
    until("the new queue has its first message", async || {
        broker.values("far").await.iter().any(|body| body == "first").then_some(())
    })
    .await;

    aws.sqs("DeleteQueue", json!({"QueueUrl": "far"})).await;
    let create = json!({"QueueName": "far", "Attributes": {"Policy": policy}});
    until("the queue is created with the policy", async || {
        (aws.try_sqs("CreateQueue", create.clone()).await.status == 200).then_some(())
    })
    .await;
    aws.publish("early").await;
    until("the policy has denied the first message", async || {
        bodies("denied").await.iter().any(|body| body == "early").then_some(())
    })
    .await;
}

#[tokio::test]
async fn an_export_reproduces_the_subscriptions_of_queues() {
    let broker = Broker::start(PROGRAM).await;
    let aws = Aws::new(&broker);
    let arn = aws.subscribe_new_queue("q").await;
    aws.redrive_to_new_queue(&arn, "large").await;
    aws.set(&arn, "RawMessageDelivery", "true").await;
    let change = json!({"QueueUrl": "q", "Attributes": {"MaximumMessageSize": "1024"}});
    aws.sqs("SetQueueAttributes", change).await;
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let secret = aws.subscribe("http", &receiver.url("/")).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let exported = broker.logmill(&["export", "--dir", path]).await.ok();
    assert!(exported.stderr.contains("not exported: the HTTP subscriptions"), "{exported}");
    let text = std::fs::read_to_string(dir.path().join("logmill.toml")).unwrap();
    assert!(
        text.contains("raw = true") && text.contains("max_message_size") && !text.contains(&secret),
        "{text}"
    );
    let plan = broker.logmill(&["plan", path]).await.ok();
    assert!(plan.stdout.contains("No changes"), "{plan}");

    let fresh = Broker::start(PROGRAM).await;
    let copy = Aws::new(&fresh);
    let earlier = copy.subscribe_new_queue("q").await;
    fresh.logmill(&["apply", path, "--yes"]).await.rejected(1, "already subscribed");
    copy.sns("Unsubscribe", &[("SubscriptionArn", earlier.as_str())]).await;
    copy.sqs("DeleteQueue", json!({"QueueUrl": "q"})).await;
    fresh.logmill(&["apply", path]).await.ok();
    let attributes = async |aws: &Aws| {
        aws.sns("GetSubscriptionAttributes", &[("SubscriptionArn", arn.as_str())])
            .await
            .element("Attributes")
            .to_owned()
    };
    assert_eq!(attributes(&copy).await, attributes(&aws).await);
    for (bytes, queue) in [(1, "q"), (1025, "large")] {
        copy.publish(&"x".repeat(bytes)).await;
        assert_eq!(copy.receive(queue).await, "x".repeat(bytes));
    }
}

#[tokio::test]
async fn conflicting_requests_have_the_effect_of_a_serial_order() {
    let broker = Broker::start(PROGRAM).await;
    let aws = &Aws::new(&broker);
    let accepted = |responses: Vec<HttpResponse>, rejection: &str| {
        for response in &responses {
            assert!(
                response.status == 200 || response.body.contains(rejection),
                "{}",
                response.body
            );
        }
        responses.iter().filter(|response| response.status == 200).count()
    };

    let create = |seconds: u32| {
        let attributes = json!({"MessageRetentionPeriod": seconds.to_string()});
        aws.try_sqs("CreateQueue", json!({"QueueName": "q", "Attributes": attributes}))
    };
    assert_eq!(accepted(join_all((60..66).map(create)).await, "QueueNameExists"), 1);
    let tag = |client| {
        let tags = Value::from_iter((0..20).map(|number| (format!("{client}-{number}"), "")));
        aws.try_sqs("TagQueue", json!({"QueueUrl": "q", "Tags": tags}))
    };
    assert_eq!(accepted(join_all((0..6).map(tag)).await, "at most 50 tags"), 2);

    for (protocol, endpoint) in [("sqs", queue_arn("q").as_str()), ("http", "http://127.0.0.1:1/")]
    {
        let arns = join_all((0..6).map(|_| aws.subscribe(protocol, endpoint))).await;
        assert!(arns.iter().all(|arn| *arn == arns[0]), "{arns:?}");
        let changes = [("RawMessageDelivery", "true"), ("FilterPolicy", r#"{"color":["red"]}"#)];
        join_all(changes.map(|(name, value)| aws.set(&arns[0], name, value))).await;
        let found =
            aws.sns("GetSubscriptionAttributes", &[("SubscriptionArn", &arns[0])]).await.body;
        assert!(
            found.contains("RawMessageDelivery</key><value>true") && found.contains("color"),
            "{found}"
        );
    }

    let labels = ["grant-a", "grant-b", "grant-c", "grant-d"];
    let grant = |label| async move {
        let parameters = [
            ("TopicArn", TOPIC),
            ("Label", label),
            ("AWSAccountId.member.1", "000000000000"),
            ("ActionName.member.1", "Publish"),
        ];
        aws.sns("AddPermission", &parameters).await
    };
    join_all(labels.map(grant)).await;
    let found = aws.sns("GetTopicAttributes", &[("TopicArn", TOPIC)]).await.body;
    assert!(labels.iter().all(|label| found.contains(label)), "{found}");
}
