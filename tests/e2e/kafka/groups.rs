//! Groups: what a crash keeps of them, static members, and the requests that inspect them and delete their offsets.

use bytes::{Buf as _, Bytes};
use logmill_tests::Broker;
use logmill_tests::kafka::{Api, Connection, after_partition, fields, string};

use crate::PROGRAM;

const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
const GROUP_ID_NOT_FOUND: i16 = 69;
const FENCED_INSTANCE_ID: i16 = 82;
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

/// Joins generation 1 as a new member of the instance `host-1`. Returns the IDs of the leader and the member.
async fn join_static(kafka: &mut Connection, metadata: &[u8]) -> (String, String) {
    let request = fields().string("g").i32(90_000).i32(90_000).string("").string("host-1");
    let request = request.string("consumer").i32(1).string("range").bytes(metadata);
    let mut response = kafka.call(Api::JoinGroup, 5, &request).await.slice(4..);
    assert_eq!((response.get_i16(), response.get_i32()), (0, 1));
    let [_protocol, leader, member] = std::array::from_fn(|_| string(&mut response));
    (leader, member)
}

async fn crash(broker: Broker) -> (Broker, Connection) {
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    let kafka = Connection::authenticated(&broker, "").await;
    (broker, kafka)
}

#[tokio::test]
async fn a_static_member_keeps_its_assignment_and_fences_its_predecessor_across_crashes() {
    let member = |id: &str| fields().string("g").i32(1).string(id).string("host-1");
    let heartbeat = async |kafka: &mut Connection, id: &str| {
        kafka.call(Api::Heartbeat, 3, &member(id)).await.slice(4..).get_i16()
    };
    let describe = fields().i32(1).string("g").raw(&[0]);
    let broker = Broker::start(PROGRAM).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    let (_, first) = join_static(&mut kafka, b"a").await;
    // The assignments of a large group exceed the size limit of other requests.
    let other = fields().string("other").bytes(&vec![0; 600_000]);
    let sync = member(&first).i32(3).string(&first).bytes(b"tasks").raw(&other.0).raw(&other.0);
    assert!(kafka.call(Api::SyncGroup, 3, &sync).await.ends_with(b"tasks"));
    let described = kafka.call(Api::DescribeGroups, 4, &describe).await;
    assert!(contains(&described, b"Stable") && contains(&described, b"host-1"), "{described:?}");

    let (broker, mut kafka) = crash(broker).await;
    assert_eq!(kafka.call(Api::DescribeGroups, 4, &describe).await, described);
    assert_eq!(heartbeat(&mut kafka, &first).await, 0);
    let (leader, second) = join_static(&mut kafka, b"b").await;
    assert_eq!(leader, first, "a restarted leader must not assign partitions");

    let (broker, mut kafka) = crash(broker).await;
    assert_eq!(heartbeat(&mut kafka, &first).await, FENCED_INSTANCE_ID);
    assert!(kafka.call(Api::SyncGroup, 3, &member(&second).i32(0)).await.ends_with(b"tasks"));
    // Version 9 has compact strings and tags. Its flag to skip the assignment follows the leader's ID.
    let join = fields().raw(b"\0\x02g").i32(90_000).i32(90_000);
    let join = join.raw(b"\x01\x07host-1\x09consumer\x02\x06range\x01\0\x04why\0");
    let joined = kafka.call(Api::JoinGroup, 9, &join).await;
    let rest = joined.strip_prefix(b"\0\0\0\0\0\0\0\0\0\0\x01\x09consumer\x06range").unwrap();
    let (leader, rest) = rest.split_at(usize::from(rest[0]));
    assert!(rest[0] == 1 && rest[1..].starts_with(leader), "{joined:?}");
    let leave = fields().string("g").i32(1).string("").string("host-1");
    assert!(kafka.call(Api::LeaveGroup, 3, &leave).await.ends_with(b"host-1\0\0"));

    let (_broker, mut kafka) = crash(broker).await;
    assert!(contains(&kafka.call(Api::DescribeGroups, 4, &describe).await, b"Dead"));
}
