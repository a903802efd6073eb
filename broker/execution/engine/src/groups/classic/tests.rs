//! Tests rebalances, session expiry, static members, and random operations.

use logmill_state::internal::GroupsRecord;
use proptest::prelude::*;

use super::super::member::assigned_partitions;
use super::super::memory::MemberMemory;
use super::super::stored::Snapshot;
use super::*;

const MS: Duration = Duration::from_millis(1);
const SESSION: Duration = Duration::from_secs(6);

fn request(member: &str) -> Join {
    Join {
        principal: Principal::Operator,
        member: member.to_owned(),
        instance: None,
        client: "c".to_owned(),
        host: [127, 0, 0, 1].into(),
        protocol_type: "consumer".to_owned(),
        protocols: vec![("range".to_owned(), Bytes::from_static(b"m"))],
        session: SESSION,
        rebalance: SESSION,
        requires_member_id: false,
    }
}

fn join(group: &mut Classic, now: Instant, member: &str) -> Result<String, MemberError> {
    group.join(now, request(member), None, |_| unreachable!("it has an id"))
}

/// A stable group of these members, the first of which is its leader.
fn stable(now: Instant, ids: &[&'static str]) -> (Classic, Instant) {
    let mut group = Classic::default();
    for id in ids {
        group.join(now, request(""), None, |_| (*id).to_owned()).unwrap();
    }
    let now = now + FIRST_JOIN_WAIT;
    let joined = group.joined(now, ids[0]).unwrap().unwrap();
    assert_eq!(
        (joined.generation, &joined.leader[..], joined.members.len()),
        (1, ids[0], ids.len())
    );
    assert_eq!(group.synced(now, ids[0], 1), Ok(None));
    let assignments = ids.iter().map(|id| ((*id).to_owned(), Bytes::from_static(id.as_bytes())));
    group.sync(now, ids[0], 1, assignments.collect()).unwrap();
    for id in ids {
        assert_eq!(group.synced(now, id, 1), Ok(Some(Bytes::from_static(id.as_bytes()))));
    }
    (group, now)
}

#[test]
fn new_member_triggers_a_rebalance_and_old_generations_cannot_commit() {
    let (mut group, now) = stable(Instant::now(), &["a", "b"]);
    assert_eq!(group.check_commit("b", 1), Ok(()));
    group.join(now, request(""), None, |_| "c".to_owned()).unwrap();
    assert_eq!(group.heartbeat(now, "a", 1), Err(MemberError::Rebalancing));
    assert_eq!(group.check_commit("b", 1), Ok(()), "it commits what it has done");
    for id in ["a", "b"] {
        assert_eq!(group.joined(now, "c"), Ok(None));
        join(&mut group, now, id).unwrap();
    }
    assert_eq!(group.joined(now, "c").unwrap().unwrap().generation, 2);
    assert_eq!(group.check_commit("b", 1), Err(MemberError::OldGeneration));
    assert_eq!(group.check_commit("b", 2), Err(MemberError::Rebalancing));
    assert_eq!(group.check_commit("", -1), Err(MemberError::Unknown));
}

#[test]
fn members_that_expire_or_do_not_rejoin_are_removed() {
    let (mut group, now) = stable(Instant::now(), &["a", "b", "c"]);
    let later = now + SESSION;
    group.heartbeat(later, "a", 1).unwrap();
    group.heartbeat(later, "b", 1).unwrap();
    assert_eq!(group.heartbeat(later + MS, "a", 1), Err(MemberError::Rebalancing));
    assert_eq!(group.heartbeat(later + MS, "c", 1), Err(MemberError::Unknown));
    join(&mut group, later + MS, "a").unwrap();
    assert_eq!(group.joined(later + MS, "a"), Ok(None));
    group.touch(later + SESSION, "b").unwrap();
    let joined = group.joined(later + SESSION + MS, "a").unwrap().unwrap();
    assert_eq!(joined.members.len(), 1);
}

#[test]
fn a_static_member_keeps_its_assignment_over_a_restart_and_fences_the_other() {
    let mut group = Classic::default();
    let now = Instant::now();
    let as_instance = |member: &str| Join { instance: Some("i".to_owned()), ..request(member) };
    group.join(now, as_instance(""), None, |_| "a".to_owned()).unwrap();
    let now = now + FIRST_JOIN_WAIT;
    assert_eq!(group.joined(now, "a").unwrap().unwrap().generation, 1);
    group.sync(now, "a", 1, vec![("a".to_owned(), Bytes::from_static(b"x"))]).unwrap();
    group.join(now, as_instance(""), None, |_| "b".to_owned()).unwrap();
    assert_eq!(group.joined(now, "b").unwrap().unwrap().generation, 1);
    assert_eq!(group.synced(now, "b", 1), Ok(Some(Bytes::from_static(b"x"))));
    assert_eq!(group.heartbeat(now, "a", 1), Err(MemberError::Unknown));
    assert_eq!(
        group.join(now, as_instance("a"), None, |_| unreachable!()),
        Err(MemberError::Fenced)
    );
    group.leave(now, "", Some("i")).unwrap();
    assert_eq!(group.state(), GroupState::Empty);
}

#[test]
fn a_static_leader_that_rejoins_reassigns_and_a_dead_one_is_replaced() {
    let mut group = Classic::default();
    let now = Instant::now();
    let as_instance = |member: &str, instance: &str| Join {
        instance: Some(instance.to_owned()),
        rebalance: SESSION / 2,
        ..request(member)
    };
    for id in ["a", "b"] {
        group.join(now, as_instance("", id), None, |_| id.to_owned()).unwrap();
    }
    let now = now + FIRST_JOIN_WAIT;
    assert_eq!(group.joined(now, "a").unwrap().unwrap().leader, "a");
    group.sync(now, "a", 1, Vec::new()).unwrap();
    // As when its topic has more partitions.
    group.join(now, as_instance("a", "a"), None, |_| unreachable!()).unwrap();
    assert_eq!(group.state(), GroupState::Rebalancing);
    group.join(now, as_instance("b", "b"), None, |_| unreachable!()).unwrap();
    assert_eq!(group.joined(now, "a").unwrap().unwrap().generation, 2);
    // Now only the other one joins, and the leader's session lasts longer than the others wait.
    group.rebalance(now);
    group.join(now, as_instance("b", "b"), None, |_| unreachable!()).unwrap();
    let joined = group.joined(now + SESSION / 2, "b").unwrap().unwrap();
    assert_eq!((&joined.leader[..], joined.members.len()), ("b", 2));
}

/// The join of a static member whose session outlasts several rebalance timeouts.
fn static_request(member: &str, instance: &str) -> Join {
    Join { instance: Some(instance.to_owned()), rebalance: SESSION / 4, ..request(member) }
}

#[test]
fn a_rebalance_waits_until_a_static_member_has_rejoined() {
    let (mut group, now) = stable(Instant::now(), &["a"]);
    group.join(now, static_request("", "i"), None, |_| "b".to_owned()).unwrap();
    join(&mut group, now, "a").unwrap();
    group.leave(now, "a", None).unwrap();
    let later = now + SESSION / 2;
    assert_eq!(group.heartbeat(later, "b", 2), Err(MemberError::Rebalancing));
    group.join(later, static_request("b", "i"), None, |_| unreachable!()).unwrap();
    let joined = group.joined(later, "b").unwrap().unwrap();
    assert_eq!((joined.generation, &joined.leader[..], joined.members.len()), (3, "b", 1));
}

#[test]
fn a_static_member_that_restarts_during_the_assignment_triggers_a_rebalance() {
    let (mut group, now) = stable(Instant::now(), &["a"]);
    group.join(now, static_request("", "i"), None, |_| "b".to_owned()).unwrap();
    join(&mut group, now, "a").unwrap();
    group.join(now, static_request("", "i"), None, |_| "c".to_owned()).unwrap();
    let stale = vec![("b".to_owned(), Bytes::from_static(b"x"))];
    assert_eq!(group.sync(now, "a", 2, stale), Err(MemberError::Rebalancing));
}

#[test]
fn members_need_a_common_protocol_and_an_id_if_they_require_one() {
    let (mut group, now) = stable(Instant::now(), &["a"]);
    let other = Join { protocols: vec![("sticky".to_owned(), Bytes::new())], ..request("") };
    assert_eq!(group.join(now, other, None, |_| "b".to_owned()), Err(MemberError::OtherProtocol));
    let other = Join { protocol_type: "connect".to_owned(), ..request("") };
    assert_eq!(group.join(now, other, None, |_| "b".to_owned()), Err(MemberError::OtherProtocol));
    let without_id = Join { requires_member_id: true, ..request("") };
    let required = Err(MemberError::IdRequired("b".to_owned()));
    assert_eq!(group.join(now, without_id, None, |_| "b".to_owned()), required);
    assert_eq!(join(&mut group, now, "x"), Err(MemberError::Unknown));
    assert_eq!(join(&mut group, now, "b"), Ok("b".to_owned()));
}

#[test]
fn truncated_assignment_yields_only_complete_partitions() {
    let assignment = Bytes::from_static(b"\0\0\0\0\0\x01\0\x01t\0\0\0\x02\0\0\0\x03\0\0\0\x04");
    let expected = [3, 4].map(|partition| ("t".parse().unwrap(), partition));
    assert_eq!(assigned_partitions(assignment.clone()), expected);
    for end in 0..assignment.len() {
        assert!(assigned_partitions(assignment.slice(..end)).len() < 2);
    }
    assert!(assigned_partitions(Bytes::from_static(&[0xff; 20])).is_empty());
}

/// A stable group in generation 2: the leader `a`, and `b` of the instance `i`.
fn with_static_member() -> (Classic, Instant) {
    let (mut group, now) = stable(Instant::now(), &["a"]);
    group.join(now, static_request("", "i"), None, |_| "b".to_owned()).unwrap();
    join(&mut group, now, "a").unwrap();
    group.sync(now, "a", 2, vec![("b".to_owned(), "x".into())]).unwrap();
    (group, now)
}

fn load(now: Instant, stored: &Snapshot) -> Classic {
    Classic::load(
        now,
        stored.generation.as_ref().unwrap(),
        &stored.members,
        &MemberMemory::default(),
    )
}

#[test]
fn a_static_member_may_restart_with_other_metadata_and_a_rejected_one_fences_nobody() {
    let (mut group, now) = with_static_member();
    let using = |name: &str| Join {
        protocols: vec![(name.to_owned(), "other".into())],
        ..static_request("", "i")
    };
    assert_eq!(
        group.join(now, using("sticky"), None, |_| "c".to_owned()),
        Err(MemberError::OtherProtocol)
    );
    assert_eq!(group.heartbeat(now, "b", 2), Ok(()));
    group.join(now, using("range"), None, |_| "c".to_owned()).unwrap();
    assert_eq!(group.synced(now, "c", 2), Ok(Some("x".into())));
    assert_eq!(
        group.join(now, static_request("a", "j"), None, |_| unreachable!()),
        Err(MemberError::Unknown)
    );
}

#[test]
fn sessions_start_again_when_a_group_is_loaded() {
    let (group, now) = with_static_member();
    let now = now + 10 * SESSION;
    let mut group = load(now, &group.snapshot());
    assert_eq!(group.heartbeat(now + SESSION, "a", 2), Ok(()));
    assert_eq!((group.check_commit("b", 2), group.check_member("b", 2)), (Ok(()), Ok(())));
    assert_eq!(group.heartbeat(now + SESSION + MS, "a", 2), Err(MemberError::Rebalancing));
    assert_eq!(group.check_commit("b", 2), Err(MemberError::Unknown));
}

#[test]
fn a_partly_saved_group_rebalances_and_has_each_instance_once() {
    let (mut group, now) = with_static_member();
    let mut stored = group.snapshot();
    group.join(now, static_request("", "i"), None, |_| "c".to_owned()).unwrap();
    let records = stored.changes_to(group.snapshot(), &"g".parse().unwrap());
    assert_eq!(records.len(), 4, "an unchanged member is not written");
    for (index, record) in records.into_iter().enumerate() {
        match record {
            GroupsRecord::Generation(_, generation) => stored.generation = generation,
            GroupsRecord::Member(_, id, Some(member)) => drop(stored.members.insert(id, member)),
            GroupsRecord::Member(_, id, None) => drop(stored.members.remove(&id)),
            _ => unreachable!(),
        }
        let loaded = load(now, &stored);
        assert_eq!(loaded.state() == GroupState::Stable, index == 3);
        assert!(loaded.members().filter(|member| member.instance.is_some()).count() <= 1);
    }
}

#[test]
fn members_that_wait_for_a_slow_one_do_not_expire_each_other() {
    let (mut group, mut now) = stable(Instant::now(), &["a", "b", "slow"]);
    for id in ["a", "b"] {
        group
            .join(now, Join { rebalance: 10 * SESSION, ..request(id) }, None, |_| unreachable!())
            .unwrap();
    }
    for _ in 0..4 {
        assert_eq!(group.heartbeat(now + SESSION / 3, "slow", 1), Err(MemberError::Rebalancing));
        now = group.next_poll(now, "a").unwrap() + MS;
        assert_eq!((group.joined(now, "a"), group.joined(now, "b")), (Ok(None), Ok(None)));
    }
}

proptest! {
    /// Whatever members do, and however late, only those of the newest generation commit, and the group settles.
    #[test]
    fn only_the_newest_generation_commits(steps in prop::collection::vec((0..4_usize, 0..5_u8, 0..2500_u64), 1..80)) {
        const IDS: [&str; 4] = ["a", "b", "c", "d"];
        let mut group = Classic::default();
        let mut now = Instant::now();
        let mut generations = [0; 4];
        for (number, what, ms) in steps {
            now += MS * u32::try_from(ms).unwrap();
            let id = IDS[number];
            match what {
                0 => drop(group.leave(now, id, None)),
                1 | 2 => {
                    if join(&mut group, now, id) == Err(MemberError::Unknown) {
                        group.join(now, request(""), None, |_| id.to_owned()).unwrap();
                    }
                }
                3 => {
                    if let Ok(Some(joined)) = group.joined(now, id) {
                        generations[number] = joined.generation;
                        let _ = group.sync(now, id, joined.generation, Vec::new());
                    }
                }
                _ => drop(group.heartbeat(now, id, generations[number])),
            }
            let newest = group.generation;
            for (id, generation) in IDS.iter().zip(generations) {
                prop_assert!(group.check_commit(id, generation).is_err() || generation == newest);
            }
        }
        // The remaining members follow the protocol.
        for _ in 0..3 {
            let members: Vec<String> = group.members.keys().cloned().collect();
            for id in &members {
                let generation = group.generation;
                if group.heartbeat(now, id, generation) == Err(MemberError::Rebalancing) {
                    let _ = join(&mut group, now, id);
                }
            }
            now += FIRST_JOIN_WAIT;
            for id in &members {
                if let Ok(Some(joined)) = group.joined(now, id) {
                    let _ = group.sync(now, id, joined.generation, Vec::new());
                }
            }
        }
        prop_assert_ne!(group.state(), GroupState::Rebalancing);
    }
}
