//! The flags of `logmill module deploy`, and how they are merged with the settings in the project
//! file (`logmill.toml`). A module's *world* is its kind: consumer, router or filter.

use logmill_build::project::Module;
use logmill_build::project::settings::{
    ConsumerSettings, HttpSettings, ModuleLimitSettings, StreamSettings,
};
use logmill_build::values::parse_unrouted;
use logmill_model::{
    DeploymentName, DeploymentPatch, InapplicableSetting, ModuleDigest, ModuleLimits, OutputGrant,
    RepeatRule, TopicName, Unrouted, World,
};
use logmill_wire::DeployRequest;

use crate::quantity::{parse_assignment, parse_ms};
use crate::{Result, usage};

/// The flags that set a deployment's settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
pub(crate) struct Flags {
    /// World to use, if the module exports several
    #[arg(long, value_name = "consumer|router|filter")]
    pub(super) world: Option<World>,
    /// Source topics; created if missing
    #[arg(long, num_args = 1.., value_name = "TOPIC")]
    pub(super) on: Vec<String>,
    /// Output topic, optionally with the module's alias for it
    ///
    /// It is created if missing, with as many partitions as the largest source. Not for filters.
    #[arg(long, value_name = "[ALIAS=]TOPIC")]
    out: Vec<OutputGrant>,
    /// Set a module configuration value, keeping the others
    #[arg(long, value_name = "K=V", value_parser = parse_assignment, allow_hyphen_values = true)]
    config: Vec<(String, String)>,
    /// Remove a module configuration value, keeping the others
    #[arg(long, value_name = "K", allow_hyphen_values = true)]
    remove_config: Vec<String>,
    #[command(flatten)]
    pub(super) consumer: ConsumerSettings,
    #[command(flatten)]
    stream: StreamSettings,
    /// Host that the module may send HTTP requests to, by default on ports 80 and 443 only; may be repeated. Consumers only
    #[arg(long, value_name = "HOST[:PORT]")]
    allow_http: Vec<String>,
    /// Allow the hosts of --allow-http to resolve to private, loopback and link-local addresses.
    /// Consumers only
    #[arg(long)]
    allow_private: bool,
    /// Secret for HTTP request headers: an environment variable or file on the broker's machine,
    /// read when the version starts. Consumers only
    #[arg(long, value_name = "K=env:V|file:P", value_parser = parse_assignment)]
    secret: Vec<(String, String)>,
    /// Whether a host may get an unsafe call again that may have arrived; may be repeated. A host without
    /// a rule gets no unsafe call. Consumers only
    ///
    /// RULE is header:NAME,DURATION or json:FIELD,DURATION if the host reads an idempotency key there and
    /// remembers it that long, own,DURATION if the module puts a key into the URL or body, harmless, or never
    #[arg(long, value_name = "HOST=RULE", value_parser = parse_repeat_rule)]
    http_repeat: Vec<(String, RepeatRule)>,
    #[command(flatten)]
    http: HttpSettings,
    #[command(flatten)]
    limits: ModuleLimitSettings,
    /// Deploy in the paused state
    #[arg(long)]
    paused: bool,
    /// Note for `module versions`
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
    /// First dry-run the new version on the records of this period, e.g. 1h
    ///
    /// It is also tried on the current state. If any outcome would change, the command shows it and
    /// does not deploy. Consumers only.
    #[arg(long, value_name = "D", value_parser = parse_ms)]
    pub(super) check_last: Option<u64>,
    /// Skip the confirmation
    ///
    /// With --check-last, deploy even if outcomes change. Without it, deploy even if the change loses
    /// module state, unprocessed records, idempotency keys or open dead letters, or halts a lane.
    #[arg(long)]
    pub(super) yes: bool,
    /// Policy for unrouted records: keep or refuse. A route-only source, which discards them with
    /// keep, needs this or --alternate. Routers only
    #[arg(long, value_name = "keep|refuse", value_parser = parse_unrouted)]
    unrouted: Option<Unrouted>,
    /// Topic for unrouted records and records that the router fails on; created if missing. Routers
    /// only
    #[arg(long, value_name = "TOPIC", conflicts_with = "unrouted")]
    alternate: Option<TopicName>,
}

impl Flags {
    /// Returns flags that deploy a module paused, and otherwise leave the settings to the project
    /// file.
    pub(crate) fn paused() -> Self {
        Self { paused: true, ..Self::default() }
    }

