//! Shows the grants of tokens as ACLs and as authorized operations.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{ResourceKind, Right, Rights, TopicPattern};
use logmill_service::{Fault, Permission, clock, ops};

use crate::error::{
    self, ApiError, CLUSTER_AUTHORIZATION_FAILED, INVALID_REQUEST, TOPIC_AUTHORIZATION_FAILED,
};
use crate::messages::{
    Acl, AclFilter, AclResource, AlterAclsRequest, CreateAclsResponse, CreatedAcl,
    DeleteAclsResponse, DeletedAcls, DescribeAclsResponse,
};
use crate::session::Session;

/// Matches every resource type, pattern type, operation or permission.
const ANY: i8 = 1;

// Resource types.
const TOPIC: i8 = 2;
const GROUP: i8 = 3;
const CLUSTER: i8 = 4;
const TRANSACTIONAL_ID: i8 = 5;

// Pattern types. MATCH selects the ACLs that apply to a name.
const MATCH: i8 = 2;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;

// Operations.
const ALL: i8 = 2;
const READ: i8 = 3;
const WRITE: i8 = 4;
const CREATE: i8 = 5;
const DELETE: i8 = 6;
const ALTER: i8 = 7;
const DESCRIBE: i8 = 8;
const DESCRIBE_CONFIGS: i8 = 10;
const ALTER_CONFIGS: i8 = 11;
const IDEMPOTENT_WRITE: i8 = 12;

/// The only permission of a grant.
const ALLOW: i8 = 3;

const READ_ONLY: &str = "ACLs are a read-only view of the grants of tokens; change them with `logmill token create`, `logmill token alter` or `logmill token revoke`";

/// The authorized operations on a group that the client may describe: one right covers all three.
pub(super) const GROUP_OPERATIONS: i32 = (1 << READ) | (1 << DELETE) | (1 << DESCRIBE);

fn bits(is_allowed: bool, operations: &[i8]) -> i32 {
    operations.iter().map(|operation| i32::from(is_allowed) << *operation).sum()
}

/// The authorized operations on a topic that the client may describe.
pub(super) fn topic_operations(rights: &Rights, topic: &str) -> i32 {
    let allows = |right| rights.allows_name(right, ResourceKind::Topic, topic);
    bits(true, &[DESCRIBE, DESCRIBE_CONFIGS])
        | bits(allows(Right::Consume), &[READ])
        | bits(allows(Right::Produce), &[WRITE])
        | bits(allows(Right::Admin), &[CREATE, DELETE, ALTER, ALTER_CONFIGS])
}

/// The authorized operations on the cluster.
pub(super) fn cluster_operations(rights: &Rights) -> i32 {
    bits(true, &[DESCRIBE_CONFIGS])
        | bits(rights.is_administrator(), &[DESCRIBE])
        | bits(rights.allows_everywhere(Right::Admin), &[CREATE])
        | bits(rights.has(Right::Produce), &[IDEMPOTENT_WRITE])
}

/// The resource type, pattern and operation of each ACL of a token.
fn entries(rights: &Rights) -> Vec<(i8, TopicPattern, i8)> {
    let mut entries: Vec<(i8, TopicPattern, i8)> = Vec::new();
    for (right, operation) in [
        (Right::Admin, ALL),
        (Right::Consume, READ),
        (Right::Produce, WRITE),
        (Right::Deploy, DESCRIBE),
    ] {
        for pattern in rights.patterns(right, ResourceKind::Topic) {
            if !entries.contains(&(TOPIC, pattern.clone(), ALL)) {
                entries.push((TOPIC, pattern.clone(), operation));
            }
        }
    }
    for (right, kind, resource, operation) in [
        (Right::Consume, ResourceKind::Group, GROUP, READ),
        (Right::Produce, ResourceKind::Producer, TRANSACTIONAL_ID, WRITE),
    ] {
        if rights.has(right) {
            let mut patterns: Vec<_> = rights.patterns(right, kind).cloned().collect();
            // A token without grants of a kind may use any name.
            if patterns.is_empty() {
                patterns.push(TopicPattern::all());
            }
            entries.extend(patterns.into_iter().map(|pattern| (resource, pattern, operation)));
        }
    }
    if rights.is_administrator() {
        entries.extend("kafka-cluster".parse().ok().map(|name: TopicPattern| (CLUSTER, name, ALL)));
    }
    entries
}

