//! A topic's policy, as producers and readers see it.

use logmill_model::{
    Offset, OnFull, PolicyChange, RetentionLimit, StartPosition, TopicName, TopicPolicy,
};
use logmill_wire::{
    Data, Frame, Mode, Produce, ProduceOpen, ProduceOpened, Request, Response, StreamKind,
    SubscribeOpen, SubscribeOpened, TopicDescription, ops,
};

use super::support::{Client, Site, Stream, large_batch, soon};

const BATCH_BYTES: usize = 10_000;

fn topic() -> TopicName {
    "t".parse().unwrap()
}

fn altered(change: PolicyChange) -> Request {
    Request::TopicAlter(ops::TopicAlter {
        topic: topic(),
        change,
        partitions: None,
        mode: Mode::Force,
        owner: None,
        kafka_settings: Default::default(),
        labels: Default::default(),
        gateway: None,
        exchange: None,
        webhook_key: None,
    })
}

fn bytes(limit: u64, on_full: OnFull) -> PolicyChange {
    PolicyChange {
        retention_bytes: Some(RetentionLimit::Of(limit)),
        on_full: Some(on_full),
        ..PolicyChange::default()
    }
}

async fn call(client: &Client, request: Request) -> TopicDescription {
    match client.call(request).await {
        Ok(Response::Topic(topic)) => *topic,
        other => panic!("{other:?}"),
    }
}

async fn producer(client: &Client) -> Stream {
    let open = ProduceOpen { topic: topic(), partition: Some(0), producer: None };
    let mut stream = client.open_with(StreamKind::Produce, &open).await;
    stream.reply::<ProduceOpened>().await.unwrap();
    stream
}

async fn produce(client: &Client, batches: u64) {
    let mut stream = producer(client).await;
    for request in 1..=batches {
        stream.send(&Frame::Produce(Produce::new(request, 0, &large_batch(BATCH_BYTES)))).await;
        assert!(matches!(stream.frame().await, Frame::Ack(_)));
    }
}

fn from(from: StartPosition, credit: u64) -> SubscribeOpen {
    SubscribeOpen {
        topic: topic(),
        partition: 0,
        from,
        filter: None,
        credit,
        topic_id: None,
        corrected: None,
    }
}

async fn data(stream: &mut Stream) -> Data {
    match stream.frame().await {
        Frame::Data(data) => data,
        other => panic!("{other:?}"),
    }
}

/// The start of the topic's partition, once retention has moved it.
async fn trimmed(client: &Client) -> u64 {
    let moved = async {
        loop {
            let described =
                call(client, Request::TopicDescribe(ops::TopicDescribe { topic: topic() })).await;
            if described.partitions[0].start > Offset(0) {
                return described.partitions[0].start.0;
            }
        }
    };
    soon(moved).await
}

#[tokio::test]
async fn a_policy_change_keeps_other_settings() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    client.create("t", 1).await;
    let policy = |request| async {
        match client.call(request).await {
            Ok(Response::Topic(topic)) => topic.policy,
            other => panic!("{other:?}"),
        }
    };
    let week = PolicyChange {
        retention_time_ms: Some(RetentionLimit::Of(604_800_000)),
        ..Default::default()
    };
    let expected = TopicPolicy { retention_time_ms: Some(604_800_000), ..Default::default() };
    assert_eq!(policy(altered(week)).await, expected);
    let full = PolicyChange {
        retention_bytes: Some(RetentionLimit::Of(1 << 30)),
        on_full: Some(OnFull::Reject),
        ..Default::default()
    };
    let expected =
        TopicPolicy { retention_bytes: Some(1 << 30), on_full: OnFull::Reject, ..expected };
    assert_eq!(policy(altered(full)).await, expected);
    let ageless =
        PolicyChange { retention_time_ms: Some(RetentionLimit::Unlimited), ..Default::default() };
    let expected = TopicPolicy { retention_time_ms: None, ..expected };
    assert_eq!(policy(altered(ageless)).await, expected);
    server.shutdown().await.unwrap();
    let server = site.start().await;
    let client = site.client(&server).await;
    match client.call(Request::TopicDescribe(ops::TopicDescribe { topic: topic() })).await {
        Ok(Response::Topic(topic)) => assert_eq!(topic.policy, expected),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_reader_before_the_start_gets_the_valid_range() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    client.create("t", 1).await;
    produce(&client, 30).await;
    // It has credit for the first batch only, and retention passes it while it waits for more.
    let credit = BATCH_BYTES as u64;
    let open = from(StartPosition::Earliest, credit);
    let mut overtaken = client.open_with(StreamKind::Subscribe, &open).await;
    overtaken.reply::<SubscribeOpened>().await.unwrap();
    let first = data(&mut overtaken).await;
    call(&client, altered(bytes(1, OnFull::DropOldest))).await;
    let start = trimmed(&client).await;
    overtaken.send(&Frame::Credit(first.body_bytes())).await;
    let fault = overtaken.fault().await;
    assert_eq!((fault.code.number(), fault.request), (15, 0));
    let says = format!("valid range is {start} to 30");
    assert!(fault.text.contains(&says) && start < 30, "{}", fault.text);
    overtaken.ends().await;

    let behind = from(StartPosition::Offset(Offset(start - 1)), 1 << 20);
    let mut behind = client.open_with(StreamKind::Subscribe, &behind).await;
    let fault = behind.fault().await;
    assert!(fault.code.number() == 15 && fault.text.contains(&says), "{}", fault.text);
    let earliest = from(StartPosition::Earliest, 1 << 20);
    let mut earliest = client.open_with(StreamKind::Subscribe, &earliest).await;
    assert_eq!(earliest.reply::<SubscribeOpened>().await.unwrap().start, Offset(start));
}

