//! The rows of the Kafka protocol.

use bytes::{Buf as _, Bytes};
use logmill_tests::Connector;
use logmill_tests::kafka::{Api, Connection, Fields, fetch, fields, produce, record};

use super::Access::{Administrator, Authenticated, Public};
use super::fixture::{Fixture, Principal, add_group};
use super::{Outcome, Row, Statuses};

const TOPIC_AUTHORIZATION_FAILED: &str = "29";
const GROUP_AUTHORIZATION_FAILED: &str = "30";
const CLUSTER_AUTHORIZATION_FAILED: &str = "31";
const UNSUPPORTED_VERSION: &str = "35";
const INVALID_REQUEST: &str = "42";
const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: &str = "53";
const SASL_AUTHENTICATION_FAILED: &str = "58";
/// The resource type of a topic's settings.
const TOPIC: u8 = 2;

pub(super) async fn rows(fixture: &Fixture) -> Vec<Row> {
    for group in ["acme.joined", "acme.idle", "acme.emptied"] {
        add_group(&fixture.broker, group, "acme.in").await;
    }
    let mut connection = Connection::open(&fixture.broker).await;
    sign_in(&mut connection, &fixture.owner).await;
    add_described_transaction(&mut connection).await;
    let (generation, id) = connection.join("acme.live", "acme.in", b"").await.unwrap();
    let member = || fields().string("acme.live").i32(generation).string(&id);
    let subscription = fields().i16(0).i32(1).string("acme.in").bytes(b"");
    let join = fields().string("acme.joined").i32(30_000).string("").string("consumer");
    let join = join.i32(1).string("range").bytes(&subscription.0);
    let one = |name: &str| fields().i32(1).string(name);
    let settings = || fields().i32(1).raw(&[TOPIC]).string("acme.kafka");
    let retention = || settings().i32(1).string("retention.ms");
    let idle = || fields().string("acme.idle");
    // The offsets of error codes in responses.
    let partition = fields().partition("acme.in").0.len();
    let named = |name: &str| one(name).0.len();
    let metadata = 4 + 4 + fields().string("127.0.0.1").0.len() + 4 + 4;
    let group = |api, version, body, at, operation| {
        row(api, version, body, at, operation)
            .statuses(|statuses| statuses.foreign = GROUP_AUTHORIZATION_FAILED)
    };
    // The connection stays open without authentication.
    let open = |row: Row, status| {
        row.statuses(|statuses| {
            *statuses = Statuses { revoked: status, anonymous: status, ..*statuses }
        })
    };
    let new = produce("acme.in", -1, -1, &record("new none", &[]));
    let create = one("acme.kafka").i32(1).i16(1).i32(0).i32(0).i32(0);
    let trim = fields().partition("acme.kafka").i64(-1).i32(0);
    let trimmed = 4 + fields().partition("acme.kafka").0.len() + 8;
    let extend = one("acme.kafka").i32(2).i32(-1).i32(0).raw(&[0]);
    let set = retention().raw(&[0]).string("7000").raw(&[0]);
    let commit = idle().partition("acme.in").i64(1).string("acme-payload");
    let emptied = fields().string("acme.emptied").partition("acme.in");
    vec![
        row(Api::Produce, 3, new, partition, "produce"),
        row(Api::Fetch, 4, fetch("acme.in"), 4 + partition, "fetch").shows("acme-payload"),
        row(Api::ListOffsets, 1, fields().i32(-1).partition("acme.in").i64(-1), partition, "fetch"),
        open(
            row(Api::Metadata, 0, one("acme.in"), metadata, "topic.describe"),
            TOPIC_AUTHORIZATION_FAILED,
        ),
        open(
            row(Api::Metadata, 0, one("acme.auto"), metadata, "topic.auto_create"),
            TOPIC_AUTHORIZATION_FAILED,
        )
        .denied_as("topic.describe")
        .audited(),
        // The list of all topics has no error code, and is empty before authentication.
        open(row(Api::Metadata, 0, fields().i32(0), 0, "topic.ls"), "0")
            .access(Authenticated)
            .shows("acme.in"),
        row(Api::CreateTopics, 0, create, named("acme.kafka"), "topic.create").audited(),
        row(Api::DescribeConfigs, 0, settings().i32(-1), 8, "topic.describe"),
        row(Api::AlterConfigs, 0, retention().string("9000").raw(&[0]), 8, "topic.alter").audited(),
        row(Api::IncrementalAlterConfigs, 0, set, 8, "topic.alter").audited(),
        row(Api::CreatePartitions, 0, extend, 4 + named("acme.kafka"), "topic.alter").audited(),
        row(Api::DeleteRecords, 0, trim, trimmed, "topic.trim").audited(),
        row(
            Api::DeleteTopics,
            1,
            one("acme.kafka").i32(0),
            4 + named("acme.kafka"),
            "topic.delete",
        )
        .audited(),
        row(Api::InitProducerId, 0, fields().i16(-1).i32(0), 4, "producer.register")
            .access(Authenticated),
        // A flexible version: the header and the body end with empty tags.
        row(Api::DescribeCluster, 0, fields().raw(&[0; 3]), 5, "").access(Authenticated),
        group(Api::FindCoordinator, 0, idle(), 0, "").access(Authenticated),
        group(Api::SyncGroup, 0, member().i32(1).string(&id).bytes(b""), 0, "group.sync"),
        group(Api::Heartbeat, 0, member(), 0, "group.heartbeat"),
        group(Api::DescribeGroups, 0, one("acme.live"), 4, "group.describe").shows("consumer"),
        group(Api::ListGroups, 0, fields(), 0, "group.ls").access(Authenticated).shows("acme.live"),
        group(Api::LeaveGroup, 0, fields().string("acme.live").string(&id), 0, "group.leave"),
        group(Api::JoinGroup, 0, join, 0, "group.join"),
        group(Api::OffsetCommit, 0, commit, partition, "group.commit"),
        group(Api::OffsetFetch, 2, idle().i32(-1), usize::MAX, "group.offsets")
            .shows("acme-payload"),
        group(Api::OffsetDelete, 0, emptied, 0, "group.delete_offsets").audited(),
        group(Api::DeleteGroups, 0, one("acme.idle"), 4 + named("acme.idle"), "group.delete")
            .audited(),
        row(Api::ApiVersions, 0, fields(), 0, "").access(Public),
        row(Api::SaslHandshake, 1, fields().string("PLAIN"), 0, "").access(Public),
        open(row(Api::SaslAuthenticate, 0, fields(), 0, ""), SASL_AUTHENTICATION_FAILED)
            .access(Authenticated),
    ]
}