    /// Whether no flag was given except `--yes`. All others apply to a single module.
    pub(super) fn is_empty(&self) -> bool {
        *self == Self { yes: self.yes, ..Self::default() }
    }

    /// Rejects flags that do not apply to the module's world.
    pub(super) fn check_fit(&self, name: &DeploymentName, world: World) -> Result<()> {
        if self.check_last.is_some() && world != World::Consumer {
            return Err(usage(InapplicableSetting::Flag("--check-last", world)));
        }
        let patch = self.patch()?;
        // A trial application to the world's defaults rejects each setting that it lacks.
        let mut defaults = patch.assumed_defaults(name, world);
        patch.apply(name, &mut defaults, &mut ModuleLimits::default()).map_err(usage)
    }

    /// Builds the request that deploys `module`, whose uploaded component has this `digest`. Flags
    /// override the project file.
    pub(crate) fn request(&self, module: &Module, digest: ModuleDigest) -> Result<DeployRequest> {
        Ok(DeployRequest {
            world: self.world.or(module.world),
            patch: self.patch()?.or(module.deploy.clone()),
            config_set: self.config.clone(),
            config_unset: self.remove_config.clone(),
            paused: self.paused || module.paused,
            note: self.note.clone(),
            shard_offset: module.shard_offset,
            declared: module.has_project_file.then(|| module.deploy.names()),
            ..DeployRequest::new(module.name.parse().map_err(usage)?, digest)
        })
    }

    /// Returns the settings that the flags change.
    fn patch(&self) -> Result<DeploymentPatch> {
        let flags = self.clone();
        let topic = |name: &String| name.parse().map_err(|why| usage(format!("--on: {why}")));
        let mut patch = DeploymentPatch {
            on: given(flags.on.iter().map(topic).collect::<Result<_>>()?),
            out: given(flags.out),
            unrouted: flags.unrouted.or_else(|| flags.alternate.map(Unrouted::Alternate)),
            allow_http: given(flags.allow_http),
            allow_private: flags.allow_private.then_some(true),
            secrets: given(flags.secret),
            http_repeat: given(flags.http_repeat),
            ..DeploymentPatch::default()
        };
        self.consumer.copy_to(&mut patch);
        self.stream.copy_to(&mut patch);
        self.http.copy_to(&mut patch);
        self.limits.copy_to(&mut patch);
        Ok(patch)
    }
}

/// Parses `HOST=RULE`.
fn parse_repeat_rule(text: &str) -> Result<(String, RepeatRule), String> {
    let (host, rule) = text.split_once('=').ok_or("expected HOST=RULE")?;
    Ok((host.to_owned(), rule.parse().map_err(|error: logmill_model::Error| error.to_string())?))
}

/// Returns the values of a repeatable flag, or `None` if it was not given.
fn given<T>(values: Vec<T>) -> Option<Vec<T>> {
    (!values.is_empty()).then_some(values)
}

#[cfg(test)]
mod tests {
    use logmill_model::{Backoff, Idempotency, Order, StartPosition};

    use super::*;
    use crate::Failure;
    use crate::test_args::parse;

    fn module(deploy: DeploymentPatch) -> Module {
        Module {
            name: "triage".into(),
            world: Some(World::Consumer),
            dir: ".".into(),
            source: logmill_build::project::Source::Cargo,
            deploy,
            paused: false,
            shard_offset: None,
            has_project_file: true,
            expect: None,
        }
    }

    fn request(line: &str, module: &Module) -> Result<DeployRequest> {
        parse::<Flags>(line).unwrap().request(module, ModuleDigest([7; 32]))
    }

    fn file() -> DeploymentPatch {
        DeploymentPatch {
            on: Some(vec!["a".parse().unwrap()]),
            out: Some(vec!["x=b".parse().unwrap()]),
            config: Some(vec![("team".into(), "core".into()), ("n".into(), "1".into())]),
            from: Some(StartPosition::Earliest),
            max_attempts: Some(3),
            backoff: Some(Backoff::Fixed(1000)),
            order: Some(Order::Key),
            max_parked: Some(7),
            dlq: Some("dead".parse().unwrap()),
            idempotency: Some("json:/id".parse().unwrap()),
            idempotency_window_ms: Some(3),
            allow_http: Some(vec!["a.com".into()]),
            unrouted: Some(Unrouted::Refuse),
            memory_bytes: Some(1),
            deadline_ms: Some(2),
            ..DeploymentPatch::default()
        }
    }

