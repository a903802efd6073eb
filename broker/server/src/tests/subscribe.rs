//! Subscribe streams: batches arrive as they were produced, within the credit.

use std::time::Duration;

use logmill_model::{Offset, RecordBatch, RecordFilter, StartPosition};
use logmill_wire::{
    Data, ErrorCode, Frame, Produce, ProduceOpen, ProduceOpened, Progress, Request, StreamKind,
    SubscribeOpen, SubscribeOpened, ops,
};

use super::support::{Client, Site, Stream, batch, large_batch, soon};

const PLENTY: u64 = 1 << 20;

async fn produce(client: &Client, batches: &[RecordBatch]) {
    let open = ProduceOpen { topic: "t".parse().unwrap(), partition: Some(0), producer: None };
    let mut stream = client.open_with(StreamKind::Produce, &open).await;
    stream.reply::<ProduceOpened>().await.unwrap();
    for (request, batch) in (1..).zip(batches) {
        stream.send(&Frame::Produce(Produce::new(request, 0, batch))).await;
        assert!(matches!(stream.frame().await, Frame::Ack(_)));
    }
}

pub(super) fn from(from: StartPosition, credit: u64) -> SubscribeOpen {
    let topic = "t".parse().unwrap();
    SubscribeOpen {
        topic,
        partition: 0,
        from,
        filter: None,
        credit,
        topic_id: None,
        corrected: None,
    }
}

pub(super) async fn subscribe(client: &Client, open: SubscribeOpen) -> (Stream, SubscribeOpened) {
    let mut stream = client.open_with(StreamKind::Subscribe, &open).await;
    let opened = stream.reply().await.unwrap();
    (stream, opened)
}

pub(super) async fn data(stream: &mut Stream) -> Data {
    match stream.frame().await {
        Frame::Data(data) => data,
        other => panic!("{other:?}"),
    }
}

async fn progress(stream: &mut Stream) -> (u64, u64) {
    match stream.frame().await {
        Frame::Progress(Progress { next, end }) => (next.0, end.0),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_subscriber_gets_existing_batches_and_then_new_ones() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    client.create("t", 1).await;
    let batches = [batch(&["a", "b"]), batch(&["c"])];
    produce(&client, &batches).await;
    let (mut stream, opened) = subscribe(&client, from(StartPosition::Earliest, PLENTY)).await;
    assert_eq!((opened.start, opened.end), (Offset(0), Offset(3)));
    for (sent, base) in batches.iter().zip([0, 2]) {
        let data = data(&mut stream).await;
        assert_eq!(data.envelope.base_offset, Offset(base));
        assert_eq!(data.envelope.check_batch(data.batch).unwrap(), *sent);
    }
    assert_eq!(progress(&mut stream).await, (3, 3));
    let live = batch(&["d"]);
    produce(&client, std::slice::from_ref(&live)).await;
    assert_eq!(data(&mut stream).await.batch, *live.bytes());
    assert_eq!(progress(&mut stream).await, (4, 4));
}

#[tokio::test]
async fn positions_are_found_and_progress_is_reported_at_the_end() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    client.create("t", 1).await;
    produce(&client, &[batch(&["a", "b"]), batch(&["c"])]).await;
    let (mut latest, opened) = subscribe(&client, from(StartPosition::Latest, PLENTY)).await;
    assert_eq!((opened.start, opened.end), (Offset(3), Offset(3)));
    assert_eq!(progress(&mut latest).await, (3, 3));
    let (mut middle, opened) =
        subscribe(&client, from(StartPosition::Offset(Offset(1)), PLENTY)).await;
    assert_eq!(opened.start, Offset(1));
    assert_eq!(data(&mut middle).await.envelope.base_offset, Offset(0));
}

#[tokio::test]
async fn nothing_is_sent_beyond_the_credit() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    client.create("t", 1).await;
    let batches: Vec<_> = (0..10).map(|_| large_batch(10_000)).collect();
    produce(&client, &batches).await;
    let (mut stream, _) = subscribe(&client, from(StartPosition::Earliest, 25_000)).await;
    let size = data(&mut stream).await.body_bytes();
    data(&mut stream).await;
    let early = tokio::time::timeout(Duration::from_millis(50), stream.recv.read_chunk(1, true));
    assert!(early.await.is_err(), "more than the credit allows");
    for offset in 2..10 {
        stream.send(&Frame::Credit(size)).await;
        assert_eq!(data(&mut stream).await.envelope.base_offset, Offset(offset));
    }
    assert_eq!(progress(&mut stream).await, (10, 10));
}

