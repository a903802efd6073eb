//! Membership in groups.

use std::collections::HashSet;
use std::time::Duration;

use logmill_engine::{ClassicGroup, Error, Join, Joined, MemberError};
use logmill_model::{GroupName, GroupState, Right};
use tokio::task::yield_now;

use super::NO_OPERATIONS;
use crate::error::{self, GROUP_AUTHORIZATION_FAILED, INVALID_GROUP_ID, NONE, NOT_COORDINATOR};
use crate::messages::{
    Assignment, DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest,
    DescribeGroupsResponse, DescribedGroup, DescribedMember, GroupResult, HeartbeatRequest,
    HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, JoinProtocol, JoinedMember,
    LeaveGroupRequest, LeaveGroupResponse, LeavingMember, LeftMember, ListGroupsRequest,
    ListGroupsResponse, ListedGroup, SyncGroupRequest, SyncGroupResponse,
};
use crate::session::Session;

/// A group that the client may use, or the number of the error.
pub(super) fn group(session: &Session, name: &str) -> Result<GroupName, i16> {
    let principal = session.principal.as_ref().ok_or(GROUP_AUTHORIZATION_FAILED)?;
    session.engine().require_first_shard().map_err(|_| NOT_COORDINATOR)?;
    let group = name.parse().map_err(|_| INVALID_GROUP_ID)?;
    session.engine().authorize_group(principal, &group).map_err(|_| GROUP_AUTHORIZATION_FAILED)?;
    Ok(group)
}

/// A group of which the client may consume all topics.
fn whole_group(session: &Session, name: &str) -> Result<GroupName, i16> {
    let group = group(session, name)?;
    let topics = session.engine().topics_of_group(&group);
    let is_allowed = topics.iter().all(|topic| session.allows(Right::Consume, topic));
    if is_allowed { Ok(group) } else { Err(GROUP_AUTHORIZATION_FAILED) }
}

/// The number of an error for a member. A static one learns that another client has taken its place, since it would
/// otherwise join again, and both would do so forever.
pub(super) fn of_member(
    session: &Session,
    group: &GroupName,
    instance: Option<&str>,
    error: &Error,
) -> i16 {
    let is_unknown = matches!(error, Error::Member(MemberError::Unknown)) && instance.is_some();
    let found = if is_unknown { session.engine().classic_group(group) } else { None };
    match found.is_some_and(|it| it.members.iter().any(|it| it.instance.as_deref() == instance)) {
        true => error::of_engine(&Error::Member(MemberError::Fenced)),
        false => error::of_engine(error),
    }
}

fn duration(ms: i32) -> Duration {
    Duration::from_millis(u64::try_from(ms).unwrap_or(0))
}

pub(crate) async fn join_group(
    session: &mut Session,
    version: i16,
    request: JoinGroupRequest,
) -> JoinGroupResponse {
    let session_time = duration(request.session_ms);
    let Some(principal) = session.principal.clone() else {
        return JoinGroupResponse {
            error: GROUP_AUTHORIZATION_FAILED,
            ..JoinGroupResponse::default()
        };
    };
    let join = Join {
        principal,
        member: request.member.clone(),
        instance: request.instance,
        client: session.client.clone(),
        protocol_type: request.protocol_type,
        protocols: request
            .protocols
            .into_iter()
            .map(|JoinProtocol { name, metadata }| (name, metadata))
            .collect(),
        session: session_time,
        rebalance: if version == 0 { session_time } else { duration(request.rebalance_ms) },
        asks_for_id: version >= 4,
    };
    let joined = match group(session, &request.group) {
        Ok(group) => session.engine().join_group(&group, join).await.map_err(|error| match error {
            Error::Member(MemberError::IdRequired(id)) => {
                (error::of_engine(&Error::Member(MemberError::IdRequired(id.clone()))), id)
            }
            error => (error::of_engine(&error), request.member),
        }),
        Err(error) => Err((error, request.member)),
    };
    match joined {
        Ok(Joined { member, generation, protocol_type, protocol, leader, members }) => {
            let joined = |(id, instance, metadata)| JoinedMember { id, instance, metadata };
            JoinGroupResponse {
                throttle_ms: 0,
                error: NONE,
                generation,
                protocol_type: Some(protocol_type),
                protocol,
                leader,
                member,
                members: members.into_iter().map(joined).collect(),
            }
        }
        Err((error, member)) => {
            JoinGroupResponse { error, generation: -1, member, ..JoinGroupResponse::default() }
        }
    }
}

pub(crate) async fn sync_group(
    session: &mut Session,
    _: i16,
    request: SyncGroupRequest,
) -> SyncGroupResponse {
    let assignments = request.assignments.into_iter();
    let assignments = assignments.map(|Assignment { member, assignment }| (member, assignment));
    let member = (&request.member[..], request.generation);
    let principal = session.principal.as_ref().ok_or(GROUP_AUTHORIZATION_FAILED);
    let synced = match group(session, &request.group).and_then(|group| Ok((principal?, group))) {
        Ok((principal, group)) => {
            let synced =
                session.engine().sync_group(principal, &group, member, assignments.collect()).await;
            synced.map_err(|error| of_member(session, &group, request.instance.as_deref(), &error))
        }
        Err(error) => Err(error),
    };
    let (protocol_type, protocol) = (request.protocol_type, request.protocol);
    match synced {
        Ok(assignment) => {
            SyncGroupResponse { throttle_ms: 0, error: NONE, protocol_type, protocol, assignment }
        }
        Err(error) => SyncGroupResponse { error, ..SyncGroupResponse::default() },
    }
}