    #[test]
    fn settings_that_are_not_given_are_left_to_the_broker() {
        let request = request("", &module(DeploymentPatch::default())).unwrap();
        assert!(request.config_set.is_empty() && request.config_unset.is_empty());
        assert_eq!((request.patch, request.paused), (DeploymentPatch::default(), false));
    }

    #[test]
    fn the_file_applies_without_flags() {
        let request = request("", &Module { paused: true, ..module(file()) }).unwrap();
        assert_eq!((request.patch, request.paused), (file(), true));
        assert_eq!(request.declared, Some(file().names()));
    }

    #[test]
    fn a_flag_overrides_the_file() {
        let line = "--on c d --on e --out f --out y=g --config team=edge --config k=v=w --remove-config n \
                    --from 7 --max-attempts 9 --backoff list:1s,2s --dlq t --unrouted keep \
                    --memory 64MiB --deadline 1s --order partition --max-parked 9 \
                    --idempotency key --idempotency-window 7d --world router";
        let request = request(line, &module(file())).unwrap();
        let patch = request.patch;
        let topic = |name: &str| name.parse::<TopicName>().unwrap();
        assert_eq!(patch.on, Some(vec![topic("c"), topic("d"), topic("e")]));
        let out = vec![
            OutputGrant { alias: None, topic: topic("f") },
            OutputGrant { alias: Some("y".into()), topic: topic("g") },
        ];
        assert_eq!(patch.out, Some(out));
        // The file has the whole configuration; the flags change single values of it.
        assert_eq!(patch.config, file().config);
        let set = [("team", "edge"), ("k", "v=w")];
        let set = set.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!((request.config_set, request.config_unset), (set.to_vec(), vec!["n".into()]));
        assert_eq!(patch.from, Some(StartPosition::Offset(logmill_model::Offset(7))));
        assert_eq!(patch.max_attempts, Some(9));
        assert_eq!(patch.backoff, Some(Backoff::List(vec![1000, 2000])));
        assert_eq!((patch.dlq, patch.unrouted), (Some(topic("t")), Some(Unrouted::Keep)));
        assert_eq!((patch.memory_bytes, patch.deadline_ms), (Some(64 << 20), Some(1000)));
        assert_eq!(request.world, Some(World::Router));
        assert_eq!((patch.order, patch.max_parked), (Some(Order::Partition), Some(9)));
        assert_eq!(patch.idempotency, Some(Idempotency::Key));
        assert_eq!(patch.idempotency_window_ms, Some(7 * 86_400_000));
    }

    #[test]
    fn flags_of_other_worlds_are_rejected() {
        for (line, fits) in [
            (
                "--on a --config k=v --remove-config l --memory 1MiB --deadline 1s --paused",
                &World::MODULE_WORLDS[..],
            ),
            ("--out b", &[World::Consumer, World::Router]),
            ("--from latest", &[World::Consumer]),
            ("--max-attempts 1", &[World::Consumer]),
            ("--backoff fixed:1s", &[World::Consumer]),
            ("--dlq d", &[World::Consumer]),
            ("--idempotency key", &[World::Consumer]),
            ("--idempotency-window 1h", &[World::Consumer]),
            ("--state-history 1d", &[World::Consumer]),
            ("--http-rate 100/m --http-concurrency 4", &[World::Consumer]),
            ("--http-timeout 2m --http-max-attempts 3", &[World::Consumer]),
            ("--lanes 2 --event-time create-time --grace 1s --idle never", &[World::Consumer]),
            ("--table a --table b --misplaced-keys allow", &[World::Consumer]),
            ("--unrouted keep", &[World::Router]),
            ("--alternate t", &[World::Router]),
        ] {
            for world in World::MODULE_WORLDS {
                let verdict = parse::<Flags>(line).unwrap().check_fit(&"m".parse().unwrap(), world);
                assert_eq!(verdict.is_ok(), fits.contains(&world), "{line} on a {world}");
            }
        }
    }

    #[test]
    fn a_bad_value_is_reported_with_its_flag() {
        for line in [
            "--out =b",
            "--out x=a/b",
            "--config k",
            "--from never",
            "--backoff 1s",
            "--unrouted drop",
            "--memory lots",
            "--idempotency id",
            "--idempotency-window -1h",
            "--deadline 1",
            "--event-time now",
            "--idle 0s",
        ] {
            assert!(parse::<Flags>(line).is_err(), "{line}");
        }
        let error = request("--on a/b", &module(DeploymentPatch::default())).unwrap_err();
        assert!(error.is::<Failure>(), "{error}");
    }
}
