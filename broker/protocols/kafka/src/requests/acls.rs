//! Shows the grants of Logmill's tokens as Kafka ACLs and as Kafka's authorized operations. The
//! view is read-only.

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

/// In an ACL filter, the value that matches every resource type, pattern type, operation or
/// permission.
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

/// The ACL permission type `ALLOW`. All ACLs have it, since grants cannot deny.
const ALLOW: i8 = 3;

const READ_ONLY: &str = "ACLs are a read-only view of the grants of tokens; change them with `logmill token create`, `logmill token alter` or `logmill token revoke`";

/// Returns the bit set of authorized operations on a group that the client may describe.
pub(super) fn group_operations(may_delete: bool) -> i32 {
    bits(true, &[READ, DESCRIBE]) | bits(may_delete, &[DELETE])
}

/// Returns the bit set of `operations` if `is_allowed`, and otherwise 0.
fn bits(is_allowed: bool, operations: &[i8]) -> i32 {
    operations.iter().map(|operation| i32::from(is_allowed) << *operation).sum()
}

/// Returns the bit set of operations that `rights` allow on a topic, which the client is known to
/// be allowed to describe.
pub(super) fn topic_operations(rights: &Rights, topic: &str) -> i32 {
    let allows = |right| rights.allows_name(right, ResourceKind::Topic, topic);
    bits(true, &[DESCRIBE, DESCRIBE_CONFIGS])
        | bits(allows(Right::Consume), &[READ])
        | bits(allows(Right::Produce), &[WRITE])
        | bits(allows(Right::Admin), &[CREATE, DELETE, ALTER, ALTER_CONFIGS])
}

/// Returns the bit set of operations that `rights` allow on the cluster.
pub(super) fn cluster_operations(rights: &Rights) -> i32 {
    bits(true, &[DESCRIBE_CONFIGS])
        | bits(rights.is_administrator(), &[DESCRIBE])
        | bits(rights.allows_everywhere(Right::Admin), &[CREATE])
        | bits(rights.has(Right::Produce), &[IDEMPOTENT_WRITE])
}

/// One ACL of a token, which allows an operation on the resources that match a pattern.
#[derive(PartialEq, Eq)]
struct Entry {
    /// The resource type, such as [`TOPIC`].
    resource: i8,
    pattern: TopicPattern,
    operation: i8,
}

/// Returns the ACLs that correspond to a token's rights.
fn entries(rights: &Rights) -> Vec<Entry> {
    let mut entries = Vec::new();
    for (right, operation) in [
        (Right::Admin, ALL),
        (Right::Consume, READ),
        (Right::Produce, WRITE),
        (Right::Deploy, DESCRIBE),
    ] {
        for pattern in rights.patterns(right, ResourceKind::Topic) {
            let all = Entry { resource: TOPIC, pattern: pattern.clone(), operation: ALL };
            if !entries.contains(&all) {
                entries.push(Entry { operation, ..all });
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
            entries.extend(patterns.into_iter().map(|pattern| Entry {
                resource,
                pattern,
                operation,
            }));
        }
    }

    if rights.is_administrator()
        && let Ok(pattern) = "kafka-cluster".parse()
    {
        entries.push(Entry { resource: CLUSTER, pattern, operation: ALL });
    }
    entries
}

/// Converts a pattern to Kafka's resource name and pattern type. A pattern that Kafka cannot
/// express is shown as a literal.
fn resource_name(pattern: &TopicPattern) -> (&str, i8) {
    match pattern.as_str().strip_suffix('*') {
        Some(prefix) if !prefix.is_empty() && !prefix.contains('*') => (prefix, PREFIXED),
        _ => (pattern.as_str(), LITERAL),
    }
}

/// Whether `filter` matches the ACL `entry` of `principal`.
fn selects(filter: &AclFilter, principal: &str, entry: &Entry) -> bool {
    let Entry { resource, pattern, operation } = entry;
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

/// Returns the ACLs of all unexpired tokens that match `filter`, grouped by resource.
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
        for Entry { resource, pattern, operation } in selected {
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
