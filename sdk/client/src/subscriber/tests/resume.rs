//! Tests of subscriptions that lose their connection.

use std::time::Duration;

use logmill_model::DeploymentName;

use super::*;
use crate::fake_broker::TOPIC_ID;

async fn next(subscriber: &mut Subscriber) -> u64 {
    soon(subscriber.next()).await.unwrap().unwrap().offset.0
}

/// The connection is lost in the middle of a batch, and again; the broker sends whole batches.
#[tokio::test]
async fn reading_resumes_without_a_gap_or_a_repeat() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let filter: DeploymentName = "f".parse().unwrap();
    let asked = options().to(Offset(12)).until_end().credit(5000).filter(filter.clone());
    let (mut subscriber, mut stream, _) = open(&client, &peer, asked, (0, 100)).await;
    stream.send(&Frame::Data(data(0, &values(0..3)))).await;
    stream.send(&Frame::Data(data(4, &values(4..6)))).await;
    for offset in [0, 1, 2, 4] {
        assert_eq!(next(&mut subscriber).await, offset);
    }
    peer.close(ErrorCode::ShuttingDown.number(), "SIGTERM");
    let serve = async {
        let peer = broker.accept_client().await;
        let (mut stream, open) = peer.subscriber(6, 200).await;
        stream.send(&Frame::Data(data(5, &values(5..9)))).await;
        // The batch was read to its end.
        stream.credited().await;
        peer.close(0, "");
        let peer = broker.accept_client().await;
        let (mut stream, again) = peer.subscriber(9, 200).await;
        stream.send(&Frame::Data(data(9, &values(9..20)))).await;
        (open, again, stream)
    };
    let ((open, again, _stream), read) =
        soon(async { tokio::join!(serve, offsets(&mut subscriber)) }).await;
    assert_eq!(read, [5, 6, 7, 8, 9, 10, 11]);
    let at = |offset| StartPosition::Offset(Offset(offset));
    assert_eq!((open.from, again.from), (at(6), at(9)));
    assert_eq!(
        (open.filter, open.credit, open.topic_id),
        (Some(RecordFilter::Deployment(filter)), 5000, Some(TOPIC_ID))
    );
}

/// A slow application never holds more than its credit.
#[tokio::test]
async fn nothing_is_fetched_until_the_application_has_finished_its_batches() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let (mut subscriber, mut stream, _) = open(&client, &peer, options(), (0, 100)).await;
    stream.send(&Frame::Data(data(0, &values(0..1)))).await;
    assert_eq!(next(&mut subscriber).await, 0);
    peer.close(0, "");
    soon(client.connection().closed()).await;
    let early = tokio::time::timeout(Duration::from_millis(50), broker.accept_client()).await;
    assert!(early.is_err(), "the first batch is still in use");
    let serve = async {
        let peer = broker.accept_client().await;
        let (mut stream, _) = peer.subscriber(1, 100).await;
        stream.send(&Frame::Data(data(1, &values(1..2)))).await;
        (peer, stream)
    };
    let (offset, _served) = soon(async { tokio::join!(next(&mut subscriber), serve) }).await;
    assert_eq!(offset, 1);
}

#[tokio::test]
async fn resuming_waits_for_a_filter_that_is_compiling() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let (mut subscriber, _stream, _) = open(&client, &peer, options(), (0, 0)).await;
    peer.close(0, "");
    let serve = async {
        let peer = broker.accept_client().await;
        for _ in 0..3 {
            let mut stream = peer.stream().await;
            stream.reject(Fault::new(ErrorCode::FilterNotReady, "it is compiling")).await;
        }
        let (mut stream, _) = peer.subscriber(0, 0).await;
        stream.send(&Frame::Data(data(0, &values(0..1)))).await;
        (peer, stream)
    };
    let (offset, _served) = soon(async { tokio::join!(next(&mut subscriber), serve) }).await;
    assert_eq!(offset, 0);
}