#[tokio::test]
async fn a_batch_larger_than_the_credit_is_sent_alone() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    client.create("t", 1).await;
    produce(&client, &[large_batch(1_000_000), large_batch(1_000_000)]).await;
    for credit in [0, 1000] {
        let (mut stream, _) = subscribe(&client, from(StartPosition::Earliest, credit)).await;
        let size = data(&mut stream).await.body_bytes();
        stream.send(&Frame::Credit(size)).await;
        assert_eq!(data(&mut stream).await.envelope.base_offset, Offset(1));
    }
}

#[tokio::test]
async fn a_client_that_closed_its_side_still_gets_its_credit() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    client.create("t", 1).await;
    let batches: Vec<_> = (0..4).map(|_| large_batch(10_000)).collect();
    produce(&client, &batches).await;
    let (mut stream, _) = subscribe(&client, from(StartPosition::Earliest, 25_000)).await;
    stream.send.finish().unwrap();
    data(&mut stream).await;
    data(&mut stream).await;
    stream.ends().await;
}

#[tokio::test]
async fn a_bad_subscription_is_rejected_with_its_code() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    client.create("t", 1).await;
    produce(&client, &[batch(&["a"])]).await;
    let good = from(StartPosition::Earliest, PLENTY);
    for (open, code) in [
        (SubscribeOpen { topic: "none".parse().unwrap(), ..good.clone() }, 11),
        (SubscribeOpen { partition: 1, ..good.clone() }, 12),
        (SubscribeOpen { from: StartPosition::Offset(Offset(2)), ..good.clone() }, 15),
        (
            SubscribeOpen {
                filter: Some(RecordFilter::Deployment("none".parse().unwrap())),
                ..good.clone()
            },
            30,
        ),
        (
            SubscribeOpen {
                filter: Some(RecordFilter::Expression { expression: "value.".into() }),
                ..good.clone()
            },
            2,
        ),
    ] {
        let mut stream = client.open_with(StreamKind::Subscribe, &open).await;
        let fault = stream.fault().await;
        assert_eq!((fault.request, fault.code.number()), (0, code), "{}", fault.text);
        stream.ends().await;
    }
    let (mut stream, _) = subscribe(&client, good).await;
    data(&mut stream).await;
    progress(&mut stream).await;
    stream.produce(1, 0, &batch(&["x"])).await;
    assert_eq!(stream.fault().await.code.number(), 2);
    stream.ends().await;
}

/// Resuming there would skip the first records of the new topic.
#[tokio::test]
async fn a_subscription_cannot_resume_on_a_replaced_topic() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    client.create("t", 1).await;
    produce(&client, &[batch(&["a"])]).await;
    let (_, opened) = subscribe(&client, from(StartPosition::Earliest, PLENTY)).await;
    let next = from(StartPosition::Offset(Offset(1)), PLENTY);
    let resumed = SubscribeOpen { topic_id: opened.topic_id, ..next };
    assert_eq!(subscribe(&client, resumed.clone()).await.1.start, Offset(1));
    client
        .call(Request::TopicDelete(ops::TopicDelete { topic: "t".parse().unwrap(), owner: None }))
        .await
        .unwrap();
    client.create("t", 1).await;
    produce(&client, &[batch(&["b"])]).await;
    let mut stream = client.open_with(StreamKind::Subscribe, &resumed).await;
    assert_eq!(stream.fault().await.code, ErrorCode::TopicReplaced);
}

/// A stalled subscriber blocks no other client, and is closed at shutdown.
#[tokio::test]
async fn a_stalled_subscriber_does_not_block_others() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    client.create("t", 1).await;
    let batches: Vec<_> = (0..20).map(|_| large_batch(1_000_000)).collect();
    produce(&client, &batches).await;
    let lazy = site.client(&server).await;
    let (_unread, _) = subscribe(&lazy, from(StartPosition::Earliest, u64::MAX)).await;
    let (mut stream, _) = subscribe(&client, from(StartPosition::Earliest, u64::MAX)).await;
    for offset in 0..20 {
        assert_eq!(data(&mut stream).await.envelope.base_offset, Offset(offset));
    }
    soon(server.shutdown()).await.unwrap();
}
