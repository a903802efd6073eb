//! An open transaction appears in the status, and in the requests of administration tools.

use bytes::{Buf as _, Bytes};
use logmill_tests::Broker;
use logmill_tests::kafka::{Api, Connection, Fields, after_partition, fields, produce, record};

use crate::PROGRAM;

/// Produces a record to partition 0 of `t`, in the transaction of `tx`.
async fn produce_in_transaction(kafka: &mut Connection, producer: i64, sequence: i32) {
    let mut request = produce("t", producer, sequence, &record("v", &[])).0;
    let batch = 8 + fields().partition("t").0.len() + 4;
    request[batch + 22] = 0x10;
    let crc = crc32c::crc32c(&request[batch + 21..]);
    request[batch + 17..batch + 21].copy_from_slice(&crc.to_be_bytes());
    let request = fields().string("tx").raw(&request[2..]);
    assert_eq!(after_partition(kafka.call(Api::Produce, 3, &request).await).get_i16(), 0);
}

/// Calls a flexible version. Skips the tags of both headers, and the throttle time.
async fn call(kafka: &mut Connection, api: Api, version: i16, body: Fields) -> Bytes {
    kafka.call(api, version, &fields().raw(&[0]).raw(&body.0).raw(&[0])).await.slice(5..)
}

/// The ID, last sequence and transaction start of the only producer of partition 0 of `t`.
async fn only_producer(kafka: &mut Connection) -> (i64, i32, i64) {
    let request = fields().raw(b"\x02\x02t\x02").i32(0).raw(&[0]);
    let mut response = call(kafka, Api::DescribeProducers, 0, request).await.slice(8..);
    assert_eq!(response.split_to(4)[..], [0, 0, 0, 2], "no error, and one producer");
    let id = response.get_i64();
    assert_eq!(response.get_i32(), 0);
    let sequence = response.get_i32();
    assert!(response.get_i64() > 0);
    response.advance(4);
    (id, sequence, response.get_i64())
}

#[tokio::test]
async fn open_transaction_is_described_until_it_ends() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    assert_eq!(kafka.produce("t", &record("before", &[])).await, 0);
    let registered = kafka.call(Api::InitProducerId, 0, &fields().string("tx").i32(900_000)).await;
    let producer = registered.slice(6..).get_i64();
    let holder = || fields().string("tx").i64(producer).i16(0);
    kafka.call(Api::AddPartitionsToTxn, 0, &holder().partition("t")).await;
    for sequence in 0..2 {
        produce_in_transaction(&mut kafka, producer, sequence).await;
    }

    assert_eq!(only_producer(&mut kafka).await, (producer, 1, 1));
    let admin = broker.admin().await;
    let status = admin.status().await.unwrap();
    let [open] = &status.open_transactions[..] else { panic!("{status:?}") };
    assert_eq!(open.id, Some("tx".parse().unwrap()));
    assert_eq!((open.topic.as_str(), open.partition, open.first_offset.0), ("t", 0, 1));
    assert_eq!(open.timeout_ms, Some(900_000));
    let consumed = broker.run("consume t").await.ok();
    assert!(consumed.stderr.contains("blocks readers of t/0 at offset 1"), "{consumed}");
    broker.run("queue create q --on t --from latest").await.ok();
    let queue = broker.run("queue describe q").await.ok();
    assert!(queue.stdout.contains("blocked by an open transaction at offset 1"), "{queue}");

    let described =
        call(&mut kafka, Api::DescribeTransactions, 0, fields().raw(b"\x02\x03tx")).await;
    assert!(described.starts_with(&fields().raw(b"\x02\0\0\x03tx\x08Ongoing").i32(900_000).0));
    assert!(
        described
            .ends_with(&fields().i64(producer).i16(0).raw(b"\x02\x02t\x02").i32(0).raw(&[0; 3]).0)
    );
    let unknown = call(&mut kafka, Api::DescribeTransactions, 0, fields().raw(b"\x02\x03no")).await;
    assert_eq!(unknown.slice(1..).get_i16(), 105);

    let ongoing = |older_than_ms| fields().raw(b"\x03\x08Ongoing\x04Odd\x01").i64(older_than_ms);
    let unknown_states = || fields().raw(b"\0\0\x02\x04Odd");
    let one = unknown_states().raw(b"\x02\x03tx").i64(producer).raw(b"\x08Ongoing\0\0").0;
    let none = unknown_states().raw(&[1, 0]).0;
    assert_eq!(call(&mut kafka, Api::ListTransactions, 1, ongoing(-1)).await, one);
    assert_eq!(call(&mut kafka, Api::ListTransactions, 1, ongoing(3_600_000)).await, none);

    assert_eq!(kafka.call(Api::EndTxn, 0, &holder().raw(&[1])).await.slice(4..).get_i16(), 0);
    assert_eq!(only_producer(&mut kafka).await, (producer, 1, -1));
    assert_eq!(call(&mut kafka, Api::ListTransactions, 1, ongoing(-1)).await, none);
    assert!(admin.status().await.unwrap().open_transactions.is_empty());
}