/// Completes a transaction with the ID `acme.described` on `acme.in`.
async fn add_described_transaction(connection: &mut Connection) {
    let id = || fields().string("acme.described");
    let registered = connection.call(Api::InitProducerId, 0, &id().i32(900_000)).await;
    let holder = || id().raw(&registered[6..]);
    connection.call(Api::AddPartitionsToTxn, 0, &holder().partition("acme.in")).await;
    assert_eq!(connection.call(Api::EndTxn, 0, &holder().raw(&[1])).await[4..], [0, 0]);
}

/// The requests of a transactional producer. Its ID belongs to the tenant whose topics it writes to.
pub(super) async fn transaction_rows(fixture: &Fixture) -> Vec<Row> {
    let mut connection = Connection::open(&fixture.broker).await;
    sign_in(&mut connection, &fixture.owner).await;
    let id = || fields().string("acme.transaction");
    let register = id().i32(600_000);
    let registered = connection.call(Api::InitProducerId, 0, &register).await;
    // The producer ID and epoch.
    let producer = &registered[6..];
    let add = id().raw(producer).partition("acme.in");
    connection.call(Api::AddPartitionsToTxn, 0, &add).await;
    let add_group = id().raw(producer).string("acme.readers");
    let commit = id().string("acme.readers").raw(producer).partition("acme.in").i64(1).string("");
    let partition = 4 + fields().partition("acme.in").0.len();
    let rows = [
        row(Api::FindCoordinator, 1, id().raw(&[1]), 4, "").denied_as("transaction.register"),
        row(Api::AddPartitionsToTxn, 0, add, partition, "transaction.add"),
        row(Api::AddOffsetsToTxn, 0, add_group, 4, "transaction.add"),
        row(Api::TxnOffsetCommit, 0, commit, partition, "transaction.add"),
        row(Api::EndTxn, 0, id().raw(producer).raw(&[0]), 4, "transaction.end"),
        row(Api::InitProducerId, 0, register, 4, "transaction.register"),
    ];
    let denied = TRANSACTIONAL_ID_AUTHORIZATION_FAILED;
    rows.into_iter().map(|row| row.statuses(|statuses| statuses.foreign = denied)).collect()
}

