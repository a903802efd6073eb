//! `logmill token`: creates, alters, lists and revokes access tokens.
//!
//! A *grant* gives a token one right on the names that match a pattern.

use std::num::NonZeroU64;

use clap::{ArgGroup, Subcommand};
use itertools::Itertools as _;
use logmill_build::values::parse_byte_rate;
use logmill_client::ops;
use logmill_model::{
    DeploymentName, ForeignName, Grant, Quotas, Right, Rights, TokenDescription, TokenName,
    TopicPattern, counted,
};

use crate::confirm::ConfirmFlag;
use crate::error::usage;
use crate::output::row;
use crate::quantity::{format_bytes, format_time, parse_bytes, parse_ms};
use crate::{Result, Session, terminal};

/// Create, alter, list and revoke access tokens
///
/// A client connects with a token in LOGMILL_TOKEN and the broker's address in
/// LOGMILL_CONNECT=quic://HOST:PORT. Kafka clients send the name as the username and the secret as
/// the password. Clients without a token have the rights of the `anonymous` token, if it exists.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  \
    logmill token create shop --allow produce --allow consume --topic 'orders.*'")]
pub(crate) enum Commands {
    /// Create a token, and print its secret once
    #[command(after_help = "Example:\n  \
        logmill token create shop --allow produce --allow consume --topic 'orders.*'\n  \
        logmill token create dashboard --read-state visits\n  \
        logmill token create anonymous --allow consume --topic 'public.*'\n  \
        logmill token create mailer --allow admin --topic 'mails*' --aws")]
    Create {
        /// Name of the token; `anonymous` applies to clients without a token
        name: TokenName,
        #[command(flatten)]
        rights: RightsFlags,
        /// Expire after this time, e.g. 30d
        #[arg(long, value_name = "D", value_parser = parse_ms)]
        expires: Option<u64>,
        /// Also print an access key and secret key for SQS and SNS clients
        #[arg(long)]
        aws: bool,
        /// Revoke the existing token of this name, and disconnect its clients
        #[arg(long)]
        replace: bool,
    },
    /// Replace all grants and quotas of a token, and keep its secret
    ///
    /// Its clients are disconnected, and have the new rights when they reconnect.
    #[command(
        after_help = "Example:\n  logmill token alter shop --grant 'consume:topic:orders.*' --yes"
    )]
    Alter {
        /// The token
        name: TokenName,
        #[command(flatten)]
        rights: RightsFlags,
        #[command(flatten)]
        confirm: ConfirmFlag,
    },
    /// List tokens, without their secrets
    ///
    /// A token that is not an administrator sees only itself.
    #[command(after_help = "Example:\n  logmill token ls")]
    Ls,
    /// Revoke a token, and disconnect its clients
    #[command(after_help = "Example:\n  logmill token revoke shop --yes")]
    Revoke {
        /// The token
        name: TokenName,
        #[command(flatten)]
        confirm: ConfirmFlag,
    },
}

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("granted").args(["allow", "grant", "read_state"]).required(true).multiple(true)))]
pub(crate) struct RightsFlags {
    /// Right on the topics of --topic: produce, consume, read-state, monitor, deploy or admin (all of them); may be repeated
    #[arg(long, value_name = "RIGHT")]
    allow: Vec<Right>,
    /// Topic pattern for --allow, or '*' for all topics; * matches any text; may be repeated
    ///
    /// Required with --allow, except for `monitor`, which applies to the whole broker.
    #[arg(long, value_name = "PATTERN", requires = "allow")]
    topic: Vec<TopicPattern>,
    /// Right on a topic, group, deployment or producer, e.g. 'consume:group:billing.*'; may be repeated
    ///
    /// A grant for groups, deployments or producers restricts the token to the granted names of that
    /// kind. It still needs the right on their topics. Resetting or deleting a group needs a grant for
    /// it, or `deploy` on its topics.
    #[arg(long, value_name = "RIGHT:KIND:PATTERN")]
    grant: Vec<Grant>,
    /// Allow reading the state of this module; may be repeated
    ///
    /// It grants `read-state` on the module, and on the topics that the module uses now.
    #[arg(long, value_name = "MODULE")]
    read_state: Vec<DeploymentName>,
    /// Throttle producing and consuming to this rate each, per broker, e.g. 10MiB
    #[arg(long, value_name = "B", value_parser = parse_byte_rate)]
    max_bytes_per_second: Option<NonZeroU64>,
    /// Limit the number of deployments that the token may manage [default: 20000, or no
    /// limit for an administrator]
    #[arg(long, value_name = "N")]
    max_deployments: Option<u64>,
    /// Limit the sum of the memory limits of those deployments, e.g. 1GiB
    #[arg(long, value_name = "B", value_parser = parse_bytes)]
    max_module_memory: Option<u64>,
}

