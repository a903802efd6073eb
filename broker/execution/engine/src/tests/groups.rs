//! Tests what a restart keeps of a group's members, and how long an idle group keeps its offsets.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use logmill_model::{BudgetKind, GroupName, Offset, PartitionId, Right, Rights, TopicPolicy};
use logmill_state::budget::Holder;
use logmill_wire::{GroupPoll, Mode, TopicPartition};

use super::processed::{back_up_and_restore, start_on_disk};
use super::{DAY, Machine, create, left, send, topic};
use crate::limits::{IDLE_GROUPS_BYTES_MAX, MEMBER_BYTES_MAX};
use crate::{
    CommittedOffset, Committer, Engine, Error, Join, Joined, MemberError, Principal, Token,
};

const DEADLINE: Duration = Duration::from_secs(90);

fn name() -> GroupName {
    "g".parse().unwrap()
}

fn request(member: &str) -> Join {
    Join {
        principal: Principal::Operator,
        member: member.to_owned(),
        instance: None,
        client: "c".to_owned(),
        host: [127, 0, 0, 1].into(),
        protocol_type: "connect".to_owned(),
        protocols: vec![("default".to_owned(), Bytes::new())],
        session: DEADLINE,
        rebalance: DEADLINE,
        requires_member_id: false,
    }
}

async fn join(engine: &Engine, request: Join) -> Joined {
    Box::pin(engine.groups().join(&name(), request)).await.unwrap()
}

/// Assigns this many bytes to each member.
async fn sync(engine: &Engine, leader: &Joined, bytes: usize) -> Result<Bytes, Error> {
    let all = leader.members.iter().map(|(id, ..)| (id.clone(), vec![1; bytes].into())).collect();
    Box::pin(engine.groups().sync(
        &Principal::Operator,
        &name(),
        (&leader.member, leader.generation),
        all,
    ))
    .await
}

async fn commit(engine: &Engine, by: Committer<'_>) {
    let partition = TopicPartition { topic: topic(), partition: 0 };
    let offset = CommittedOffset {
        partition,
        offset: Some(Offset::ZERO),
        metadata: String::new(),
        leader_epoch: None,
    };
    Box::pin(engine.groups().commit_offsets(&Principal::Operator, &name(), by, vec![offset]))
        .await
        .unwrap();
}

async fn restart(machine: &Machine, engine: Engine) -> Engine {
    engine.shutdown().await.unwrap();
    drop(engine);
    Box::pin(machine.start()).await
}

fn has_records(engine: &Engine) -> bool {
    let stored = engine.topics().db.views.groups();
    !stored.generations.is_empty() || !stored.members.is_empty()
}

#[tokio::test]
async fn a_generation_is_not_reused_until_its_group_is_deleted() {
    let machine = Machine::new();
    let engine = Box::pin(machine.start()).await;
    create(&engine, TopicPolicy::default()).await;
    let first = join(&engine, request("")).await;

    let engine = restart(&machine, engine).await;
    assert!(matches!(sync(&engine, &first, 1).await, Err(Error::Member(MemberError::Rebalancing))));
    let second = join(&engine, request(&first.member)).await;
    sync(&engine, &second, 1).await.unwrap();
    commit(&engine, Committer::Classic(&first.member, 2)).await;
    engine.groups().leave_classic(&name(), &[(&first.member, None)]).await.unwrap();

    let engine = restart(&machine, engine).await;
    commit(&engine, Committer::Classic("", -1)).await;
    let third = join(&engine, request("")).await;
    assert_eq!((third.generation, third.members.len()), (4, 1));
    engine.groups().leave_classic(&name(), &[(&third.member, None)]).await.unwrap();
    Box::pin(engine.groups().delete(&name(), &Mode::Force)).await.unwrap();
    assert!(!has_records(&engine) && engine.groups().describe_classic(&name()).is_none());
    engine.shutdown().await.unwrap();
}

/// Lets this many days pass, and returns whether the group then survives the check for idle groups.
async fn survives(machine: &Machine, engine: &Engine, days: u64, bytes_max: usize) -> bool {
    machine.mock_clock.advance(days * DAY);
    left(engine).await;
    Box::pin(engine.groups().expire_idle(bytes_max)).await;
    engine.groups().is_stored(&name())
}