#[tokio::test]
async fn a_full_topic_with_reject_policy_rejects_batches_at_its_exact_limit() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    client.create("t", 1).await;
    let limit = 5 * BATCH_BYTES as u64;
    call(&client, altered(bytes(limit, OnFull::Reject))).await;
    // All batches are in flight before the first is durable.
    site.storage.hold_syncs();
    let mut stream = producer(&client).await;
    for request in 1..=20 {
        stream.produce(request, 0, &large_batch(BATCH_BYTES)).await;
    }
    site.storage.release_syncs();
    let mut acked = 0;
    for _ in 1..=20 {
        match stream.frame().await {
            Frame::Ack(_) => acked += 1,
            Frame::Fault(fault) => {
                assert_eq!(fault.code.number(), 16, "{}", fault.text);
                assert!(fault.retryable && fault.no_side_effects, "{fault:?}");
                assert!(fault.text.contains("partition 0 of t"), "{}", fault.text);
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(acked, 5, "the limit is reached by the fifth batch");
    let described = call(&client, altered(bytes(2 * limit, OnFull::Reject))).await;
    let partition = described.partitions[0];
    assert_eq!((partition.start, partition.end), (Offset(0), Offset(5)));
    assert!((limit..limit + BATCH_BYTES as u64).contains(&partition.bytes), "{partition:?}");
    stream.produce(21, 0, &large_batch(BATCH_BYTES)).await;
    assert!(matches!(stream.frame().await, Frame::Ack(_)));
}

#[tokio::test]
async fn a_time_selects_the_first_batch_appended_then_or_later() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    client.create("t", 1).await;
    let mut times = Vec::new();
    let mut subscriber =
        client.open_with(StreamKind::Subscribe, &from(StartPosition::Earliest, u64::MAX)).await;
    subscriber.reply::<SubscribeOpened>().await.unwrap();
    while times.len() < 40 {
        produce(&client, 1).await;
        loop {
            match subscriber.frame().await {
                Frame::Data(data) => break times.push(data.envelope.append_ts),
                Frame::Progress(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }
    let start = async |position| {
        let mut stream = client.open_with(StreamKind::Subscribe, &from(position, 1)).await;
        stream.reply::<SubscribeOpened>().await.unwrap().start.0
    };
    for time in &times {
        for asked in [time.minus_ms(1), *time, time.plus_ms(1)] {
            let expected = times.partition_point(|time| *time < asked) as u64;
            assert_eq!(start(StartPosition::Time(asked)).await, expected);
        }
    }
    assert_eq!(start(StartPosition::Ago(3_600_000)).await, 0);
    assert_eq!(start(StartPosition::Ago(u64::MAX)).await, 0);
    let last = times[39];
    server.engine().topics().describe(&topic()).unwrap();
    assert_eq!(start(StartPosition::Time(last.plus_ms(1))).await, 40);
}