impl TryFrom<RightsFlags> for Rights {
    type Error = anyhow::Error;

    fn try_from(flags: RightsFlags) -> Result<Self> {
        if flags.topic.is_empty()
            && let Some(right) = flags.allow.iter().find(|right| **right != Right::Monitor)
        {
            return Err(usage(format!(
                "--allow {right} needs --topic: name the token's topics, as in --topic 'orders.*', or all topics with --topic '*'"
            )));
        }

        let quotas = Quotas {
            bytes_per_second: flags.max_bytes_per_second,
            deployments: flags.max_deployments,
            module_memory_bytes: flags.max_module_memory,
        };

        // `Rights` holds the allowed rights on the first topic pattern directly. Those on further
        // patterns become grants.
        let mut topics = flags.topic.into_iter();
        let first = topics.next().unwrap_or_else(TopicPattern::all);
        let mut rights = Self { quotas, ..Self::new(flags.allow, first) };
        let on_topic = |pattern: TopicPattern| {
            rights.allow.iter().map(move |right| Grant::on_topics(*right, pattern.clone()))
        };
        let allowed: Vec<_> = on_topic(rights.topic.clone()).collect();
        let further: Vec<_> = topics.flat_map(on_topic).chain(flags.grant).collect();
        for grant in further {
            if !allowed.contains(&grant) && !rights.grants.contains(&grant) {
                rights.grants.push(grant);
            }
        }
        Ok(rights)
    }
}

/// Formats the secrets of a new token, one per line. The token `anonymous` has none, and gets a
/// sentence instead.
pub(crate) fn format_secrets(created: &ops::CreatedToken) -> String {
    let ops::CreatedToken { name, token, access_key, secret_key } = created.clone();
    match access_key.zip(secret_key) {
        Some((id, secret)) => {
            format!("token       {token}\naccess key  {id}\nsecret key  {secret}")
        }
        None if token.is_empty() => {
            format!("clients without a token now have the rights of {name}")
        }
        None => token,
    }
}

fn format_grants(rights: &Rights) -> String {
    rights.all_grants().join(" ")
}

fn format_quotas(quotas: &Quotas) -> String {
    let quotas = [
        quotas.bytes_per_second.map(|bytes| format!("{}/s", format_bytes(bytes.get()))),
        quotas.deployments.map(|count| counted(count, "deployment")),
        quotas.module_memory_bytes.map(|bytes| format!("{} of module memory", format_bytes(bytes))),
    ];
    quotas.iter().flatten().join(", ")
}

/// Warns about each pattern that names a resource of another protocol, such as AMQP, without the
/// escapes with which the broker stores such names. It would match nothing.
fn warn_of_unescaped_patterns(rights: &Rights) {
    for pattern in rights.all_grants().map(|grant| grant.pattern().as_str().to_owned()).unique() {
        if let Some(corrected) = ForeignName::corrected_pattern(&pattern) {
            terminal::note(&format!(
                "warning: {pattern} matches nothing that a client of another protocol creates, since an underscore in such a name is stored as _5f; use {corrected}"
            ));
        }
    }
}