/// Returns Kafka's name and pattern type. A pattern that Kafka cannot express is shown as a literal.
fn resource_name(pattern: &TopicPattern) -> (&str, i8) {
    match pattern.as_str().strip_suffix('*') {
        Some(prefix) if !prefix.is_empty() && !prefix.contains('*') => (prefix, PREFIXED),
        _ => (pattern.as_str(), LITERAL),
    }
}

fn selects(filter: &AclFilter, principal: &str, entry: &(i8, TopicPattern, i8)) -> bool {
    let (resource, pattern, operation) = entry;
    let (name, pattern_type) = resource_name(pattern);
    let has_name = filter.name.as_deref().is_none_or(|wanted| match filter.pattern_type {
        MATCH => pattern.matches(wanted),
        _ => wanted == name,
    });
    has_name
        && [ANY, *resource].contains(&filter.resource)
        && [ANY, MATCH, pattern_type].contains(&filter.pattern_type)
        && [ANY, *operation].contains(&filter.operation)
        && [ANY, ALLOW].contains(&filter.permission)
        && filter.principal.as_deref().is_none_or(|wanted| wanted == principal)
        && filter.host.as_deref().is_none_or(|wanted| wanted == "*")
}

pub(crate) async fn describe_acls(
    session: &mut Session,
    _: i16,
    filter: AclFilter,
) -> DescribeAclsResponse {
    match find(session, &filter).await {
        Ok(resources) => DescribeAclsResponse { resources, ..DescribeAclsResponse::default() },
        Err((error, text)) => {
            DescribeAclsResponse { error, text, ..DescribeAclsResponse::default() }
        }
    }
}

async fn find(session: &Session, filter: &AclFilter) -> Result<Vec<AclResource>, ApiError> {
    let reject = |fault: Fault| match error::code(fault.clone()) {
        TOPIC_AUTHORIZATION_FAILED => (CLUSTER_AUTHORIZATION_FAILED, Some(fault.text)),
        code => (code, Some(fault.text)),
    };
    let caller = session.caller();
    caller.authorize("token.ls", &Permission::Administrator).map_err(reject)?;
    if filter.resource.min(filter.pattern_type).min(filter.operation).min(filter.permission) < ANY {
        return Err((INVALID_REQUEST, Some("the filter contains UNKNOWN elements".to_owned())));
    }
    let mut tokens = caller.call(ops::TokenLs).await.map_err(reject)?;
    let now = clock::now();
    tokens.retain(|token| token.expires_ts.is_none_or(|end| now < end));
    let mut found = BTreeMap::<(i8, String, i8), BTreeSet<(String, i8)>>::new();
    for token in tokens {
        let principal = format!("User:{}", token.name);
        let mut selected = entries(&token.rights);
        selected.retain(|entry| selects(filter, &principal, entry));
        for (resource, pattern, operation) in selected {
            let (name, pattern_type) = resource_name(&pattern);
            let acls = found.entry((resource, name.to_owned(), pattern_type)).or_default();
            acls.insert((principal.clone(), operation));
        }
    }
    let acl = |(principal, operation): (String, i8)| Acl {
        principal,
        host: "*".to_owned(),
        operation,
        permission: ALLOW,
    };
    let resources = found.into_iter().map(|((resource, name, pattern_type), acls)| AclResource {
        resource,
        name,
        pattern_type,
        acls: acls.into_iter().map(acl).collect(),
    });
    Ok(resources.collect())
}

pub(crate) async fn create_acls(
    _: &mut Session,
    _: i16,
    request: AlterAclsRequest,
) -> CreateAclsResponse {
    let result = CreatedAcl { error: INVALID_REQUEST, text: Some(READ_ONLY.to_owned()) };
    CreateAclsResponse { throttle_ms: 0, results: vec![result; request.acls.len()] }
}

pub(crate) async fn delete_acls(
    _: &mut Session,
    _: i16,
    request: AlterAclsRequest,
) -> DeleteAclsResponse {
    let text = Some(READ_ONLY.to_owned());
    let result = DeletedAcls { error: INVALID_REQUEST, text, deleted: Vec::new() };
    DeleteAclsResponse { throttle_ms: 0, results: vec![result; request.acls.len()] }
}
