//! `logmill binding`: copies records to additional topics, without code.

use clap::Subcommand;
use itertools::Itertools as _;
use logmill_build::project::settings::BindingConditions;
use logmill_build::values::parse_unrouted;
use logmill_model::{
    DeploymentKind, DeploymentName, DeploymentPatch, OutputGrant, RecordConditions, TopicName,
    Unrouted, World,
};
use logmill_wire::DeployRequest;

use crate::commands::deployment;
use crate::commands::deployment::resume;
use crate::commands::module::deploy::{deploy_confirmed, format_changes};
use crate::confirm::ConfirmFlag;
use crate::output::row;
use crate::{Result, Session};

/// Route records to additional topics by key, header or value
///
/// A binding copies each matching record when it is written to a source topic. The source keeps the
/// record too, unless it is route-only: such a topic stores nothing, so a record that no binding or
/// router sends elsewhere is discarded. Its bindings must therefore choose --unrouted or --alternate.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  \
    logmill binding create eu-orders --on orders --out orders.eu --pattern '*.eu.#'")]
pub(crate) enum Commands {
    /// Create or replace a binding
    ///
    /// Without conditions, every record is copied. With several, all must match. Replacing a binding
    /// with a different one needs confirmation.
    #[command(after_help = "Example:\n  \
        logmill binding create eu-orders --on orders --out orders.eu --pattern '*.eu.#'\n  \
        logmill binding create large --on orders --out audit --where 'value.amount > 1000'")]
    Create(Box<Create>),
    /// List bindings
    #[command(after_help = "Example:\n  logmill binding ls")]
    Ls,
    /// Show a binding's settings and state
    #[command(after_help = "Example:\n  logmill binding describe eu-orders")]
    Describe {
        /// The binding
        name: DeploymentName,
    },
    /// Pause a binding
    ///
    /// While it is paused, its sources reject new records, which would otherwise miss their copies.
    #[command(after_help = "Example:\n  logmill binding pause eu-orders")]
    Pause {
        /// The binding
        name: DeploymentName,
    },
    /// Resume a paused binding
    #[command(
        mut_arg("name", |arg| arg.help("The binding")),
        after_help = "Example:\n  logmill binding resume eu-orders"
    )]
    Resume(resume::Args),
    /// Delete a binding, or a whole SNS subscription
    ///
    /// Its topics remain, unless it is the last binding of an auto-delete topic or of an `amq.*` exchange,
    /// or the last subscription of a missing queue. The topic of that queue is deleted with its records.
    #[command(after_help = "Example:\n  logmill binding delete eu-orders --yes")]
    Delete {
        /// The binding
        name: DeploymentName,
        #[command(flatten)]
        confirm: ConfirmFlag,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Create {
    /// Name of the binding
    name: DeploymentName,
    /// Source topics; created if missing
    #[arg(long, num_args = 1.., required = true, value_name = "TOPIC")]
    on: Vec<TopicName>,
    /// Destination topics; created if missing, with as many partitions as the largest source
    #[arg(long, num_args = 1.., required = true, value_name = "TOPIC")]
    out: Vec<TopicName>,
    #[command(flatten)]
    conditions: BindingConditions,
    /// Policy for records that match no binding of their topic: keep them, or refuse the batch. With
    /// keep, a route-only topic discards them, so such a source needs this or --alternate [default:
    /// as before, at first keep]
    #[arg(long, value_name = "keep|refuse", value_parser = parse_unrouted)]
    unrouted: Option<Unrouted>,
    /// Topic for records that match no binding of their topic; created if missing
    #[arg(long, value_name = "TOPIC", conflicts_with = "unrouted")]
    alternate: Option<TopicName>,
    /// Dead-letter topic for records for which --where cannot be decided; created if missing
    /// [default: NAME.dlq]
    #[arg(long, value_name = "TOPIC")]
    dlq: Option<TopicName>,
    #[command(flatten)]
    confirm: ConfirmFlag,
}

impl Create {
    fn request(self) -> DeployRequest {
        let Self { name, on, out, .. } = self;
        let mut conditions = RecordConditions::default();
        self.conditions.copy_to(&mut conditions);

        let alternate = self.alternate.map(Unrouted::Alternate);
        let patch = DeploymentPatch {
            on: Some(on),
            out: Some(out.into_iter().map(|topic| OutputGrant { alias: None, topic }).collect()),
            unrouted: self.unrouted.or(alternate),
            dlq: self.dlq,
            ..DeploymentPatch::default()
        };
        DeployRequest::binding(name, conditions, patch)
    }
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        match self {
            Self::Create(create) => {
                let admin = session.admin().await?;
                let confirm = create.confirm;
                let created = deploy_confirmed(&admin, create.request(), confirm).await?;
                let mut text = format!("binding {}, version {}", created.name, created.version);
                text.push_str(&format_changes(&created.changed));
                for topic in &created.created {
                    text.push_str(&format!("\n  created topic {topic}"));
                }
                session.output.show_lines(&created, text)
            }
            Self::Ls => {
                let mut bindings = session.admin().await?.deployments().await?;
                bindings.retain(|binding| binding.world == World::Binding);
                let columns =
                    ["binding", "state", "on", "copies", "out", "unrouted", "expression failures"];
                session.output.list(&bindings, &columns, |binding| {
                    let (conditions, unrouted) = match &binding.settings.kind {
                        DeploymentKind::Binding { conditions, unrouted, .. } => {
                            (conditions.to_string(), unrouted.to_string())
                        }
                        _ => Default::default(),
                    };
                    let to = binding.settings.out.iter().map(|grant| &grant.topic);
                    let to = to.format(", ");
                    let on = binding.sources.iter().format(", ");
                    let failures = binding.expression_failures.as_ref();
                    let failures = failures.map_or_else(|| "0".to_owned(), ToString::to_string);
                    row![binding.name, binding.state, on, conditions, to, unrouted, failures]
                })
            }
            Self::Describe { name } => deployment::show(session, name, Some(World::Binding)).await,
            Self::Pause { name } => deployment::pause(session, name, Some(World::Binding)).await,
            Self::Resume(args) => args.run(session, Some(World::Binding)).await,
            Self::Delete { name, confirm } => {
                deployment::delete(session, name, Some(World::Binding), confirm).await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_args::parse;

    #[test]
    fn flags_become_conditions() {
        for (line, shown, unrouted) in [
            ("b --on t --out a b", "all records", "keep"),
            ("b --on t --out a --pattern a.# --unrouted refuse", "key a.#", "refuse"),
            ("b --on t --out a --header x=1 --header y=2 --any", "header x=1 or y=2", "keep"),
            ("b --on t --out a --header x=1 --where key==null", "header x=1; key==null", "keep"),
            ("b --on t --out a --key a* --set-header x=1", "key is \"a*\"; sets x=1", "keep"),
            ("b --on t --out a --filter-policy {}", "MessageAttributes matches {}", "keep"),
            (
                "b --on t --out a --filter-policy {} --filter-policy-scope MessageBody",
                "MessageBody matches {}",
                "keep",
            ),
            ("b --on t --out a --alternate rest", "all records", "copy to rest"),
        ] {
            let patch = parse::<Create>(line).unwrap().request().patch;
            let conditions = patch.conditions.unwrap();
            assert_eq!(conditions.to_string(), shown, "{line}");
            assert_eq!(patch.unrouted.unwrap_or_default().to_string(), unrouted, "{line}");
        }
        for line in [
            "b --on t",
            "b --out t",
            "b --on t --out a --any",
            "b --on t --out a --filter-policy-scope MessageBody",
            "b --on t --out a --header x",
            "b --on t --out a --unrouted keep --alternate c",
        ] {
            assert!(parse::<Create>(line).is_err(), "{line}");
        }
    }
}
