//! Google Pub/Sub. The expected behavior is that of its documentation.

use bytes::Bytes;
use logmill_tests::pubsub::api::{self, ReceivedMessage, Subscription};
use logmill_tests::pubsub::{Call, Client, Code, frame, message, subscription, topic};
use logmill_tests::{Broker, Connector, LockstepRelay, Setup};
use tonic_types::StatusExt as _;

use crate::PROGRAM;

/// A broker with the topic `top`.
async fn start() -> (Broker, Client) {
    let broker = Broker::start_with(PROGRAM, Setup::default().with_pubsub_and_redis()).await;
    let client = Client::open(&broker).await;
    client.create_topic("top").await;
    (broker, client)
}

fn data(received: &[ReceivedMessage]) -> Vec<Bytes> {
    received.iter().map(|received| received.message.clone().unwrap().data).collect()
}

async fn publish(client: &Client, data: &[&'static str]) {
    client.publish("top", data.iter().map(|data| message(*data, &[])).collect()).await.unwrap();
}

async fn stream(client: &Client, max_outstanding_messages: i64) -> Call {
    let first = api::StreamingPullRequest {
        subscription: subscription("sub"),
        stream_ack_deadline_seconds: 600,
        max_outstanding_messages,
        protocol_version: 1,
        ..Default::default()
    };
    client.start("Subscriber/StreamingPull", frame(&first)).await.unwrap()
}

async fn next(call: &mut Call) -> Vec<ReceivedMessage> {
    call.next::<api::StreamingPullResponse>().await.unwrap().received_messages
}

/// Leaves one message acknowledged, one leased and one undelivered. Returns the leased one.
pub(crate) async fn fill(broker: &Connector) -> Vec<ReceivedMessage> {
    let client = Client::open(broker).await;
    client.create_topic("kept").await;
    let settings = Subscription { ack_deadline_seconds: 600, ..Default::default() };
    client.subscribe("kept", "kept", settings).await;
    client.publish("kept", ["a", "b", "c"].map(|data| message(data, &[])).into()).await.unwrap();
    let mut received = client.pull("kept", 2).await;
    let leased = received.split_off(1);
    client.settle("kept", &received, None).await.unwrap();
    leased
}

pub(crate) async fn assert_filled(broker: &Connector, leased: Vec<ReceivedMessage>) {
    let client = Client::open(broker).await;
    assert_eq!(data(&client.pull("kept", 1).await), ["c"]);
    client.settle("kept", &leased, Some(0)).await.unwrap();
    assert_eq!(client.pull("kept", 1).await[0].message, leased[0].message);
}

#[tokio::test]
async fn messages_leases_and_acknowledgments_survive_a_kill() {
    let (broker, _) = start().await;
    let leased = fill(&broker).await;
    let setup = Setup::on(&broker.kill().await).with_pubsub_and_redis();
    assert_filled(&*Broker::start_with(PROGRAM, setup).await, leased).await;
}

#[tokio::test]
async fn filters_select_by_attributes_and_a_missing_one_is_unequal() {
    let (_broker, client) = start().await;
    let cases: [(&str, &[&str]); 5] = [
        ("attributes:ttl", &["ttl"]),
        (r#"attributes.k = "ab""#, &["ab"]),
        (r#"attributes.k != "ab""#, &["none", "b", "ttl"]),
        (r#"hasPrefix(attributes.k, "a") OR attributes.ttl = "1""#, &["ab", "ttl"]),
        (r#"NOT attributes:ttl AND -(attributes.k = "b")"#, &["none", "ab"]),
    ];
    for (index, (filter, _)) in cases.iter().enumerate() {
        let filter = format!("({filter}) OR attributes:last");
        client
            .subscribe(&format!("sub{index}"), "top", Subscription { filter, ..Default::default() })
            .await;
    }
    let messages = vec![
        message("none", &[]),
        message("ab", &[("k", "ab")]),
        message("b", &[("k", "b")]),
        // To Logmill's own clients, this header would let the record expire.
        message("ttl", &[("ttl", "1")]),
        message("last", &[("last", "")]),
    ];
    client.publish("top", messages).await.unwrap();
    for (index, (filter, expected)) in cases.into_iter().enumerate() {
        let received = client.pull(&format!("sub{index}"), expected.len() + 1).await;
        assert_eq!(data(&received), [expected, &["last"]].concat(), "{filter}");
    }
}

#[tokio::test]
async fn a_message_is_forwarded_after_its_last_attempt_with_its_source() {
    let (broker, client) = start().await;
    client.create_topic("dead").await;
    client.subscribe("dead", "dead", Subscription::default()).await;
    let policy =
        api::DeadLetterPolicy { dead_letter_topic: topic("dead"), max_delivery_attempts: 0 };
    client
        .subscribe(
            "sub",
            "top",
            Subscription { dead_letter_policy: Some(policy), ..Default::default() },
        )
        .await;
    client.publish("top", vec![message("m", &[("k", "v")])]).await.unwrap();
    for attempt in 1..=5 {
        let received = client.pull("sub", 1).await;
        assert_eq!(received[0].delivery_attempt, attempt);
        client.settle("sub", &received, Some(0)).await.unwrap();
    }
    let dead = client.pull("dead", 1).await.remove(0);
    let attributes = dead.message.unwrap().attributes;
    let source = ["DeliveryCount", "Subscription", "SubscriptionProject"];
    let source = source.map(|name| &attributes[&format!("CloudPubSubDeadLetterSource{name}")]);
    assert_eq!(source, ["5", "sub", "p"]);
    assert_eq!((attributes.len(), &*attributes["k"], dead.delivery_attempt), (5, "v", 0));
    // It holds even for a token that cannot see the subscription.
    let owner = broker.with_token("owner", "--allow admin --topic pubsub..p..dead").await;
    let delete = api::DeleteTopicRequest { topic: topic("dead") };
    let denied =
        Client::open(&owner).await.call::<()>("Publisher/DeleteTopic", delete).await.unwrap_err();
    assert_eq!(denied.code(), Code::FailedPrecondition);
    assert!(!denied.message().contains("pull..p..sub"), "{denied}");
}

#[tokio::test]
async fn a_pull_does_not_combine_messages_beyond_what_a_client_accepts() {
    let (_broker, client) = start().await;
    client.subscribe("sub", "top", Subscription::default()).await;
    let sizes = [1_900_000, 3_000_000];
    client.publish("top", sizes.map(|size| message(vec![b'x'; size], &[])).into()).await.unwrap();
    for size in sizes {
        let request = api::PullRequest {
            subscription: subscription("sub"),
            max_messages: 10,
            ..Default::default()
        };
        let response: api::PullResponse = client.call("Subscriber/Pull", request).await.unwrap();
        assert_eq!(
            Vec::from_iter(data(&response.received_messages).iter().map(Bytes::len)),
            [size]
        );
    }
}

#[tokio::test]
async fn subscriptions_that_pull_a_large_message_from_disk_do_not_each_keep_a_copy() {
    const BYTES: usize = 9_000_000;
    let (broker, client) = start().await;
    let names: Vec<_> = (0..120).map(|number| format!("sub{number}")).collect();
    for name in &names {
        client.subscribe(name, "top", Subscription::default()).await;
    }
    client.publish("top", vec![message(vec![7; BYTES], &[])]).await.unwrap();
    let (_, _, data_dir) = broker.terminate().await;
    let broker = Broker::start_with(PROGRAM, Setup::on(&data_dir).with_pubsub_and_redis()).await;

    let client = &Client::open(&broker).await;
    let before = broker.peak_memory();
    let pull = |name| async move { assert_eq!(data(&client.pull(name, 1).await)[0].len(), BYTES) };
    futures_util::future::join_all(names.iter().map(|name| pull(name))).await;
    let copies = (broker.peak_memory() - before) / BYTES as u64;
    assert!(copies < 50, "{copies}");
}

#[tokio::test]
async fn a_large_publish_takes_few_round_trips() {
    let (broker, _) = start().await;
    let relay = LockstepRelay::to(broker.connection().pubsub.as_deref().unwrap()).await;
    let client = Client::open_at(&broker, &relay.address.to_string()).await;
    publish(&client, &["completes the handshake"]).await;
    assert!(relay.take_round_trips() > 0);

    client.publish("top", vec![message(vec![7; 4_000_000], &[])]).await.unwrap();
    let round_trips = relay.take_round_trips();
    eprintln!("4 MB took {round_trips} round trips");
    assert!(round_trips <= 8);
}

#[tokio::test]
async fn with_exactly_once_only_the_current_ack_id_counts() {
    let (_broker, client) = start().await;
    let settings = Subscription { enable_exactly_once_delivery: true, ..Default::default() };
    client.subscribe("sub", "top", settings).await;
    publish(&client, &["m"]).await;
    let first = client.pull("sub", 1).await;
    client.settle("sub", &first, Some(1)).await.unwrap();
    let second = client.pull("sub", 1).await;
    let stale = client.settle("sub", &first, None).await.unwrap_err();
    let outcomes = stale.get_details_error_info().unwrap().metadata;
    assert_eq!(outcomes[&first[0].ack_id], "PERMANENT_FAILURE_INVALID_ACK_ID");
    client.settle("sub", &second, None).await.unwrap();
}

#[tokio::test]
async fn the_later_messages_of_a_key_return_with_a_redelivered_one() {
    let (_broker, client) = start().await;
    let settings = Subscription { enable_message_ordering: true, ..Default::default() };
    client.subscribe("sub", "top", settings).await;
    let keyed = |data| api::PubsubMessage { ordering_key: "k".to_owned(), ..message(data, &[]) };
    client.publish("top", ["a", "b", "c", "d"].map(keyed).into()).await.unwrap();
    let first = client.pull("sub", 4).await;
    // Clients send the acks of a batch before its nacks.
    client.settle("sub", &[first[0].clone(), first[2].clone()], None).await.unwrap();
    client.settle("sub", &first[1..2], Some(0)).await.unwrap();
    let mut second = client.pull("sub", 1).await;
    assert_eq!(data(&second), ["b"]);
    second.push(first[3].clone());
    client.settle("sub", &second, None).await.unwrap();
    let mut third = client.pull("sub", 2).await;
    assert_eq!(data(&third), ["c", "d"]);
    third.reverse();
    client.settle("sub", &third, None).await.unwrap();
    client.publish("top", vec![keyed("e")]).await.unwrap();
    assert_eq!(data(&client.pull("sub", 1).await), ["e"]);
}

#[tokio::test]
async fn a_stream_gets_more_messages_once_another_connection_settles_some() {
    let (broker, client) = start().await;
    client.subscribe("sub", "top", Subscription::default()).await;
    publish(&client, &["a", "b", "c", "d"]).await;
    let mut call = stream(&client, 2).await;
    let received = next(&mut call).await;
    assert_eq!(data(&received), ["a", "b"]);
    call.requests.send(frame(&api::StreamingPullRequest::default())).await.unwrap();
    assert_eq!(next(&mut call).await, []);
    Client::open(&broker).await.settle("sub", &received[..1], None).await.unwrap();
    assert_eq!(data(&next(&mut call).await), ["c"]);
    assert_eq!(data(&client.pull("sub", 1).await), ["d"]);
}

#[tokio::test]
async fn a_stream_continues_after_a_seek_and_ends_with_its_token() {
    let (broker, client) = start().await;
    client.subscribe("sub", "top", Subscription::default()).await;
    let mut call =
        stream(&Client::open(&broker.with_token("worker", "--allow consume").await).await, 0).await;
    publish(&client, &["a"]).await;
    let received = next(&mut call).await;
    client.settle("sub", &received, None).await.unwrap();
    let time = received[0].message.as_ref().unwrap().publish_time.unwrap();
    let seek = api::SeekRequest {
        subscription: subscription("sub"),
        target: Some(api::seek_request::Target::Time(time)),
    };
    client.call::<()>("Subscriber/Seek", seek).await.unwrap();
    assert_eq!(next(&mut call).await[0].message, received[0].message);
    broker.run("token revoke worker --yes").await.ok();
    assert_eq!(call.next::<()>().await.unwrap_err().code(), Code::Unauthenticated);
}

#[tokio::test]
async fn a_deleted_topic_stays_until_its_last_subscription_is_deleted() {
    let (broker, client) = start().await;
    client.subscribe("sub", "top", Subscription::default()).await;
    publish(&client, &["a"]).await;
    client
        .call::<()>("Publisher/DeleteTopic", api::DeleteTopicRequest { topic: topic("top") })
        .await
        .unwrap();
    assert_eq!(
        client.publish("top", vec![message("b", &[])]).await.unwrap_err().code(),
        Code::NotFound
    );
    let created = client.call::<()>(
        "Publisher/CreateTopic",
        api::Topic { name: topic("top"), ..Default::default() },
    );
    assert_eq!(created.await.unwrap_err().code(), Code::FailedPrecondition);
    let name = || api::GetSubscriptionRequest { subscription: subscription("sub") };
    let described: Subscription = client.call("Subscriber/GetSubscription", name()).await.unwrap();
    assert_eq!(described.topic, "_deleted-topic_");
    assert_eq!(data(&client.pull("sub", 1).await), ["a"]);
    client.call::<()>("Subscriber/DeleteSubscription", name()).await.unwrap();
    assert!(!broker.has_topic("pubsub..p..top").await);

    // The same holds however the subscription ends.
    client.create_topic("top").await;
    client.subscribe("sub", "top", Subscription::default()).await;
    let delete = api::DeleteTopicRequest { topic: topic("top") };
    client.call::<()>("Publisher/DeleteTopic", delete).await.unwrap();
    broker.run("queue delete pull..p..sub --yes").await.ok();
    assert!(!broker.has_topic("pubsub..p..top").await);
}

#[tokio::test]
async fn concurrent_large_requests_of_one_connection_are_stored_in_their_own_order() {
    let (_broker, client) = start().await;
    let messages = || Vec::from_iter((0..9).map(|n| message(vec![n; 1_000_000], &[])));
    let published =
        futures_util::future::join_all((0..4).map(|_| client.publish("top", messages()))).await;
    for ids in published.into_iter().map(Result::unwrap) {
        assert!(ids.len() == 9 && ids.is_sorted(), "{ids:?}");
    }
    let too_large = client.publish("top", vec![message(vec![0; 10_000_001], &[])]).await;
    assert_eq!(too_large.unwrap_err().code(), Code::InvalidArgument);
}

/// The right, the method and a request, in an order in which all succeed.
fn requests_by_right(ack_ids: Vec<String>) -> Vec<(&'static str, &'static str, Bytes)> {
    let (top, sub) = (topic("top"), subscription("sub"));
    let mask = || Some(prost_types::FieldMask { paths: vec!["labels".to_owned()] });
    let settings = |name: &str| Subscription {
        name: name.to_owned(),
        topic: top.clone(),
        ..Default::default()
    };
    let described = api::Topic { name: top.clone(), ..Default::default() };
    let target = Some(api::seek_request::Target::Time(Default::default()));
    vec![
        (
            "produce",
            "Publisher/Publish",
            frame(&api::PublishRequest { topic: top.clone(), messages: vec![message("m", &[])] }),
        ),
        (
            "consume",
            "Subscriber/Pull",
            frame(&api::PullRequest {
                subscription: sub.clone(),
                max_messages: 1,
                ..Default::default()
            }),
        ),
        (
            "consume",
            "Subscriber/Acknowledge",
            frame(&api::AcknowledgeRequest { subscription: sub.clone(), ack_ids: ack_ids.clone() }),
        ),
        (
            "consume",
            "Subscriber/ModifyAckDeadline",
            frame(&api::ModifyAckDeadlineRequest {
                subscription: sub.clone(),
                ack_ids,
                ack_deadline_seconds: 0,
            }),
        ),
        (
            "consume",
            "Subscriber/StreamingPull",
            frame(&api::StreamingPullRequest {
                subscription: sub.clone(),
                stream_ack_deadline_seconds: 10,
                ..Default::default()
            }),
        ),
        (
            "deploy",
            "Publisher/CreateTopic",
            frame(&api::Topic { name: topic("new"), ..Default::default() }),
        ),
        ("deploy", "Subscriber/CreateSubscription", frame(&settings(&subscription("new")))),
        (
            "deploy",
            "Subscriber/UpdateSubscription",
            frame(&api::UpdateSubscriptionRequest {
                subscription: Some(settings(&sub)),
                update_mask: mask(),
            }),
        ),
        (
            "deploy",
            "Subscriber/Seek",
            frame(&api::SeekRequest { subscription: sub.clone(), target }),
        ),
        (
            "deploy",
            "Subscriber/DeleteSubscription",
            frame(&api::DeleteSubscriptionRequest { subscription: sub }),
        ),
        (
            "admin",
            "Publisher/UpdateTopic",
            frame(&api::UpdateTopicRequest { topic: Some(described), update_mask: mask() }),
        ),
        ("admin", "Publisher/DeleteTopic", frame(&api::DeleteTopicRequest { topic: top })),
    ]
}

#[tokio::test]
async fn each_method_needs_its_right_and_a_foreign_subscription_is_missing() {
    let (broker, client) = start().await;
    client.subscribe("sub", "top", Subscription::default()).await;
    publish(&client, &["secret"]).await;
    let ack_ids = vec![client.pull("sub", 1).await.remove(0).ack_id];
    let rows = requests_by_right(ack_ids);
    let mut clients = Vec::new();
    for right in ["produce", "consume", "deploy", "admin"] {
        let token =
            broker.with_token(right, &format!("--allow {right} --topic pubsub..p..*")).await;
        clients.push((right, Client::open(&token).await));
    }
    let mut stranger = Client::open(&broker).await;
    stranger.token = String::new();
    let foreign =
        Client::open(&broker.with_token("foreign", "--allow admin --topic own").await).await;
    for list in ["Publisher/ListTopics", "Subscriber/ListSubscriptions"] {
        let request =
            api::ListTopicsRequest { project: "projects/p".to_owned(), ..Default::default() };
        assert_eq!(
            foreign.call::<api::ListTopicsResponse>(list, request).await.unwrap().topics,
            []
        );
    }
    for (needed, method, request) in rows {
        let code = async |client: &Client| {
            client.start(method, request.clone()).await.err().map(|status| status.code())
        };
        assert_eq!(code(&stranger).await, Some(Code::Unauthenticated), "{method}");
        assert!(
            matches!(code(&foreign).await, Some(Code::PermissionDenied | Code::NotFound)),
            "{method}"
        );
        for (right, client) in clients.iter().filter(|(right, _)| *right != needed) {
            if matches!(*right, "produce" | "consume") || needed == "admin" {
                assert_eq!(code(client).await, Some(Code::PermissionDenied), "{right}: {method}");
            }
        }
        let (_, allowed) = clients.iter().find(|(right, _)| *right == needed).unwrap();
        allowed
            .start(method, request)
            .await
            .map(drop)
            .unwrap_or_else(|status| panic!("{method}: {status}"));
    }
}

#[tokio::test]
async fn malformed_and_unsupported_requests_get_a_status() {
    let (_broker, client) = start().await;
    let empty_messages = [&[0, 0, 0, 0xff, 0xfe][..], &[0x12, 0].repeat(0x7fff)].concat();
    for (method, bytes, code) in [
        ("Publisher/Publish", b"\0\xff\xff\xff\xff".to_vec(), Code::InvalidArgument),
        ("Publisher/Publish", empty_messages, Code::InvalidArgument),
        ("Publisher/UpdateTopic", b"\0\0\x01\0\x01".to_vec(), Code::InvalidArgument),
        ("Publisher/GetTopic", b"\0\0\0\0\x01\xff".to_vec(), Code::InvalidArgument),
        ("Publisher/GetTopic", b"\x01\0\0\0\0".to_vec(), Code::Unimplemented),
        ("Subscriber/CreateSnapshot", b"\0\0\0\0\0".to_vec(), Code::Unimplemented),
    ] {
        assert_eq!(
            client.start(method, bytes.into()).await.err().unwrap().code(),
            code,
            "{method}"
        );
    }
    publish(&client, &["still served"]).await;
}

#[tokio::test]
async fn a_subscription_takes_no_name_in_another_project_and_none_that_is_in_use() {
    let (broker, client) = start().await;
    client.create_topic("own").await;
    let push_config = Some(api::PushConfig {
        push_endpoint: "https://example.com/".to_owned(),
        ..Default::default()
    });
    client.subscribe("pushed", "top", Subscription { push_config, ..Default::default() }).await;
    let tenant = broker.with_token("tenant", "--allow deploy --topic pubsub..p..own").await;
    let tenant = Client::open(&tenant).await;
    for (name, expected) in [
        (subscription("free"), Ok(())),
        (subscription("pushed"), Err(Code::AlreadyExists)),
        ("projects/pay/subscriptions/free".to_owned(), Err(Code::PermissionDenied)),
    ] {
        let request = Subscription { name, topic: topic("own"), ..Default::default() };
        let created = tenant.call::<Subscription>("Subscriber/CreateSubscription", request).await;
        assert_eq!(created.map(drop).map_err(|status| status.code()), expected);
    }
}
