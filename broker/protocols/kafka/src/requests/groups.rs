//! Handles the requests that join, leave, list, describe and delete consumer groups.

use std::collections::HashSet;
use std::time::Duration;

use logmill_model::GroupName;
use logmill_service::{ClassicGroup, Group, GroupError, Join, Joined, MemberError, ops};
use logmill_wire::{GroupState, Mode};
use tokio::task::yield_now;

use super::NO_OPERATIONS;
use super::acls::group_operations;
use crate::error::{self, INVALID_GROUP_ID, NONE};
use crate::messages::{
    Assignment, DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest,
    DescribeGroupsResponse, DescribedGroup, DescribedMember, GroupResult, HeartbeatRequest,
    HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, JoinProtocol, JoinedMember,
    LeaveGroupRequest, LeaveGroupResponse, LeavingMember, LeftMember, ListGroupsRequest,
    ListGroupsResponse, ListedGroup, SyncGroupRequest, SyncGroupResponse,
};
use crate::session::Session;

pub(super) fn parse_group(name: &str) -> Result<GroupName, i16> {
    name.parse().map_err(|_| INVALID_GROUP_ID)
}

/// Opens the group `name` for the client. `operation` names the request in the authorization check.
pub(super) fn open_group(
    session: &Session,
    operation: &'static str,
    name: &str,
) -> Result<Group, i16> {
    session.caller().groups().open(operation, parse_group(name)?).map_err(error::group_code)
}

