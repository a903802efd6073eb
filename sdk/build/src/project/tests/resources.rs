//! The meaning of declarations, overrides and variables.

use logmill_model::{Header, OnExpired, OnFull, Right, TopicPolicy, Unrouted, WebhookScheme};

use super::{DEFAULT_ENVIRONMENT, EVERYTHING, Location, Source, declare, declared, parse};
use crate::values::{SecretSource, WebhookHeaderValue};

#[test]
fn a_topic_has_a_whole_policy() {
    let all = declared(EVERYTHING);
    let topic = &all.topics[0];
    let policy = TopicPolicy {
        retention_time_ms: Some(7 * 86_400_000),
        retention_bytes: Some(10 << 30),
        on_full: OnFull::Reject,
        on_unprocessed: Some(logmill_model::OnUnprocessed::Wait),
        dedupe_window_ms: Some(300_000),
        dedupe_scope: logmill_model::IdempotencyScope::Key,
        ttl_ms: Some(90_000),
        on_expired: OnExpired::DeadLetter,
        ..TopicPolicy::default()
    };
    assert_eq!(
        (topic.partitions, topic.policy, topic.shard_offset, topic.spread),
        (4, policy, Some(2), Some(false))
    );
    let secret = (WebhookScheme::Stripe, SecretSource::Variable("STRIPE".into()));
    assert_eq!(topic.webhook_secret, Some(secret));
    assert_eq!(topic.location, Location { line: 16, column: 8 });

    let minimal = declared("[[topic]]\nname = 't'");
    let topic = &minimal.topics[0];
    assert_eq!((topic.partitions, topic.policy), (1, TopicPolicy::default()));
    let explicit = "[[topic]]\nname = 't'\nttl = 'unlimited'\nretention_bytes = 'unlimited'\n\
                    dedupe_window = 'off'\nwebhook_secret = 'off'";
    assert_eq!(declared(explicit), minimal);
}

#[test]
fn the_word_that_removes_a_limit_means_the_same_as_a_missing_key() {
    let queue = "[[queue]]\nname = 'q'\non = ['t']";
    let webhook = "[[webhook]]\nname = 'w'\non = ['t']\nurl = 'https://example.com'";
    for (table, limit) in [
        (queue, "ttl = 'unlimited'"),
        (queue, "rate = 'unlimited'"),
        (queue, "max_length = 'unlimited'"),
        (queue, "expires = 'never'"),
        (webhook, "rate = 'unlimited'"),
        (webhook, "concurrency = 'unlimited'"),
    ] {
        assert_eq!(declared(&format!("{table}\n{limit}")), declared(table), "{limit}");
    }
}

#[test]
fn resources_become_the_types_of_the_model() {
    let all = declared(EVERYTHING);
    assert_eq!(all.queues[0].patch().lease_ms, Some(60_000));
    assert_eq!(all.bindings[0].conditions.headers.len(), 2);
    assert_eq!(
        all.bindings[1].patch().unrouted,
        Some(Unrouted::Alternate("rest".parse().unwrap()))
    );
    assert_eq!((all.webhooks[0].paused, all.bindings[1].paused), (Some(false), None));
    let secret = Some(SecretSource::Variable("TOKEN".into()));
    assert_eq!(all.webhooks[0].headers[1].1, WebhookHeaderValue { text: "Bearer ".into(), secret });
    let record = all.crons[0].record();
    assert_eq!(record.key.unwrap().to_vec(), [0xff]);
    assert_eq!(record.headers, [Header::new("job", "a"), Header::new("raw", vec![0xfe_u8, 0xff])]);
    let rights = all.tokens[0].rights();
    assert!(rights.allows(Right::Produce, &"orders.eu".parse().unwrap()));
    assert!(!rights.allows(Right::Produce, &"prices".parse().unwrap()));
    assert_eq!(rights.quotas.module_memory_bytes, Some(1 << 30));
}

#[test]
fn only_deployments_share_a_namespace() {
    let all = declared(
        "name = 'a'\n[[topic]]\nname = 'a'\n[[token]]\nname = 'a'\ngrants = ['admin:topic:*']",
    );
    assert_eq!((all.modules.len(), all.topics.len(), all.tokens.len()), (1, 1, 1));
}

#[test]
fn the_project_defaults_to_the_name_of_a_top_level_module() {
    for (text, project) in [
        ("name = 'm'", Some("m")),
        ("project = 'p'\nname = 'm'", Some("p")),
        ("project = 'p'", Some("p")),
        ("[[module]]\nname = 'm'\npath = 'm'", None),
    ] {
        assert_eq!(declared(text).project.as_deref(), project, "{text}");
    }
}

#[test]
fn projects_and_environments_have_the_longest_names_that_a_broker_accepts() {
    let name = "a".repeat(logmill_model::limits::OWNER_NAME_BYTES_MAX);
    for key in ["project", "name"] {
        let all = declare(&format!("{key} = '{name}'\n[env.{name}]"), &name).unwrap();
        assert_eq!(all.project.as_ref(), Some(&name), "{key}");
    }
    assert!(declare(&format!("project = '{name}a'"), DEFAULT_ENVIRONMENT).is_err());
    assert!(declare(&format!("project = 'p'\n[env.{name}a]"), DEFAULT_ENVIRONMENT).is_err());
}

#[test]
fn overrides_merge_tables_and_replace_lists() {
    let text = r#"
name = "m"
[deploy]
on = ["a", "b"]
max_attempts = 2
config = { mode = "test", team = "core" }
[[topic]]
name = "a.b"
partitions = "${UNSET}"
ttl = "1m"
[env.default.topic."a.b"]
partitions = 2
[env.prod.topic."a.b"]
partitions = 16
[env.prod.module.m.deploy]
on = ["c"]
[env.prod.module.m.deploy.config]
mode = "live"
version = 1.10
"#;
    let expected = r#"
name = "m"
[deploy]
on = ["c"]
max_attempts = 2
config = { mode = "live", team = "core", version = "1.10" }
[[topic]]
name = "a.b"
partitions = 16
ttl = "1m"
"#;
    assert_eq!(declare(text, "prod").unwrap(), declared(expected));
    assert_eq!(declare(text, DEFAULT_ENVIRONMENT).unwrap().topics[0].partitions, 2);
}

#[test]
fn variables_are_replaced_in_values_of_any_type() {
    let text = r#"
[[topic]]
name = "orders.${REGION}"
partitions = "${N}"
[[queue]]
name = "q"
on = ["orders.${REGION}"]
lease = "${LEASE:-5}s"
[env.prod.topic."orders.${REGION}"]
compact = "${YES}"
"#;
    let expected = "[[topic]]\nname = 'orders.eu'\npartitions = 8\ncompact = true\n\
                    [[queue]]\nname = 'q'\non = ['orders.eu']\nlease = '5s'";
    assert_eq!(declare(text, "prod").unwrap(), declared(expected));
}

#[test]
fn the_variables_of_a_build_command_are_left_to_the_shell() {
    let project = parse("[[module]]\nname = 'm'\nbuild = 'make ${A%b}'\ncomponent = '${N}.wasm'");
    let source = Source::Command { command: "make ${A%b}".into(), component: "/p/8.wasm".into() };
    assert_eq!(project.modules[0].source, source);
    assert_eq!(project.modules[0].dir, project.dir);
}
