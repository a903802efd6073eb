//! The flags of `module deploy`, merged with the project file.

use std::fmt::Display;
use std::str::FromStr;

use anyhow::anyhow;
use logmill_build::project::{Deploy, Grant};
use logmill_model::{
    Backoff, DeploymentName, Idempotency, ModuleDigest, Order, OutputGrant, StartPosition,
    TopicName, Unrouted, World,
};
use logmill_wire::DeployRequest;

use crate::quantity::{parse_assignment, parse_bytes, parse_ms};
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
    /// Output topic, optionally with the module's alias for it; created if missing, with as many
    /// partitions as the largest source. Not for filters
    #[arg(long, value_name = "[ALIAS=]TOPIC", value_parser = parse_grant)]
    out: Vec<OutputGrant>,
    /// Set a module configuration value, keeping the others
    #[arg(long, value_name = "K=V", value_parser = parse_assignment, allow_hyphen_values = true)]
    config: Vec<(String, String)>,
    /// Remove a module configuration value, keeping the others
    #[arg(long, value_name = "K", allow_hyphen_values = true)]
    unset: Vec<String>,
    /// Start position of a new deployment: earliest, latest, an offset, @TIME or -DURATION, e.g.
    /// @2026-07-01T12:00:00Z or -15m [default: latest]. Consumers only
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true)]
    from: Option<StartPosition>,
    /// Failed attempts before a record is dead-lettered. Consumers only
    #[arg(long, value_name = "N")]
    max_attempts: Option<u32>,
    /// Delay before a retry: fixed:D, exp:D..D or list:D,D,… Consumers only
    #[arg(long, value_name = "BACKOFF")]
    backoff: Option<Backoff>,
    /// Ordering scope: a record awaiting retry blocks its partition, or only its key. Consumers
    /// only
    #[arg(long, value_name = "partition|key")]
    order: Option<Order>,
    /// Maximum parked records per partition with --order key. Consumers only
    #[arg(long, value_name = "N")]
    max_parked: Option<u32>,
    /// Dead-letter topic [default: NAME.dlq]; created if missing, with one partition. Consumers
    /// only
    #[arg(long, value_name = "TOPIC")]
    dlq: Option<TopicName>,
    /// Skip records whose idempotency key was already handled; the key is in header:NAME, key or
    /// json:/pointer. Consumers only
    #[arg(long, value_name = "WHERE")]
    idempotency: Option<Idempotency>,
    /// How long idempotency keys are kept, e.g. 24h; at most 365d. Consumers only
    #[arg(long, value_name = "D", value_parser = parse_ms)]
    idempotency_window: Option<u64>,
    /// Host that the module may send HTTP requests to; may be repeated. Consumers only
    #[arg(long, value_name = "HOST[:PORT]")]
    allow_http: Vec<String>,
    /// Allow these hosts to resolve to private, loopback and link-local addresses. Consumers only
    #[arg(long)]
    allow_private: bool,
    /// Secret for HTTP request headers: an environment variable or file on the broker's machine,
    /// read when the version starts. Consumers only
    #[arg(long, value_name = "K=env:V|file:P", value_parser = parse_assignment)]
    secret: Vec<(String, String)>,
    /// Memory limit per instance, e.g. 64MiB
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    memory: Option<u64>,
    /// Time limit per call, e.g. 1s
    #[arg(long, value_name = "D", value_parser = parse_ms)]
    deadline: Option<u64>,
    /// Module state limit per lane, e.g. 64MiB; a lane halts when it is reached. Consumers only
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    max_state: Option<u64>,
    /// Deploy in the paused state
    #[arg(long)]
    paused: bool,
    /// Note for `module versions`
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
    /// First dry-run the new version on the records of this period, e.g. 1h. If any outcome would
    /// change, show it and do not deploy. Consumers only
    #[arg(long, value_name = "D", value_parser = parse_ms)]
    pub(super) check_last: Option<u64>,
    /// Deploy even if --check-last finds differences, or a removed source has module state or unprocessed
    /// records
    #[arg(long)]
    pub(super) yes: bool,
    /// Policy for unrouted records: keep or refuse. Routers only
    #[arg(long, value_name = "keep|refuse", value_parser = parse_unrouted)]
    unrouted: Option<Unrouted>,
    /// Topic for unrouted records and records that the router fails on; created if missing. Routers
    /// only
    #[arg(long, value_name = "TOPIC", conflicts_with = "unrouted")]
    alternate: Option<TopicName>,
}

