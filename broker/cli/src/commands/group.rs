//! `logmill group`: lists, describes, resets and deletes consumer groups.

use clap::Subcommand;
use logmill_model::{GroupName, StartPosition, TopicName};
use logmill_wire::{
    GroupDescription, GroupPartition, GroupReset, Mode, MovedOffset, TopicPartition, ops,
};

use crate::confirm::ConfirmFlag;
use crate::output::row;
use crate::quantity::format_duration;
use crate::{Output, Result, Session};

/// Inspect consumer groups and manage their offsets
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Example:\n  logmill consume orders --group mailers -f\n  logmill group describe mailers"
)]
pub(crate) enum Commands {
    /// List groups
    #[command(after_help = "Example:\n  logmill group ls")]
    Ls,
    /// Show a group's members, and its offset and lag per partition
    #[command(after_help = "Example:\n  logmill group describe mailers")]
    Describe {
        /// The group
        group: GroupName,
    },
    /// Reset a group's offsets to reprocess or skip records
    ///
    /// The group must have no members: stop them first. The token needs a grant for the group, or
    /// `deploy` on its topics.
    #[command(after_help = "Example:\n  \
        logmill group reset mailers --topic orders --to -1h --dry-run\n  \
        logmill group reset mailers --topic orders --to earliest --yes")]
    Reset {
        /// The group
        group: GroupName,
        /// The topic
        #[arg(long)]
        topic: TopicName,
        /// Only this partition; required for an offset if there are several
        #[arg(long, value_name = "P")]
        partition: Option<u32>,
        /// New position: earliest, latest, an offset, @TIME or -DURATION
        #[arg(long, value_name = "POSITION", allow_hyphen_values = true)]
        to: StartPosition,
        /// Only show what would change
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        confirm: ConfirmFlag,
    },
    /// Delete a group's offsets
    ///
    /// The group must have no members: stop them first. A topic that removes processed records then no
    /// longer retains records for it. The token needs a grant for the group, or `deploy` on its topics.
    #[command(after_help = "Example:\n  logmill group delete mailers --yes")]
    Delete {
        /// The group
        group: GroupName,
        #[command(flatten)]
        confirm: ConfirmFlag,
    },
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        match self {
            Self::Ls => {
                let groups = session.admin().await?.groups().await?;
                session.output.list(&groups, &["group", "state", "members", "lag"], |group| {
                    row![group.group, group.state, group.members.len(), group.lag()]
                })
            }
            Self::Describe { group } => {
                let group = session.admin().await?.group(group).await?;
                describe(&mut session.output, &group)
            }
            Self::Reset { group, topic, partition, to, dry_run, confirm } => {
                let admin = session.admin().await?;
                let reset = async |mode| {
                    let request = GroupReset {
                        group: group.clone(),
                        topic: topic.clone(),
                        partition,
                        to,
                        mode,
                    };
                    admin.reset_group(request).await
                };
                let all =
                    if dry_run { reset(Mode::DryRun).await? } else { confirm.send(reset).await? };
                for moved in all {
                    let MovedOffset { topic, partition, from, to, .. } = &moved;
                    let from = from.map_or_else(|| "nothing".to_owned(), |from| from.to_string());
                    let verb = if dry_run { "would move" } else { "moved" };
                    let text = format!("{topic}/{partition} {verb} from {from} to {to}");
                    session.output.show(&moved, text)?;
                }
                Ok(())
            }
            Self::Delete { group, confirm } => {
                let admin = session.admin().await?;
                let delete =
                    async |mode| admin.call(ops::GroupDelete { group: group.clone(), mode }).await;
                confirm.send(delete).await?;
                let deleted = serde_json::json!({"deleted": group});
                session.output.show(&deleted, format_args!("deleted group {group}"))
            }
        }
    }
}

/// Prints a group's state, and a table with its offset, lag and member for each partition.
fn describe(output: &mut Output, group: &GroupDescription) -> Result<()> {
    output.show(group, format_args!("{}: {}", group.group, group.state))?;
    let rows = group.partitions.iter().map(|partition| {
        let GroupPartition { topic, partition, committed, end, lag, lag_ms, .. } = partition;
        let this = TopicPartition { topic: topic.clone(), partition: *partition };
        let member = group.members.iter().find(|member| member.partitions.contains(&this));
        let member = member.map(|member| format!("{} ({})", member.client, member.id));
        let committed = committed.map_or_else(|| "-".to_owned(), |offset| offset.to_string());
        let time = lag_ms.map(format_duration).unwrap_or_default();
        row![format!("{topic}/{partition}"), committed, end, lag, time, member.unwrap_or_default()]
    });
    output.table(&["partition", "committed", "end", "lag", "time lag", "member"], rows)?;
    for GroupPartition { topic, partition, removed, .. } in &group.partitions {
        if *removed > 0 {
            output.text(format_args!(
                "{topic}/{partition}: retention removed {removed} after the committed offset; the group skips them"
            ))?;
        }
    }
    Ok(())
}
