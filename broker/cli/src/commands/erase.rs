//! `logmill erase`: erases record keys, and follows the removal of their bytes.

use anyhow::{Context as _, bail};
use bytes::Bytes;
use logmill_client::Admin;
use logmill_model::{TopicPattern, counted, parse_key};
use logmill_wire::{
    ErasedModule, ErasedTopic, ErasureId, ErasurePhase, ErasureReport, ErasureRequest,
    ErasureStatus, ImpactKind, Mode, RemainingTopic, ops,
};

use crate::confirm::{ConfirmFlag, with_new_impacts};
use crate::error::Failure;
use crate::output::row;
use crate::quantity::format_time;
use crate::{Output, Result, Session, terminal};

/// Erase record keys, such as a customer's, from topics and from module state
///
/// Shows what it removes and what it cannot, and asks for confirmation. When it returns, no client
/// can read the keys' earlier records in these topics, or what the broker derived from them under
/// the same keys: state, timers, table rows, dead letters, corrections and HTTP requests. Later
/// records with the keys are not affected.
///
/// It erases no other topic. If these topics feed one that still has the keys, it names that topic and
/// exits with 4.
///
/// The bytes stay on disk while a repair of other keys may need them, and are removed after at most
/// the state history, a day and the deletion deadline: 22 days by default.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "Example:\n  logmill erase customer-7 --topic 'shop.*' --dry-run\n  \
        logmill erase customer-7 --topic 'shop.*'\n  logmill erase status 1 --wait"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Commands>,
    /// Record keys, up to 1000; write a binary key as `b"\xff\x00"`, and the key `status` after --topic
    #[arg(value_name = "KEY", value_parser = parse_key, required = true)]
    keys: Vec<Bytes>,
    /// Topic to erase the keys from, or a prefix followed by *; can be repeated
    #[arg(long = "topic", value_name = "PATTERN", required = true)]
    topics: Vec<TopicPattern>,
    /// Also erase the keys' unprocessed records, open dead letters and unsent HTTP requests
    #[arg(long)]
    drop_unprocessed: bool,
    /// Only show what would be removed, and what would remain
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmFlag,
}

#[derive(Debug, clap::Subcommand)]
enum Commands {
    /// Show whether the bytes of erased keys have left the disk or the bucket
    #[command(after_help = "Example:\n  logmill erase status\n  logmill erase status 1 --wait")]
    Status {
        /// The erasure to show [default: the newest 1000]
        id: Option<u64>,
        /// Wait until the erasure's bytes are removed
        #[arg(long, requires = "id")]
        wait: bool,
    },
}

impl Args {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let Self { command, keys, topics, drop_unprocessed, dry_run, confirm } = self;
        let admin = session.admin().await?;
        let output = &mut session.output;
        if let Some(Commands::Status { id, wait }) = command {
            return show_status(&admin, output, id.map(ErasureId), wait).await;
        }

        let request = ErasureRequest { keys, topics, drop_unprocessed, mode: Mode::DryRun };
        let searching = terminal::spinner("searching for the keys");
        let preview = admin.erase(request.clone()).await?;
        drop(searching);
        show_preview(output, &preview)?;
        if dry_run {
            return output.json(&preview);
        }

        output.flush()?;
        if !drop_unprocessed && !preview.unprocessed.is_empty() {
            bail!(
                "the keys still have {}; finish that work, which `logmill timeline KEY` shows, or erase it too with `--drop-unprocessed`",
                preview.unprocessed.join(", ")
            );
        }
        let topics =
            preview.impacts.iter().filter(|impact| impact.key.kind == ImpactKind::DeletesRecords);
        confirm.require(&format!(
            "permanently erase {} from {}",
            counted(request.keys.len() as u64, "key"),
            counted(topics.count() as u64, "topic"),
        ))?;

        let request = ErasureRequest { mode: Mode::accepting(&preview.impacts), ..request };
        let (status, report) = erase(&admin, request).await?;
        let ErasureStatus { id, removed_by, .. } = status;
        let text = format!(
            "erasure {id} has hidden the keys; their bytes are removed by {}, which `logmill erase status {id}` shows",
            format_time(removed_by)
        );
        // Only the preview has counted what is erased.
        let ErasureReport { topics, modules, unprocessed, .. } = preview;
        let erasure = Some(status);
        let report = ErasureReport { erasure, removed_by, topics, modules, unprocessed, ..report };
        output.show(&report, text)?;
        if report.is_complete() {
            return Ok(());
        }
        output.flush()?;
        Err(Failure::KeysRemain(describe_remaining(&report).join("; ")).into())
    }
}

/// Begins an erasure, and waits until all shards have hidden its keys. Returns its status then, and
/// the broker's report.
async fn erase(admin: &Admin, request: ErasureRequest) -> Result<(ErasureStatus, ErasureReport)> {
    let line = terminal::spinner("erasing");
    let mut report = admin.call(ops::ErasureStart(request)).await.map_err(with_new_impacts)?;
    let ErasureStatus { id, phase, waiting, .. } =
        report.erasure.take().context("the broker reported no erasure")?;
    if phase == ErasurePhase::Hiding {
        let what = waiting.map(|what| format!(", and waits for {what}")).unwrap_or_default();
        terminal::note(&format!(
            "erasure {id} is not finished{what}; it continues if you stop this command"
        ));
    }
    let on_progress = |status: &ErasureStatus| line.set_message(progress(status));
    Ok((admin.wait_for_erasure(id, ErasurePhase::Hidden, on_progress).await?, report))
}