fn parse_grant(text: &str) -> Result<OutputGrant, String> {
    let (alias, topic) = match text.split_once('=') {
        Some(("", _)) => return Err(format!("invalid output {text:?}; use [ALIAS=]TOPIC")),
        Some((alias, topic)) => (Some(alias.to_owned()), topic),
        None => (None, text),
    };
    let topic = topic.parse().map_err(|error: logmill_model::Error| error.to_string())?;
    Ok(OutputGrant { alias, topic })
}

pub(crate) fn parse_unrouted(text: &str) -> Result<Unrouted, String> {
    match text {
        "keep" => Ok(Unrouted::Keep),
        "refuse" => Ok(Unrouted::Refuse),
        _ => Err(format!("invalid value {text:?}; use keep or refuse")),
    }
}

impl Flags {
    /// The settings of the project file, but paused.
    pub(crate) fn paused() -> Self {
        Self { paused: true, ..Self::default() }
    }

    /// Whether no flag for a single module was given.
    pub(super) fn is_empty(&self) -> bool {
        *self == Self { yes: self.yes, ..Self::default() }
    }

    /// Rejects flags that do not apply to the module's world.
    pub(super) fn check_fit(&self, world: World) -> Result<()> {
        let is_consumer = world == World::Consumer;
        let is_router = world == World::Router;
        let misfits = [
            ("--out", !self.out.is_empty() && !is_consumer && !is_router),
            ("--from", self.from.is_some() && !is_consumer),
            ("--max-attempts", self.max_attempts.is_some() && !is_consumer),
            ("--backoff", self.backoff.is_some() && !is_consumer),
            ("--order", self.order.is_some() && !is_consumer),
            ("--max-parked", self.max_parked.is_some() && !is_consumer),
            ("--dlq", self.dlq.is_some() && !is_consumer),
            ("--idempotency", self.idempotency.is_some() && !is_consumer),
            ("--idempotency-window", self.idempotency_window.is_some() && !is_consumer),
            ("--allow-http", !self.allow_http.is_empty() && !is_consumer),
            ("--allow-private", self.allow_private && !is_consumer),
            ("--secret", !self.secret.is_empty() && !is_consumer),
            ("--check-last", self.check_last.is_some() && !is_consumer),
            ("--unrouted", self.unrouted.is_some() && !is_router),
            ("--alternate", self.alternate.is_some() && !is_router),
        ];
        match misfits.iter().find(|(_, is_misfit)| *is_misfit) {
            Some((name, _)) => Err(usage(format!("{name} does not apply to a {world}; remove it"))),
            None => Ok(()),
        }
    }

    /// Builds the request. Flags override the project file.
    pub(crate) fn request(
        &self,
        name: DeploymentName,
        digest: ModuleDigest,
        world: Option<World>,
        file: &Deploy,
    ) -> Result<DeployRequest> {
        let typed = self.clone();
        let mut on =
            file.on.as_ref().map(|on| on.iter().map(|topic| parsed("on", topic)).collect());
        if !typed.on.is_empty() {
            let topic = |name: &String| name.parse().map_err(|why| usage(format!("--on: {why}")));
            on = Some(typed.on.iter().map(topic).collect());
        }
        let mut out = file.out.as_ref().map(|out| out.iter().map(grant).collect());
        if !typed.out.is_empty() {
            out = Some(Ok(typed.out));
        }
        Ok(DeployRequest {
            name,
            digest,
            world: typed.world.or(world),
            on: on.transpose()?,
            out: out.transpose()?,
            config: file.config.clone(),
            config_set: typed.config,
            config_unset: typed.unset,
            from: either(typed.from, "from", &file.from)?,
            max_attempts: typed.max_attempts.or(file.max_attempts),
            backoff: either(typed.backoff, "backoff", &file.backoff)?,
            order: either(typed.order, "order", &file.order)?,
            max_parked: typed.max_parked.or(file.max_parked),
            dlq: either(typed.dlq, "dlq", &file.dlq)?,
            idempotency: either(typed.idempotency, "idempotency", &file.idempotency)?,
            idempotency_window_ms: typed.idempotency_window.or(file.idempotency_window_ms),
            unrouted: match typed.unrouted.or_else(|| typed.alternate.map(Unrouted::Alternate)) {
                Some(unrouted) => Some(unrouted),
                None => unrouted(file)?,
            },
            allow_http: given(typed.allow_http).or_else(|| file.allow_http.clone()),
            allow_private: typed.allow_private.then_some(true).or(file.allow_private),
            secrets: given(typed.secret).or_else(|| file.secrets.clone()),
            built_in: None,
            memory_bytes: typed.memory.or(file.memory_bytes),
            deadline_ms: typed.deadline.or(file.deadline_ms),
            max_state_bytes: typed.max_state.or(file.max_state_bytes),
            paused: typed.paused || file.paused.unwrap_or(false),
            note: typed.note,
            confirmed: false,
            declared: None,
        })
    }
}