pub(crate) async fn heartbeat(
    session: &mut Session,
    _: i16,
    request: HeartbeatRequest,
) -> HeartbeatResponse {
    let beat = group(session, &request.group).and_then(|group| {
        let beat = session.engine().group_heartbeat(&group, &request.member, request.generation);
        beat.map_err(|error| of_member(session, &group, request.instance.as_deref(), &error))
    });
    HeartbeatResponse { throttle_ms: 0, error: beat.err().unwrap_or(NONE) }
}

pub(crate) async fn leave_group(
    session: &mut Session,
    version: i16,
    request: LeaveGroupRequest,
) -> LeaveGroupResponse {
    let group = match group(session, &request.group) {
        Ok(group) => group,
        Err(error) => return LeaveGroupResponse { error, ..LeaveGroupResponse::default() },
    };
    let leave = |member: &str, instance: Option<&str>| {
        let left = session.engine().leave_classic_group(&group, member, instance);
        left.err().map_or(NONE, |error| error::of_engine(&error))
    };
    if version < 3 {
        let error = leave(&request.member, None);
        return LeaveGroupResponse { error, ..LeaveGroupResponse::default() };
    }
    let left = |LeavingMember { member, instance }| {
        let error = leave(&member, instance.as_deref());
        LeftMember { member, instance, error }
    };
    LeaveGroupResponse {
        throttle_ms: 0,
        error: NONE,
        members: request.members.into_iter().map(left).collect(),
    }
}

fn state(state: GroupState) -> String {
    let name = match state {
        GroupState::Empty => "Empty",
        GroupState::Rebalancing => "PreparingRebalance",
        GroupState::Stable => "Stable",
    };
    name.to_owned()
}

pub(crate) async fn list_groups(
    session: &mut Session,
    _: i16,
    request: ListGroupsRequest,
) -> ListGroupsResponse {
    if !session.has(Right::Consume) {
        let error = GROUP_AUTHORIZATION_FAILED;
        return ListGroupsResponse { error, ..ListGroupsResponse::default() };
    }
    let mut groups = Vec::new();
    for name in session.engine().group_names() {
        if whole_group(session, name.as_str()).is_err() {
            continue;
        }
        let group = session.engine().classic_group(&name);
        let state = state(group.as_ref().map_or(GroupState::Empty, |it| it.state));
        if request.states.is_empty() || request.states.contains(&state) {
            let protocol_type = group.map_or_else(|| "consumer".to_owned(), |it| it.protocol_type);
            groups.push(ListedGroup { group: name.to_string(), protocol_type, state });
        }
    }
    ListGroupsResponse { throttle_ms: 0, error: NONE, groups }
}

pub(crate) async fn describe_groups(
    session: &mut Session,
    _: i16,
    request: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    let describe = |name: String| {
        let found = whole_group(session, &name);
        let found = found.map(|group| (session.engine().classic_group(&group), group));
        let nothing =
            DescribedGroup { group: name, operations: NO_OPERATIONS, ..DescribedGroup::default() };
        match found {
            Ok((Some(group), _)) => described(nothing, group),
            Ok((None, group)) => {
                // As for groups that have ended.
                let is_known = session.engine().has_offsets(&group);
                let state = if is_known { "Empty" } else { "Dead" };
                DescribedGroup { state: state.to_owned(), ..nothing }
            }
            Err(error) => DescribedGroup { error, ..nothing },
        }
    };
    let mut groups = Vec::new();
    // Each once: a repeated name would multiply the metadata of its members.
    let mut seen = HashSet::new();
    for name in request.groups.iter().filter(|name| seen.insert(*name)) {
        groups.push(describe(name.clone()));
        // Others have their turn.
        yield_now().await;
    }
    DescribeGroupsResponse { throttle_ms: 0, groups }
}

fn described(nothing: DescribedGroup, group: ClassicGroup) -> DescribedGroup {
    let members = group.members.into_iter().map(|it| DescribedMember {
        id: it.id,
        instance: it.instance,
        client: it.client,
        host: String::new(),
        metadata: it.metadata,
        assignment: it.assignment,
    });
    DescribedGroup {
        state: state(group.state),
        protocol_type: group.protocol_type,
        protocol: group.protocol,
        members: members.collect(),
        ..nothing
    }
}

pub(crate) async fn delete_groups(
    session: &mut Session,
    _: i16,
    request: DeleteGroupsRequest,
) -> DeleteGroupsResponse {
    let mut groups = Vec::new();
    for name in request.groups {
        let deleted = match whole_group(session, &name) {
            Ok(group) => {
                let deleted = session.engine().delete_group(&group, None).await;
                deleted.map_err(|error| error::of_engine(&error))
            }
            Err(error) => Err(error),
        };
        groups.push(GroupResult { group: name, error: deleted.err().unwrap_or(NONE) });
    }
    DeleteGroupsResponse { throttle_ms: 0, groups }
}
