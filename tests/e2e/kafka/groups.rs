//! The requests that inspect groups and delete their offsets.

use bytes::{Buf as _, Bytes};
use logmill_tests::Broker;
use logmill_tests::kafka::{Api, Connection, after_partition, fields};

use crate::PROGRAM;

const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
const GROUP_ID_NOT_FOUND: i16 = 69;
const GROUP_SUBSCRIBED_TO_TOPIC: i16 = 86;

fn contains(response: &Bytes, part: &[u8]) -> bool {
    response.windows(part.len()).any(|bytes| bytes == part)
}

#[tokio::test]
async fn a_group_with_members_is_described_and_keeps_the_offsets_of_its_subscriptions() {
    let broker = Broker::start(PROGRAM).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    let group = || fields().string("g");
    for topic in ["read", "abandoned"] {
        broker.create_topic(topic, 1).await;
        let commit = group().partition(topic).i64(0).string("");
        assert_eq!(after_partition(kafka.call(Api::OffsetCommit, 0, &commit).await).get_i16(), 0);
    }
    kafka.join("g", "read", b"").await.unwrap();

    let described = kafka.call(Api::DescribeGroups, 0, &fields().i32(1).string("g")).await;
    assert!(contains(&described, b"/127.0.0.1"), "{described:?}");
    for (kind, is_listed) in [(&b"\x08Classic"[..], true), (&b"\x09Consumer"[..], false)] {
        // The header's tags, no states, and one type.
        let request = fields().raw(&[0, 1, 2]).raw(kind).raw(&[0]);
        let listed = kafka.call(Api::ListGroups, 5, &request).await;
        assert_eq!(contains(&listed, b"classic"), is_listed, "{listed:?}");
    }

    for (topic, partition, error) in [
        ("read", 0, GROUP_SUBSCRIBED_TO_TOPIC),
        ("missing", 0, UNKNOWN_TOPIC_OR_PARTITION),
        ("abandoned", 1, UNKNOWN_TOPIC_OR_PARTITION),
        ("abandoned", 0, 0),
    ] {
        let request = group().i32(1).string(topic).i32(1).i32(partition);
        let mut response = kafka.call(Api::OffsetDelete, 0, &request).await;
        assert_eq!(response.get_i16(), 0, "{topic}");
        assert_eq!(after_partition(response.slice(4..)).get_i16(), error, "{topic}");
    }
    let unknown = fields().string("unknown").partition("read");
    assert_eq!(kafka.call(Api::OffsetDelete, 0, &unknown).await.get_i16(), GROUP_ID_NOT_FOUND);
    for (topic, offset) in [("read", 0), ("abandoned", -1)] {
        let response = kafka.call(Api::OffsetFetch, 1, &group().partition(topic)).await;
        assert_eq!(after_partition(response).get_i64(), offset, "{topic}");
    }
}