/// Describes each setting that the token `old` has, and that its replacement `new` lacks.
fn dropped_settings(old: &TokenDescription, new: &ops::TokenCreate) -> Vec<String> {
    let mut dropped_quotas = old.rights.quotas;
    let new_quotas = &new.rights.quotas;
    if new_quotas.bytes_per_second.is_some() {
        dropped_quotas.bytes_per_second = None;
    }
    if new_quotas.deployments.is_some() {
        dropped_quotas.deployments = None;
    }
    if new_quotas.module_memory_bytes.is_some() {
        dropped_quotas.module_memory_bytes = None;
    }

    let mut dropped = Vec::new();
    if !dropped_quotas.is_unlimited() {
        dropped.push(format!("quotas ({})", format_quotas(&dropped_quotas)));
    }
    if old.expires_ts.is_some() && new.ttl_ms.is_none() {
        dropped.push("expiration time (--expires)".to_owned());
    }
    if old.aws && !new.aws {
        dropped.push("AWS access key (--aws)".to_owned());
    }
    dropped
}

fn row(token: &TokenDescription) -> Vec<String> {
    let grants = format_grants(&token.rights);
    let quotas = format_quotas(&token.rights.quotas);
    let expires = token.expires_ts.map_or_else(|| "never".to_owned(), format_time);
    row![token.name, grants, format_time(token.created_ts), expires, quotas]
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        match self {
            Self::Create { name, rights, expires, replace, aws } => {
                let create = ops::TokenCreate {
                    name,
                    read_state: rights.read_state.clone(),
                    rights: rights.try_into()?,
                    ttl_ms: expires,
                    aws,
                    replace,
                    owner: None,
                };
                warn_of_unescaped_patterns(&create.rights);
                let admin = session.admin().await?;
                let tokens = if replace { admin.tokens().await? } else { Vec::new() };
                let old = tokens.iter().find(|token| token.name == create.name);
                let dropped = old.map(|old| dropped_settings(old, &create)).unwrap_or_default();
                let created = admin.call(create).await?;
                if !dropped.is_empty() {
                    let dropped = dropped.join(", ");
                    terminal::note(&format!(
                        "warning: the new token does not inherit the old one's {dropped}"
                    ));
                }
                session.output.show_lines(&created, format_secrets(&created))
            }
            Self::Alter { name, rights, confirm } => {
                let alter = ops::TokenAlter {
                    name: name.clone(),
                    read_state: rights.read_state.clone(),
                    rights: rights.try_into()?,
                    remove_aws: false,
                    owner: None,
                };
                warn_of_unescaped_patterns(&alter.rights);
                let state = alter.read_state.iter().map(|name| format!("(the state of {name})"));
                let grants =
                    alter.rights.all_grants().map(|grant| grant.to_string()).chain(state).join(" ");
                let quotas = format_quotas(&alter.rights.quotas);
                let quotas = if quotas.is_empty() { "none" } else { &quotas };
                confirm.destroy(&session.admin().await?, alter).await?;
                let altered = serde_json::json!({"altered": name});
                session.output.show(
                    &altered,
                    format_args!("altered token {name}; grants: {grants}; quotas: {quotas}"),
                )
            }
            Self::Ls => {
                let tokens = session.admin().await?.tokens().await?;
                let head = ["token", "grants", "created", "expires", "quotas"];
                session.output.list(&tokens, &head, row)
            }
            Self::Revoke { name, confirm } => {
                let revoke = ops::TokenRevoke { name: name.clone(), owner: None };
                confirm.destroy(&session.admin().await?, revoke).await?;
                let revoked = serde_json::json!({"revoked": name});
                session.output.show(&revoked, format_args!("revoked token {name}"))
            }
        }
    }
}