/// The requests of administration tools, and those that are always rejected.
pub(super) fn admin_rows() -> Vec<Row> {
    let any_acl = fields().raw(&[1]).i16(-1).raw(&[1]).i16(-1).i16(-1).raw(&[1, 1]);
    let acls = || fields().repeated(1, &any_acl);
    // Flexible versions, for the group `g`.
    let heartbeat = fields().raw(b"\0\x02g\x01").i32(0).raw(&[0; 2]).i32(0).raw(&[0; 4]);
    let describe = fields().raw(b"\0\x02\x02g\0\0");
    let rejected =
        |row: Row, status| row.access(Authenticated).statuses(|statuses| statuses.allowed = status);
    vec![
        row(Api::DescribeLogDirs, 1, fields().i32(-1), 8, "topic.ls")
            .access(Authenticated)
            .shows("acme.in"),
        rejected(row(Api::CreateAcls, 1, acls(), 8, ""), INVALID_REQUEST).shows("logmill token"),
        rejected(row(Api::DeleteAcls, 1, acls(), 8, ""), INVALID_REQUEST).shows("logmill token"),
        row(Api::DescribeAcls, 1, any_acl, 4, "token.ls")
            .access(Administrator)
            .statuses(|statuses| statuses.foreign = CLUSTER_AUTHORIZATION_FAILED)
            .shows("User:"),
        row(
            Api::DescribeProducers,
            0,
            fields().raw(b"\0\x02\x08acme.in\x02").i32(0).raw(&[0; 2]),
            19,
            "fetch",
        ),
        row(
            Api::DescribeTransactions,
            0,
            fields().raw(b"\0\x02\x0facme.described\0"),
            6,
            "transaction.describe",
        )
        // TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        .statuses(|statuses| statuses.foreign = "53")
        .shows("CompleteCommit"),
        row(Api::ListTransactions, 0, fields().raw(&[0, 1, 1, 0]), 5, "transaction.ls")
            .access(Authenticated)
            .shows("acme.described"),
        rejected(row(Api::ConsumerGroupHeartbeat, 0, heartbeat, 5, ""), UNSUPPORTED_VERSION),
        rejected(row(Api::ConsumerGroupDescribe, 0, describe, 6, ""), UNSUPPORTED_VERSION),
    ]
}

fn row(api: Api, version: i16, body: Fields, error_at: usize, operation: &str) -> Row {
    let statuses = Statuses {
        allowed: "0",
        foreign: TOPIC_AUTHORIZATION_FAILED,
        revoked: "closed",
        anonymous: "closed",
    };
    let request = super::Request::Kafka(Request { api, version, body, error_at });
    let mut row = Row::new(format!("Kafka {api:?}"), request, operation, statuses);
    row.covers.push(format!("Kafka API key {}", api as i16));
    row
}

pub(super) struct Request {
    api: Api,
    version: i16,
    pub(super) body: Fields,
    /// The offset of the error code in the response. A larger one selects its last two bytes.
    error_at: usize,
}

impl Request {
    pub(super) async fn send(&self, broker: &Connector, principal: &Principal) -> Outcome {
        let mut connection = Connection::open(broker).await;
        let response = match self.api {
            Api::SaslAuthenticate => Some(sign_in(&mut connection, principal).await),
            api => {
                // A client whose token is rejected sends its request anyway.
                if principal.credentials.is_some() && !self.is_handshake() {
                    sign_in(&mut connection, principal).await;
                }
                connection.try_call(api, self.version, &self.body).await
            }
        };
        let Some(response) = response else {
            return Outcome { status: "closed".to_owned(), text: String::new() };
        };
        Outcome {
            status: response.slice(self.error_at.min(response.len() - 2)..).get_i16().to_string(),
            text: String::from_utf8_lossy(&response).into_owned(),
        }
    }

    fn is_handshake(&self) -> bool {
        matches!(self.api, Api::ApiVersions | Api::SaslHandshake)
    }
}

async fn sign_in(connection: &mut Connection, principal: &Principal) -> Bytes {
    connection.call(Api::SaslHandshake, 1, &fields().string("PLAIN")).await;
    let credentials = match principal.token() {
        "" => String::new(),
        token => format!("\0{}\0{token}", principal.name),
    };
    connection.call(Api::SaslAuthenticate, 0, &fields().bytes(credentials.as_bytes())).await
}