/// Maps the error of a group member's request to a Kafka error code. A static member, which has an
/// `instance` ID, is told if it was replaced; otherwise it and its replacement would rejoin
/// forever.
pub(super) fn member_error(group: &Group, instance: Option<&str>, error: GroupError) -> i16 {
    match error {
        GroupError::Member(MemberError::Unknown)
            if instance.is_some_and(|id| group.has_instance(id)) =>
        {
            error::FENCED_INSTANCE_ID
        }
        GroupError::Member(error) => error::member_code(&error),
        GroupError::Fault(fault) => error::group_code(fault),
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
    if let Some(reason) = &request.reason {
        tracing::debug!(group = ?request.group, ?reason, "a member is joining");
    }
    let session_time = duration(request.session_ms);
    let join = Join {
        principal: session.caller().identity().principal().clone(),
        member: request.member.clone(),
        instance: request.instance.clone(),
        client: session.client.clone(),
        host: session.peer.address.ip().to_canonical(),
        protocol_type: request.protocol_type,
        protocols: request
            .protocols
            .into_iter()
            .map(|JoinProtocol { name, metadata }| (name, metadata))
            .collect(),
        session: session_time,
        rebalance: if version == 0 { session_time } else { duration(request.rebalance_ms) },
        requires_member_id: version >= 4,
    };

    let joined = match open_group(session, "group.join", &request.group) {
        Ok(group) => group.join(join).await.map_err(|error| {
            let member = match &error {
                GroupError::Member(MemberError::IdRequired(id)) => id.clone(),
                _ => request.member,
            };
            (member_error(&group, request.instance.as_deref(), error), member)
        }),
        Err(error) => Err((error, request.member)),
    };

    match joined {
        Ok(Joined {
            member,
            generation,
            protocol_type,
            protocol,
            leader,
            replaced_leader,
            members,
            ..
        }) => {
            let skip_assignment = replaced_leader.is_some();
            // Before KIP-814, a leader skips the assignment only if it believes that it is a
            // follower.
            let (leader, members) = match replaced_leader {
                Some(replaced) if version < 9 => (replaced, Vec::new()),
                _ => (leader, members),
            };
            let joined = |(id, instance, metadata)| JoinedMember { id, instance, metadata };
            JoinGroupResponse {
                throttle_ms: 0,
                error: NONE,
                generation,
                protocol_type: Some(protocol_type),
                protocol,
                leader,
                skip_assignment,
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
    let synced = match open_group(session, "group.sync", &request.group) {
        Ok(group) => {
            let synced =
                group.sync(&request.member, request.generation, assignments.collect()).await;
            synced.map_err(|error| member_error(&group, request.instance.as_deref(), error))
        }
        Err(error) => Err(error),
    };
    let protocol_type = request.protocol_type;
    let protocol = request.protocol;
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
    let beat = async {
        let group = open_group(session, "group.heartbeat", &request.group)?;
        let beat = group.heartbeat(&request.member, request.generation).await;
        beat.map_err(|error| member_error(&group, request.instance.as_deref(), error))
    };
    HeartbeatResponse { throttle_ms: 0, error: beat.await.err().unwrap_or(NONE) }
}

pub(crate) async fn leave_group(
    session: &mut Session,
    version: i16,
    request: LeaveGroupRequest,
) -> LeaveGroupResponse {
    let group = match open_group(session, "group.leave", &request.group) {
        Ok(group) => group,
        Err(error) => return LeaveGroupResponse { error, ..LeaveGroupResponse::default() },
    };
    let leaving: Vec<_> = if version < 3 {
        vec![(request.member.as_str(), None)]
    } else {
        let members = request.members.iter();
        members.map(|leaving| (leaving.member.as_str(), leaving.instance.as_deref())).collect()
    };

    let results = match group.leave(&leaving).await {
        Ok(results) => results,
        Err(error) => {
            let error = member_error(&group, None, error);
            return LeaveGroupResponse { error, ..LeaveGroupResponse::default() };
        }
    };

    let mut errors =
        results.iter().map(|left| left.as_ref().err().map_or(NONE, error::member_code));
    if version < 3 {
        let error = errors.next().unwrap_or(NONE);
        return LeaveGroupResponse { error, ..LeaveGroupResponse::default() };
    }
    let left = |(LeavingMember { member, instance }, error)| LeftMember { member, instance, error };
    let members = request.members.into_iter().zip(errors).map(left).collect();
    LeaveGroupResponse { throttle_ms: 0, error: NONE, members }
}

fn state(state: GroupState) -> String {
    let name = match state {
        GroupState::Empty => "Empty",
        GroupState::Rebalancing => "PreparingRebalance",
        GroupState::Stable => "Stable",
        GroupState::Unlisted => "Unknown",
    };
    name.to_owned()
}

pub(crate) async fn list_groups(
    session: &mut Session,
    _: i16,
    request: ListGroupsRequest,
) -> ListGroupsResponse {
    let groups = match session.caller().groups().list().await {
        Ok(groups) => groups.into_iter().map(|(name, group)| ListedGroup {
            group: name.to_string(),
            protocol_type: group.protocol_type,
            state: state(group.state),
            kind: "classic".to_owned(),
        }),
        Err(fault) => {
            return ListGroupsResponse {
                error: error::group_code(fault),
                ..ListGroupsResponse::default()
            };
        }
    };

    let passes = |filter: &[String], value: &str| {
        filter.is_empty() || filter.iter().any(|wanted| wanted.eq_ignore_ascii_case(value))
    };
    let groups = groups
        .filter(|group| {
            passes(&request.states, &group.state) && passes(&request.kinds, &group.kind)
        })
        .collect();
    ListGroupsResponse { throttle_ms: 0, error: NONE, groups }
}

pub(crate) async fn describe_groups(
    session: &mut Session,
    _: i16,
    request: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    let caller = session.caller();
    let mut groups = Vec::new();
    // Deduplicate: a repeated name would multiply the member metadata.
    let mut seen = HashSet::new();
    for name in request.groups.iter().filter(|name| seen.insert(*name)) {
        let found = match parse_group(name) {
            Ok(group) => caller.groups().describe(&group).await.map_err(error::group_code),
            Err(error) => Err(error),
        };
        let operations = match parse_group(name) {
            Ok(group) if request.operations && found.is_ok() => {
                group_operations(caller.groups().may_reset(&group))
            }
            _ => NO_OPERATIONS,
        };
        let base = DescribedGroup { group: name.clone(), operations, ..DescribedGroup::default() };
        groups.push(match found {
            Ok(Some(group)) => describe(base, group),
            Ok(None) => DescribedGroup { state: "Dead".to_owned(), ..base },
            Err(error) => DescribedGroup { error, ..base },
        });
        yield_now().await;
    }
    DescribeGroupsResponse { throttle_ms: 0, groups }
}

fn describe(base: DescribedGroup, group: ClassicGroup) -> DescribedGroup {
    let members = group.members.into_iter().map(|member| DescribedMember {
        id: member.id,
        instance: member.instance,
        client: member.client,
        host: format!("/{}", member.host),
        metadata: member.metadata,
        assignment: member.assignment,
    });
    DescribedGroup {
        state: state(group.state),
        protocol_type: group.protocol_type,
        protocol: group.protocol,
        members: members.collect(),
        ..base
    }
}

pub(crate) async fn delete_groups(
    session: &mut Session,
    _: i16,
    request: DeleteGroupsRequest,
) -> DeleteGroupsResponse {
    let mut groups = Vec::new();
    for name in request.groups {
        let deleted = match parse_group(&name) {
            Ok(group) => session
                .caller()
                .call(ops::GroupDelete { group, mode: Mode::Force })
                .await
                .map_err(error::group_code),
            Err(error) => Err(error),
        };
        groups.push(GroupResult { group: name, error: deleted.err().unwrap_or(NONE) });
    }
    DeleteGroupsResponse { throttle_ms: 0, groups }
}