/// Describes each topic that the erased ones feed and that may keep the keys, with what to do.
fn describe_remaining(report: &ErasureReport) -> Vec<String> {
    let describe = |RemainingTopic { name, records, is_partly_counted }: &RemainingTopic| {
        let found = match (*records, *is_partly_counted) {
            (0, _) => "could not be fully searched, and may have".to_owned(),
            (_, true) => format!("has at least {} with", counted(*records, "record")),
            (_, false) => format!("has {} with", counted(*records, "record")),
        };
        format!("topic {name} {found} the keys (add --topic {name})")
    };
    let hidden = "topics that this token may not see may have the keys (ask an administrator)";
    let hidden = report.feeds_hidden_topics.then(|| hidden.to_owned());
    report.remaining_topics.iter().map(describe).chain(hidden).collect()
}

/// Prints what an erasure would remove, and what it would leave.
fn show_preview(output: &mut Output, preview: &ErasureReport) -> Result<()> {
    let topic_row = |topic: &ErasedTopic| {
        let at_least = if topic.is_partly_counted { "at least " } else { "" };
        let why = if topic.is_derived { "derived" } else { "matched" };
        row![topic.name, format!("{at_least}{}", topic.records.unwrap_or(0)), why]
    };
    output.table(&["erased from topic", "records", "why"], preview.topics.iter().map(topic_row))?;

    if !preview.modules.is_empty() {
        let module_row = |module: &ErasedModule| {
            let [entries, timers] = [module.entries, module.timers].map(|count| {
                count.map_or_else(|| "not loaded".to_owned(), |count| count.to_string())
            });
            row![module.name, entries, timers]
        };
        output.text("")?;
        output.table(
            &["erased from module", "entries and table rows", "pending timers"],
            preview.modules.iter().map(module_row),
        )?;
    }

    let has_none = |topic: &ErasedTopic| topic.records == Some(0) && !topic.is_partly_counted;
    if preview.topics.iter().all(has_none)
        && preview.modules.iter().all(|module| [module.entries, module.timers] == [Some(0); 2])
        && preview.remaining_topics.iter().all(|topic| topic.records == 0)
    {
        output.text("")?;
        output.text("no record or state has these keys now; check their spelling")?;
    }

    let remaining = describe_remaining(preview).into_iter();
    let missed = preview.missed_topics.iter();
    let missed =
        missed.filter(|name| preview.remaining_topics.iter().all(|topic| topic.name != **name));
    let missed = missed.map(|topic| {
        format!("topic {topic}, which exchanges records with these; add --topic {topic} if it has the keys")
    });
    let shared = preview.modules.iter().filter(|module| module.has_shared_state);
    let shared =
        shared.map(|module| format!("the state of {} that belongs to no record key", module.name));
    let always =
        "data under other keys, aggregates, delivered copies and existing backups".to_owned();
    show_list(output, "not erased:", remaining.chain(missed).chain(shared).chain([always]))?;
    show_list(
        output,
        "unfinished work that would be dropped:",
        preview.unprocessed.iter().cloned(),
    )?;

    let limits =
        preview.impacts.iter().filter(|impact| impact.key.kind != ImpactKind::DeletesRecords);
    let timers = preview.modules.iter().filter_map(|module| {
        let timers = module.timers.filter(|timers| *timers > 0)?;
        Some(format!("cancel {} of {}", counted(timers, "pending timer"), module.name))
    });
    show_list(output, "this will also:", timers.chain(limits.map(|impact| impact.text.clone())))?;
    output.text("")
}

/// Prints a titled list, or nothing if it is empty.
fn show_list(output: &mut Output, title: &str, items: impl Iterator<Item = String>) -> Result<()> {
    for (index, item) in items.enumerate() {
        if index == 0 {
            output.text("")?;
            output.text(title)?;
        }
        output.text(format_args!("  {item}"))?;
    }
    Ok(())
}

/// Prints the progress of one erasure, or of the newest ones.
async fn show_status(
    admin: &Admin,
    output: &mut Output,
    id: Option<ErasureId>,
    wait: bool,
) -> Result<()> {
    let erasures = match id {
        Some(id) if wait => {
            let line = terminal::spinner("waiting");
            let on_progress = |status: &ErasureStatus| line.set_message(progress(status));
            vec![admin.wait_for_erasure(id, ErasurePhase::Removed, on_progress).await?]
        }
        Some(id) => vec![admin.erasure(id).await?],
        None => admin.erasures().await?,
    };
    if erasures.is_empty() {
        return output.text("no erasures");
    }

    let head = ["erasure", "phase", "keys", "requested", "bytes gone by", "waiting for"];
    output.list(&erasures, &head, |status| {
        let [requested, removed_by] = [status.created_ts, status.removed_by].map(format_time);
        row![status.id, status.phase, status.keys, requested, removed_by, awaited(status)]
    })
}

/// Describes an unfinished erasure in one line.
fn progress(status: &ErasureStatus) -> String {
    terminal::escaped(&format!("{}, waiting for {}", status.phase, awaited(status))).into_owned()
}

/// Returns what an erasure waits for, as a noun phrase.
fn awaited(status: &ErasureStatus) -> &str {
    match (&status.waiting, status.phase) {
        (Some(what), _) => what,
        (None, ErasurePhase::Hiding) => "all shards",
        (None, ErasurePhase::Hidden) => "the next full pass, or `logmill clean`",
        (None, ErasurePhase::Removing) => "the end of a full pass",
        (None, ErasurePhase::Removed | ErasurePhase::Unlisted) => "-",
    }
}