/// Returns the project file's policy for unrouted records.
fn unrouted(file: &Deploy) -> Result<Option<Unrouted>> {
    match (&file.unrouted, &file.alternate) {
        (Some(_), Some(_)) => {
            Err(anyhow!("logmill.toml has `unrouted` and `alternate`; choose one"))
        }
        // The project file accepts only valid values.
        (Some(text), None) => Ok(parse_unrouted(text).ok()),
        (None, Some(topic)) => Ok(Some(Unrouted::Alternate(parsed("alternate", topic)?))),
        (None, None) => Ok(None),
    }
}

fn given<T>(values: Vec<T>) -> Option<Vec<T>> {
    (!values.is_empty()).then_some(values)
}

fn grant(grant: &Grant) -> Result<OutputGrant> {
    Ok(OutputGrant { alias: grant.alias.clone(), topic: parsed("out", &grant.topic)? })
}

/// Returns the flag's value, falling back to the project file.
fn either<T: FromStr<Err: Display>>(
    typed: Option<T>,
    key: &str,
    file: &Option<String>,
) -> Result<Option<T>> {
    match file {
        Some(text) if typed.is_none() => parsed(key, text).map(Some),
        _ => Ok(typed),
    }
}

/// Parses a value of the project file.
fn parsed<T: FromStr<Err: Display>>(key: &str, text: &str) -> Result<T> {
    text.parse().map_err(|why| anyhow!("invalid `{key}` in logmill.toml: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Failure;
    use crate::test_args::parse;

    fn request(line: &str, file: &Deploy) -> DeployRequest {
        let name = "triage".parse().unwrap();
        let world = Some(World::Consumer);
        parse::<Flags>(line).unwrap().request(name, ModuleDigest([7; 32]), world, file).unwrap()
    }

    fn file() -> Deploy {
        Deploy {
            max_state_bytes: None,
            on: Some(vec!["a".into()]),
            out: Some(vec!["x=b".to_owned().into()]),
            config: Some(vec![("team".into(), "core".into()), ("n".into(), "1".into())]),
            from: Some("earliest".into()),
            max_attempts: Some(3),
            backoff: Some("fixed:1s".into()),
            order: Some("key".into()),
            max_parked: Some(7),
            dlq: Some("dead".into()),
            idempotency: Some("json:/id".into()),
            idempotency_window_ms: Some(3),
            allow_http: Some(vec!["a.com".into()]),
            allow_private: None,
            secrets: None,
            unrouted: Some("refuse".into()),
            alternate: None,
            memory_bytes: Some(1),
            deadline_ms: Some(2),
            paused: Some(true),
        }
    }

    #[test]
    fn settings_that_are_not_given_are_left_to_the_broker() {
        let request = request("", &Deploy::default());
        assert_eq!((request.on, request.out, request.config), (None, None, None));
        assert!(request.config_set.is_empty() && request.config_unset.is_empty());
        assert_eq!((request.from, request.max_attempts, request.backoff), (None, None, None));
        assert_eq!((request.dlq, request.unrouted), (None, None));
        assert_eq!((request.order, request.max_parked), (None, None));
        assert_eq!((request.idempotency, request.idempotency_window_ms), (None, None));
        assert_eq!(
            (request.memory_bytes, request.deadline_ms, request.paused),
            (None, None, false)
        );
    }

    #[test]
    fn the_file_applies_without_flags() {
        let request = request("", &file());
        assert_eq!(request.on, Some(vec!["a".parse().unwrap()]));
        let grant = OutputGrant { alias: Some("x".into()), topic: "b".parse().unwrap() };
        assert_eq!(request.out, Some(vec![grant]));
        assert_eq!(request.from, Some(StartPosition::Earliest));
        assert_eq!((request.max_attempts, request.backoff), (Some(3), Some(Backoff::Fixed(1000))));
        assert_eq!(request.dlq, Some("dead".parse().unwrap()));
        assert_eq!((request.order, request.max_parked), (Some(Order::Key), Some(7)));
        assert_eq!(request.idempotency, Some("json:/id".parse().unwrap()));
        assert_eq!(request.idempotency_window_ms, Some(3));
        assert_eq!(request.unrouted, Some(Unrouted::Refuse));
        assert_eq!(
            (request.memory_bytes, request.deadline_ms, request.paused),
            (Some(1), Some(2), true)
        );
    }

    #[test]
    fn a_flag_overrides_the_file() {
        let line = "--on c d --on e --out f --out y=g --config team=edge --config k=v=w --unset n \
                    --from 7 --max-attempts 9 --backoff list:1s,2s --dlq t --unrouted keep \
                    --memory 64MiB --deadline 1s --order partition --max-parked 9 \
                    --idempotency key --idempotency-window 7d --world router";
        let request = request(line, &file());
        let topic = |name: &str| name.parse::<TopicName>().unwrap();
        assert_eq!(request.on, Some(vec![topic("c"), topic("d"), topic("e")]));
        let out = vec![
            OutputGrant { alias: None, topic: topic("f") },
            OutputGrant { alias: Some("y".into()), topic: topic("g") },
        ];
        assert_eq!(request.out, Some(out));
        // The file has the whole configuration; the flags change single values of it.
        assert_eq!(request.config, file().config);
        let set = [("team", "edge"), ("k", "v=w")];
        let set = set.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!((request.config_set, request.config_unset), (set.to_vec(), vec!["n".into()]));
        assert_eq!(request.from, Some(StartPosition::Offset(logmill_model::Offset(7))));
        assert_eq!(request.max_attempts, Some(9));
        assert_eq!(request.backoff, Some(Backoff::List(vec![1000, 2000])));
        assert_eq!((request.dlq, request.unrouted), (Some(topic("t")), Some(Unrouted::Keep)));
        assert_eq!((request.memory_bytes, request.deadline_ms), (Some(64 << 20), Some(1000)));
        assert_eq!(request.world, Some(World::Router));
        assert_eq!((request.order, request.max_parked), (Some(Order::Partition), Some(9)));
        assert_eq!(request.idempotency, Some(Idempotency::Key));
        assert_eq!(request.idempotency_window_ms, Some(7 * 86_400_000));
    }

    #[test]
    fn flags_of_other_worlds_are_rejected() {
        for (line, fits) in [
            (
                "--on a --config k=v --unset l --memory 1MiB --deadline 1s --paused",
                &World::MODULE_WORLDS[..],
            ),
            ("--out b", &[World::Consumer, World::Router]),
            ("--from latest", &[World::Consumer]),
            ("--max-attempts 1", &[World::Consumer]),
            ("--backoff fixed:1s", &[World::Consumer]),
            ("--dlq d", &[World::Consumer]),
            ("--idempotency key", &[World::Consumer]),
            ("--idempotency-window 1h", &[World::Consumer]),
            ("--unrouted keep", &[World::Router]),
            ("--alternate t", &[World::Router]),
        ] {
            for world in World::MODULE_WORLDS {
                let verdict = parse::<Flags>(line).unwrap().check_fit(world);
                assert_eq!(verdict.is_ok(), fits.contains(&world), "{line} on a {world}");
            }
        }
    }

    #[test]
    fn a_bad_value_is_reported_with_its_flag_or_key() {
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
        ] {
            assert!(parse::<Flags>(line).is_err(), "{line}");
        }
        let name = || "triage".parse().unwrap();
        let error = parse::<Flags>("--on a/b")
            .unwrap()
            .request(name(), ModuleDigest([7; 32]), None, &Deploy::default())
            .unwrap_err();
        assert!(error.is::<Failure>(), "{error}");
        let bad = Deploy { backoff: Some("1s".into()), ..Deploy::default() };
        let error =
            Flags::default().request(name(), ModuleDigest([7; 32]), None, &bad).unwrap_err();
        assert!(error.to_string().starts_with("invalid `backoff` in logmill.toml"), "{error}");
    }
}
