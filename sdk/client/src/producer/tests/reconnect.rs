//! Tests of producers that lose their connection.

use logmill_wire::{Ack, Append, ProduceOpen, Request, ops};

use super::*;

async fn ack(stream: &mut Served, append: &Append, base_offset: u64, is_duplicate: bool) {
    for batch in &append.batches {
        let ack = Ack {
            request: append.request,
            base_offset: Offset(base_offset),
            append_ts: Timestamp(1001),
            csn: logmill_model::Csn(7),
            epoch: logmill_model::Epoch(3),
            partition: batch.partition,
            shard: logmill_model::ShardId(0),
            is_duplicate,
            duplicates: Vec::new(),
        };
        stream.send(&Frame::Ack(ack)).await;
    }
}

#[tokio::test]
async fn in_flight_batches_are_resent_unchanged_on_a_new_connection() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let (producer, mut stream) = open(&client, &peer, 1).await;
    let mut handles = Vec::new();
    for n in 0..3 {
        handles.push(soon(producer.send_batch(0, batch_of(n..n + 2))).await.unwrap());
    }
    let mut sent = Vec::new();
    for _ in 0..3 {
        sent.push(stream.appended().await);
    }
    assert_eq!(stream.message::<ProduceOpen>().producer, Some(IDENTITY));
    ack(&mut stream, &sent[0], 10, false).await;
    soon(handles[0].wait()).await.unwrap();
    peer.close(ErrorCode::ShuttingDown.number(), "SIGTERM");
    let peer = broker.accept_client().await;
    let mut stream = peer.producer(1).await;
    assert_eq!(stream.message::<ProduceOpen>().producer, Some(IDENTITY), "with the same identity");
    for (n, is_duplicate) in [(1, true), (2, false)] {
        let again = stream.appended().await;
        assert_eq!(again.batches, sent[n].batches);
        assert_eq!(again.batches[0].first_sequence, Some(n as u64 * 2));
        ack(&mut stream, &again, 10 + n as u64 * 2, is_duplicate).await;
        assert_eq!(soon(handles[n].wait()).await.unwrap().offset, Offset(10 + n as u64 * 2));
    }
    let next = soon(producer.send_batch(0, batch_of(0..1))).await.unwrap();
    let append = stream.appended().await;
    assert_eq!(append.batches[0].first_sequence, Some(6));
    ack(&mut stream, &append, 16, false).await;
    soon(next.wait()).await.unwrap();
}

#[tokio::test]
async fn a_broker_that_does_not_return_in_time_leaves_the_outcome_unknown() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let retry_for = Duration::from_millis(100);
    let options = ProducerOptions { retry_for, in_flight: 1, ..ProducerOptions::default() };
    let (producer, mut stream) = open_with(&client, &peer, 1, options).await;
    let sent = soon(producer.send_batch(0, batch_of(0..1))).await.unwrap();
    let unsent = soon(producer.send_batch(0, batch_of(1..2))).await.unwrap();
    stream.appended().await;
    // The broker accepts connections, and closes each of them.
    let closes = async {
        peer.close(ErrorCode::Overloaded.number(), "too much");
        loop {
            broker.accept().await.close(ErrorCode::Overloaded.number(), "too much");
        }
    };
    let outcome = async { (sent.wait().await, unsent.wait().await) };
    let (sent, unsent) = tokio::select! {
        outcome = soon(outcome) => outcome,
        () = closes => unreachable!("this never completes"),
    };
    assert!(matches!(sent, Err(Error::OutcomeUnknown { .. })), "{sent:?}");
    assert!(matches!(unsent, Err(Error::Disconnected { .. })), "{unsent:?}");
}

#[tokio::test]
async fn a_producer_works_again_after_an_outage_that_failed_its_records() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let options =
        ProducerOptions { retry_for: Duration::from_millis(100), ..ProducerOptions::default() };
    let (producer, mut stream) = open_with(&client, &peer, 1, options).await;
    let lost = soon(producer.send_batch(0, batch_of(0..1))).await.unwrap();
    stream.appended().await;
    let outage = async {
        loop {
            stream.reject(Fault::new(ErrorCode::Unknown, "the store is unavailable")).await;
            stream = peer.stream().await;
        }
    };
    tokio::select! {
        outcome = soon(lost.wait()) => assert!(matches!(outcome, Err(Error::OutcomeUnknown { .. }))),
        () = outage => {}
    }

    let later = soon(producer.send_batch(0, batch_of(1..2))).await.unwrap();
    let mut stream = peer.producer(1).await;
    assert_eq!(stream.message::<ProduceOpen>().producer, None, "it must register again");
    let append = stream.appended().await;
    assert_eq!(append.batches[0].first_sequence, Some(0));
    ack(&mut stream, &append, 0, false).await;
    soon(later.wait()).await.unwrap();
}