#[tokio::test]
async fn an_idle_kafka_group_keeps_its_offsets_until_its_records_are_removed() {
    let machine = Machine::new();
    let engine = Box::pin(machine.start()).await;
    create(&engine, TopicPolicy { retention_time_ms: Some(90 * DAY), ..TopicPolicy::default() })
        .await;
    send(&engine, "a").await;
    let joined = join(&engine, request("")).await;
    sync(&engine, &joined, 1).await.unwrap();
    commit(&engine, Committer::Classic(&joined.member, joined.generation)).await;
    engine.groups().leave_classic(&name(), &[(&joined.member, None)]).await.unwrap();

    assert!(survives(&machine, &engine, 89, IDLE_GROUPS_BYTES_MAX).await);
    assert!(!survives(&machine, &engine, 2, IDLE_GROUPS_BYTES_MAX).await);
    engine.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_idle_group_that_can_report_its_removed_records_is_deleted_only_for_memory() {
    let machine = Machine::new();
    let engine = Box::pin(machine.start()).await;
    create(&engine, TopicPolicy { retention_time_ms: Some(DAY), ..TopicPolicy::default() }).await;
    send(&engine, "a").await;
    commit(&engine, Committer::Member(None)).await;

    assert!(survives(&machine, &engine, 29, 0).await);
    assert!(survives(&machine, &engine, 365, IDLE_GROUPS_BYTES_MAX).await);
    assert_eq!(engine.groups().describe(&name()).await.unwrap().partitions[0].removed, 1);
    assert!(!survives(&machine, &engine, 0, 0).await);
    engine.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_group_rebalances_while_the_budget_admits_no_new_member() {
    let machine = Machine::new();
    let engine = Box::pin(machine.start()).await;
    let first = join(&engine, request("")).await;
    let mut others = engine.topics().db.account(BudgetKind::Clients, Holder::Token("x".to_owned()));
    others.set(1 << 50);
    let again = join(&engine, request(&first.member)).await;
    sync(&engine, &again, 1000).await.unwrap();
    let rejected = Box::pin(engine.groups().join(&name(), request(""))).await;
    assert!(matches!(rejected, Err(Error::Member(MemberError::Memory))));
    engine.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_group_may_be_larger_than_a_commit() {
    let machine = Machine::new();
    let engine = Box::pin(machine.start()).await;
    let large = |member: &str| Join {
        protocols: vec![("default".to_owned(), vec![0; MEMBER_BYTES_MAX - 100].into())],
        ..request(member)
    };
    let first = join(&engine, large("")).await.member;
    let joined = join_all(["", "", "", "", &first].map(|id| join(&engine, large(id)))).await;
    assert!(matches!(
        sync(&engine, &joined[4], MEMBER_BYTES_MAX + 1).await,
        Err(Error::Member(MemberError::Full))
    ));
    sync(&engine, &joined[4], MEMBER_BYTES_MAX).await.unwrap();
    let before = engine.groups().describe_classic(&name()).unwrap().members;

    let engine = restart(&machine, engine).await;
    assert!(engine.groups().describe_classic(&name()).unwrap().members == before);
    for member in joined {
        engine.groups().heartbeat(&name(), &member.member, 2).unwrap();
    }
    engine.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_loaded_group_admits_the_same_tokens() {
    let tenant = |pattern: &str| {
        let rights = Rights {
            allow: [Right::Consume].into(),
            topic: pattern.parse().unwrap(),
            ..Rights::all()
        };
        Principal::Token(Token::transient("tenant".parse().unwrap(), rights))
    };
    let machine = Machine::new();
    let engine = Box::pin(machine.start()).await;
    join(&engine, Join { principal: tenant("a.*"), ..request("") }).await;
    let engine = restart(&machine, engine).await;
    engine.groups().authorize(&tenant("a.*"), &name()).unwrap();
    engine.groups().authorize(&tenant("b.*"), &name()).unwrap_err();
    engine.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_expired_member_is_deleted_without_a_request() {
    let machine = Machine::new();
    let engine = Box::pin(machine.start()).await;
    let mut changes = engine.topics().db.views.watch(PartitionId::GROUPS);
    join(&engine, Join { session: Duration::from_millis(1500), ..request("") }).await;
    let deleted = async {
        while has_records(&engine) {
            changes.changed().await.unwrap();
        }
    };
    tokio::time::timeout(DEADLINE, deleted).await.unwrap();
    engine.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_restored_backup_has_no_members() {
    let [data, backup] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let engine = start_on_disk(data.path()).await;
    let joined = join(&engine, request("")).await;
    back_up_and_restore(&engine, backup.path()).await;
    engine.shutdown().await.unwrap();

    let engine = start_on_disk(backup.path()).await;
    assert!(matches!(sync(&engine, &joined, 1).await, Err(Error::Member(MemberError::Unknown))));
    assert!(!has_records(&engine));
    engine.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_restart_gives_no_partition_a_second_owner() {
    let poll = async |engine: &Engine, member: &str, wait_ms| {
        let poll = GroupPoll {
            group: name(),
            member: member.to_owned(),
            client: "c".to_owned(),
            topics: vec![topic()],
            owned: Vec::new(),
            wait_ms,
        };
        Box::pin(engine.groups().poll(&Principal::Operator, &poll)).await.unwrap().partitions.len()
    };
    let machine = Machine::new();
    let engine = Box::pin(machine.start()).await;
    create(&engine, TopicPolicy::default()).await;
    assert_eq!(poll(&engine, "owner", 2000).await, 1);

    let engine = restart(&machine, engine).await;
    assert_eq!(poll(&engine, "new", 300).await, 0);
    commit(&engine, Committer::Member(Some("owner"))).await;
    engine.groups().leave(&name(), "owner").await.unwrap();

    let engine = restart(&machine, engine).await;
    assert_eq!(poll(&engine, "new", 0).await, 1);
    engine.shutdown().await.unwrap();
}