#[tokio::test]
async fn partitions_that_are_read_round_robin_resume() {
    const PARTITIONS: u32 = 101;
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let serve = async {
        describe(&peer, PARTITIONS).await;
        peer.subscriber(0, 3).await;
        let mut first = peer.stream().await;
        assert_eq!(first.message::<SubscribeOpen>().topic_id, Some(TOPIC_ID));
        first.reject(Fault::new(ErrorCode::FilterNotReady, "it is compiling")).await;
        peer.close(0, "");
        let peer = broker.accept_client().await;
        let mut served = Vec::new();
        for _ in 0..PARTITIONS {
            let (mut stream, open) = peer.subscriber(0, 3).await;
            stream.send(&Frame::Data(data(0, &values(0..3)))).await;
            served.push(open.partition);
        }
        served.sort_unstable();
        (served, peer)
    };
    let read = async {
        let asked = SubscribeOptions::new("t".parse().unwrap()).until_end();
        let mut subscriber = client.subscribe(asked).await.unwrap();
        offsets(&mut subscriber).await.len()
    };
    let ((served, _peer), read) = Box::pin(soon(async { tokio::join!(serve, read) })).await;
    assert!(served.into_iter().eq(0..PARTITIONS));
    assert_eq!(read, 3 * PARTITIONS as usize);
}

#[tokio::test]
async fn a_permanent_error_ends_the_subscription_with_its_reason() {
    let broker = FakeBroker::start();
    for code in [
        ErrorCode::Unauthenticated,
        ErrorCode::UnsupportedVersion,
        ErrorCode::UnknownTopic,
        ErrorCode::TopicReplaced,
        ErrorCode::OffsetOutOfRange,
    ] {
        let (client, peer) = broker.connect().await;
        let (mut subscriber, _stream, _) = open(&client, &peer, options(), (0, 0)).await;
        peer.close(0, "");
        let reject = async {
            let is_of_hello =
                matches!(code, ErrorCode::Unauthenticated | ErrorCode::UnsupportedVersion);
            let peer =
                if is_of_hello { broker.accept().await } else { broker.accept_client().await };
            let mut stream = peer.stream().await;
            stream.reject(Fault::new(code, "the partition has 7 to 9")).await;
            (peer, stream)
        };
        let (read, _rejected) = soon(async { tokio::join!(subscriber.next(), reject) }).await;
        let error = read.unwrap().unwrap_err();
        assert_eq!(error.code(), Some(code));
        assert!(error.to_string().contains("the partition has 7 to 9"), "{error}");
        assert!(soon(subscriber.next()).await.is_none());
    }
}

#[tokio::test]
async fn a_broker_that_does_not_return_ends_the_subscription_after_the_limit() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let asked = options().retry_for(Duration::from_millis(100));
    let (mut subscriber, _stream, _) = open(&client, &peer, asked, (0, 0)).await;
    // The broker accepts connections, and closes each of them.
    let closes = async {
        peer.close(ErrorCode::Overloaded.number(), "too much");
        loop {
            broker.accept().await.close(ErrorCode::Overloaded.number(), "too much");
        }
    };
    let read = tokio::select! {
        read = soon(subscriber.next()) => read,
        () = closes => unreachable!("this never completes"),
    };
    let error = read.unwrap().unwrap_err();
    assert_eq!((error.code(), error.is_retryable()), (Some(ErrorCode::Overloaded), true));
}

#[tokio::test]
async fn a_client_can_subscribe_again_after_a_lost_connection() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    peer.close(0, "");
    soon(client.connection().closed()).await;
    let serve = async {
        let peer = broker.accept_client().await;
        let (mut stream, _) = peer.subscriber(0, 1).await;
        stream.send(&Frame::Data(data(0, &values(0..1)))).await;
        (peer, stream)
    };
    let opened = client.subscribe(options().until_end());
    let (subscriber, _served) = soon(async { tokio::join!(opened, serve) }).await;
    assert_eq!(offsets(&mut subscriber.unwrap()).await, [0]);
}