#[tokio::test]
async fn closing_the_client_ends_a_producer_that_is_reconnecting() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let (producer, mut stream) = open(&client, &peer, 1).await;
    let sent = soon(producer.send(record("x"))).await.unwrap();
    stream.appended().await;
    soon(client.close()).await;
    let error = soon(sent.wait()).await.unwrap_err();
    assert!(matches!(error, Error::OutcomeUnknown { .. }), "{error}");
}

#[tokio::test]
async fn a_producer_registers_its_name_and_fails_once_it_is_fenced() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let name: logmill_model::ProducerName = "billing".parse().unwrap();
    let options = ProducerOptions { name: Some(name.clone()), ..ProducerOptions::default() };
    let opened = client.producer_with("t".parse().unwrap(), options);
    let serve = async {
        let mut control = peer.stream().await;
        assert_eq!(
            control.message::<Request>(),
            Request::ProducerRegister(ops::ProducerRegister { name: Some(name) })
        );
        control.register(IDENTITY).await;
        peer.producer(1).await
    };
    let (producer, mut stream) = soon(async { tokio::join!(opened, serve) }).await;
    let producer = producer.unwrap();
    let sent = soon(producer.send(record("x"))).await.unwrap();
    let append = stream.appended().await;
    let fenced = Fault::new(ErrorCode::Fenced, "epoch 2 has taken over");
    stream.reject(fenced.for_request(append.request)).await;
    let error = soon(sent.wait()).await.unwrap_err();
    assert_eq!((error.code(), error.has_no_side_effects()), (Some(ErrorCode::Fenced), true));
    assert_eq!(soon(producer.send(record("y"))).await.unwrap_err().code(), Some(ErrorCode::Fenced));
}

#[tokio::test]
async fn records_fail_if_registration_is_rejected_and_later_ones_try_again() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let opened = client.producer("t".parse().unwrap());
    let serve = async {
        let mut stream = peer.stream().await;
        stream.reply(&logmill_wire::ProduceOpened { partitions: 1, shards: Vec::new() }).await;
        stream
    };
    let (producer, _stream) = soon(async { tokio::join!(opened, serve) }).await;
    let producer = producer.unwrap();
    let rejected = soon(producer.send(record("x"))).await.unwrap();
    let mut control = peer.stream().await;
    assert_eq!(
        control.message::<Request>(),
        Request::ProducerRegister(ops::ProducerRegister { name: None })
    );
    control.reject(Fault::new(ErrorCode::DiskFull, "no room")).await;
    let error = soon(rejected.wait()).await.unwrap_err();
    assert!(error.code() == Some(ErrorCode::DiskFull) && error.is_retryable(), "{error}");
    let taken = soon(producer.send(record("y"))).await.unwrap();
    peer.stream().await.register(IDENTITY).await;
    let mut stream = peer.producer(1).await;
    let append = stream.appended().await;
    assert_eq!(append.batches[0].first_sequence, Some(0));
    ack(&mut stream, &append, 5, false).await;
    assert_eq!(soon(taken.wait()).await.unwrap().offset, Offset(5));
}

#[tokio::test]
async fn a_registration_that_a_failover_interrupts_is_repeated() {
    for code in [ErrorCode::ShuttingDown, ErrorCode::Unknown] {
        let broker = FakeBroker::start();
        let (client, peer) = broker.connect().await;
        let opened = client.producer("t".parse().unwrap());
        let serve = async |peer: &Peer| {
            let mut stream = peer.stream().await;
            stream.reply(&logmill_wire::ProduceOpened { partitions: 1, shards: Vec::new() }).await;
            stream
        };
        let (producer, _first) = soon(async { tokio::join!(opened, serve(&peer)) }).await;
        let producer = producer.unwrap();
        let sent = soon(producer.send(record("x"))).await.unwrap();
        let mut control = peer.stream().await;
        control.reject(Fault::new(code, "the shard has moved")).await;
        let _second = serve(&peer).await;
        peer.stream().await.register(IDENTITY).await;
        let mut stream = peer.producer(1).await;
        let append = stream.appended().await;
        ack(&mut stream, &append, 5, false).await;
        assert_eq!(soon(sent.wait()).await.unwrap().offset, Offset(5));
    }
}

#[tokio::test]
async fn a_producer_resumes_on_a_grown_topic_unless_its_partitions_have_other_shards() {
    for (partitions, is_same_topic) in [(1, true), (2, false)] {
        let broker = FakeBroker::start();
        let (client, peer) = broker.connect().await;
        let (producer, mut stream) = open(&client, &peer, partitions).await;
        let sent = soon(producer.send_batch(0, batch_of(0..1))).await.unwrap();
        stream.appended().await;
        peer.close(ErrorCode::ShuttingDown.number(), "SIGTERM");

        let peer = broker.accept_client().await;
        let mut stream = peer.stream().await;
        let shards = (0..3).map(logmill_model::ShardId).collect();
        stream.reply(&logmill_wire::ProduceOpened { partitions: 12, shards }).await;
        if is_same_topic {
            let again = stream.appended().await;
            ack(&mut stream, &again, 0, true).await;
        }
        assert_eq!(soon(sent.wait()).await.is_ok(), is_same_topic);
    }
}
