//! Writing declarations, and reading them back.

use logmill_model::{
    DeploymentKind, DeploymentName, DeploymentPatch, DeploymentSpec, ModuleLimits, Right, Rights,
    SecretHeader, World, is_unsafe_to_display,
};

use super::{Declarations, EVERYTHING, ExportedDeployment, Path, Token, Topic, declared};
use crate::values::SecretSource;

fn export(
    into: &mut Declarations,
    name: &DeploymentName,
    spec: &DeploymentSpec,
    limits: ModuleLimits,
) {
    into.add_deployment(ExportedDeployment {
        name,
        spec,
        limits,
        paused: false,
        component: Path::new("m.wasm"),
        secret: &|header: &str| SecretSource::Variable(header.to_uppercase()),
    });
}

fn resolve(
    name: &DeploymentName,
    world: World,
    patch: &DeploymentPatch,
) -> (DeploymentSpec, ModuleLimits) {
    let mut spec = patch.assumed_defaults(name, world);
    let mut limits = ModuleLimits::default();
    patch.apply(name, &mut spec, &mut limits).unwrap();
    (spec, limits)
}

/// The settings of all modules, queues and bindings.
fn deployments(all: &Declarations) -> Vec<(DeploymentName, World, DeploymentPatch)> {
    let modules = all.modules.iter();
    let modules =
        modules.map(|module| (module.name.clone(), module.world.unwrap(), module.deploy.patch()));
    let queues = all.queues.iter().map(|queue| (queue.name.clone(), World::Queue, queue.patch()));
    let bindings = all.bindings.iter();
    let bindings = bindings.map(|binding| (binding.name.clone(), World::Binding, binding.patch()));
    modules.chain(queues).chain(bindings).collect()
}

#[test]
fn a_tidy_file_is_written_as_it_was_read() {
    assert_eq!(declared(EVERYTHING).to_toml(), EVERYTHING);
}

#[test]
fn defaults_are_omitted() {
    let text = "[[topic]]\nname = 't'\npartitions = 1\ncompact = false\nttl = 'unlimited'";
    assert_eq!(declared(text).to_toml(), "[[topic]]\nname = \"t\"\n");
}

#[test]
fn any_text_and_bytes_are_read_back() {
    let controls = ["\u{9b}2J", "'\"\\\u{202e}\n\u{1b}", "\u{2028}\t"];
    let others = ["", "${N}", "$${N}", "'''\"\"\"\\", "a\r\nb\n", "\0\u{7f}é", "true", "-0"];
    for text in others.into_iter().chain(controls) {
        let mut all = declared(EVERYTHING);
        let cron = &mut all.crons[0].declaration;
        cron.key = Some(text.into());
        cron.value = [text.as_bytes(), &[0xff_u8][..]].concat();
        cron.headers = vec![(text.into(), text.into()), (text.into(), vec![0xff])];
        all.modules[0].declaration.deploy.config = Some([(text.into(), text.into())].into());
        all.tokens[0].declaration.max_deployments = Some(u64::MAX);
        all.topics[1].declaration.policy.retention_bytes = Some(u64::MAX - 1);
        let written = all.to_toml();
        assert_eq!(declared(&written), all, "{text:?}");
        assert!(!written.replace('\n', "").contains(is_unsafe_to_display), "{written:?}");
    }
}

#[test]
fn the_settings_of_a_broker_are_declared_as_they_were_applied() {
    let all = declared(EVERYTHING);
    let mut exported = Declarations::default();
    for (name, world, patch) in deployments(&all) {
        let (spec, limits) = resolve(&name, world, &patch);
        export(&mut exported, &name, &spec, limits);
    }
    assert_eq!(deployments(&declared(&exported.to_toml())), deployments(&all));
    for topic in &all.topics {
        let exported = Topic::new(topic.name.clone(), topic.partitions, &topic.policy);
        assert_eq!(
            exported,
            Topic {
                kafka_settings: None,
                labels: None,
                gateway: None,
                shard_offset: None,
                spread: None,
                webhook_secret: None,
                webhook_key: None,
                exchange: None,
                ..topic.declaration.clone()
            }
        );
    }
    let token = &all.tokens[0];
    assert_eq!(Token::new(token.name.clone(), &token.rights()).rights(), token.rights());
    let rights = Rights::new([Right::Consume], "a*".parse().unwrap());
    assert_eq!(Token::new(token.name.clone(), &rights).grants[0].to_string(), "consume:topic:a*");
}

#[test]
fn a_queue_is_exported_with_unlimited_attempts_and_its_failure_action() {
    let all = declared(
        "[[queue]]\nname = 'q'\non = ['t']\nmax_attempts = 'unlimited'\non_failure = 'drop'",
    );
    let queue = &all.queues[0];
    let (spec, limits) = resolve(&queue.name, World::Queue, &queue.patch());
    assert_eq!(spec.dlq(), None);
    let mut exported = Declarations::default();
    export(&mut exported, &queue.name, &spec, limits);
    let text = exported.to_toml();
    assert!(text.contains("max_attempts = \"unlimited\"\non_failure = \"drop\"\n"), "{text}");
}

#[test]
fn a_webhook_is_exported_without_defaults_and_with_placeholders_for_secrets() {
    let name: DeploymentName = "w".parse().unwrap();
    let mut spec = DeploymentSpec::new(&name, World::Webhook);
    spec.on = vec!["t".parse().unwrap()];
    let DeploymentKind::Webhook { target, delivery, .. } = &mut spec.kind else { panic!("{name}") };
    delivery.max_attempts = 5;
    target.url = "https://example.com".into();
    target.headers = vec![("a".into(), "b".into())];
    target.secret_headers = vec![SecretHeader { name: "key".into(), value: None }];
    let mut exported = Declarations::default();
    export(&mut exported, &name, &spec, ModuleLimits::default());
    let expected = r#"[[webhook]]
name = "w"
on = ["t"]
url = "https://example.com"
headers = { a = "b", key = "env:KEY" }
max_attempts = 5
"#;
    assert_eq!(exported.to_toml(), expected);
}

#[test]
fn a_route_only_topic_is_exported() {
    let mut all = declared("[[topic]]\nname = 't'\nroute_only = true");
    let policy = all.topics[0].policy;
    assert!(policy.route_only);
    all.topics[0].declaration = Topic::new("t".parse().unwrap(), 1, &policy);
    assert!(all.to_toml().contains("route_only = true"));
}

#[test]
fn a_queue_is_exported_with_its_route_and_its_ttl() {
    let keys = "route_to = \"x\"\nroute_key = \"k\"\nttl = \"30s\"\n";
    let all = declared(&format!("[[queue]]\nname = 'q'\non = ['t']\n{keys}"));
    let queue = &all.queues[0];
    let (spec, limits) = resolve(&queue.name, World::Queue, &queue.patch());
    assert_eq!((spec.dlq(), spec.queue_ttl_ms()), (None, Some(30_000)));
    let mut exported = Declarations::default();
    export(&mut exported, &queue.name, &spec, limits);
    let text = exported.to_toml();
    assert!(text.contains(keys) && !text.contains("config"), "{text}");
}
