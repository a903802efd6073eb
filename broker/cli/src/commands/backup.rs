//! `logmill backup`: has a running broker add a generation to a repository, and lists, verifies and
//! removes generations.

use std::time::Duration;

use anyhow::bail;
use logmill_backup::{Generation, Listing, Location, Repository};
use logmill_client::Admin;
use logmill_model::{BackupReport, BackupRetention};
use logmill_wire::ops;

use crate::confirm::ConfirmFlag;
use crate::quantity::{format_bytes, format_time};
use crate::repository::{parse_location, with_repository};
use crate::{Result, Session, terminal};

/// The interval between two requests for the progress of a running backup.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Back up a running broker or cluster, or manage its backups
///
/// Each backup adds a dated generation to the repository TO, and never changes an earlier one. Once
/// it is verified, the generations of the same log that are beyond the retention are removed. A
/// standalone broker stores only new data. `logmill restore` restores a generation.
///
/// The broker writes the backup, so a directory is on the broker's machine, and an object store is
/// reached with the broker's credentials. In a cluster, that is the broker that owns shard 0.
/// Variables such as LOGMILL_BACKUP_AWS_ENDPOINT_URL and LOGMILL_BACKUP_AWS_ACCESS_KEY_ID in its
/// environment give repositories their own endpoint and credentials.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Example:\n  logmill backup /mnt/backups/logmill\n  logmill backup s3://backups/logmill --keep 30d"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Commands>,
    /// Directory, created if missing; or s3://BUCKET/PREFIX, gs:// or az:// [default: the broker's --backup-to]
    #[arg(value_parser = parse_location)]
    to: Option<Location>,
    /// Retention from now on: a number of generations, or a duration such as 30d [default: as before, at first 14d]
    #[arg(long, value_name = "N|DURATION")]
    keep: Option<BackupRetention>,
    /// Also read back the data that an object store already has, and replace what is damaged
    ///
    /// A directory is always checked in this way.
    #[arg(long)]
    verify_all: bool,
}

/// The commands that read a repository themselves, and need no broker.
#[derive(Debug, clap::Subcommand)]
enum Commands {
    /// List the generations in a repository
    ///
    /// The generations that one log has written form a series. A restored broker begins a new one.
    #[command(after_help = "Example:\n  logmill backup ls s3://backups/logmill")]
    Ls {
        /// Backup repository: a directory, or s3://BUCKET/PREFIX, gs:// or az://
        #[arg(value_parser = parse_location)]
        from: Location,
    },
    /// Read all data of a generation, and check it against its hashes
    #[command(after_help = "Example:\n  logmill backup verify s3://backups/logmill")]
    Verify {
        /// Backup repository: a directory, or s3://BUCKET/PREFIX, gs:// or az://
        #[arg(value_parser = parse_location)]
        from: Location,
        /// Name of the generation, or its beginning [default: the newest of each series]
        #[arg(long, value_name = "NAME")]
        generation: Option<String>,
    },
    /// Remove generations, such as those of a log that no longer exists
    #[command(after_help = "Example:\n  logmill backup rm s3://backups/logmill 20270105T020000Z")]
    Rm {
        /// Backup repository: a directory, or s3://BUCKET/PREFIX, gs:// or az://
        #[arg(value_parser = parse_location)]
        from: Location,
        /// Name of a generation or its beginning, or the ID of a series for all its generations
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
        #[command(flatten)]
        confirm: ConfirmFlag,
    },
}

impl Args {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let Self { command, to, keep, verify_all } = self;
        match command {
            None => {
                let to = to.as_ref().map(Location::to_string);
                back_up(session, ops::Backup { to, keep, verify_all }).await
            }
            Some(Commands::Ls { from }) => list(session, &from).await,
            Some(Commands::Verify { from, generation }) => verify(session, &from, generation).await,
            Some(Commands::Rm { from, names, confirm }) => {
                remove(session, &from, names, confirm).await
            }
        }
    }
}

/// Has the broker make a backup, and prints its report.
async fn back_up(session: &mut Session, request: ops::Backup) -> Result<()> {
    let admin = session.admin().await?;
    let report = tokio::select! {
        report = Box::pin(admin.call(request)) => report?,
        never = show_progress(&admin) => match never {},
    };

    if let Some(warning) = &report.warning {
        terminal::note(&format!("the backup is complete, but {warning}"));
    }
    let BackupReport { csn, files, to, generation, keep, pruned, .. } = &report;
    let [size, copied] = [report.bytes, report.copied_bytes].map(format_bytes);
    let what = if report.all_shards {
        "all shards".to_owned()
    } else {
        format!("everything up to commit {csn}")
    };
    let mut text = format!(
        "backed up {what}: {files} files, {size} ({copied} copied), to {to} as generation {generation}"
    );
    if !pruned.is_empty() {
        text += &format!("\nremoved by the retention of {keep}: {}", pruned.join(", "));
    }
    session.output.show_lines(&report, text)
}

/// Polls the broker for the progress of its backup, and shows that on stderr until the future is
/// dropped.
async fn show_progress(admin: &Admin) -> std::convert::Infallible {
    let line = terminal::spinner("copying");
    let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
    loop {
        ticks.tick().await;
        // A failed request is retried on the next tick.
        if let Ok(status) = admin.status().await
            && let Some(backup) = status.backup
        {
            let [done, total] = [backup.done_bytes, backup.total_bytes].map(format_bytes);
            line.set_message(format!("{done} of {total}"));
        }
    }
}

async fn list(session: &mut Session, from: &Location) -> Result<()> {
    let Listing { generations, unreadable, series } =
        with_repository(from, Repository::generations).await?;
    for generation in &generations {
        session.output.json(&to_json(generation))?;
    }
    let row = |generation: &Generation| {
        let Generation { name, created_ts, series, shards, bytes, keep, origin, .. } = generation;
        let (time, size) = (format_time(*created_ts), format_bytes(*bytes));
        vec![
            name.clone(),
            time,
            size,
            shards.to_string(),
            series.clone(),
            keep.to_string(),
            origin.clone(),
        ]
    };
    let columns = ["generation", "time", "size", "shards", "series", "keep", "origin"];
    session.output.table(&columns, generations.iter().map(row))?;

    for id in series.iter().filter(|id| generations.iter().all(|one| one.series != **id)) {
        terminal::note(&format!(
            "series {id} has data, but no generation; unless a backup is running, remove it with `logmill backup rm {from} {id}`"
        ));
    }
    if !unreadable.is_empty() {
        let reasons: Vec<String> = unreadable.iter().map(ToString::to_string).collect();
        bail!("some generations cannot be read: {}", reasons.join("; "));
    }
    if generations.is_empty() {
        session.output.text(format_args!("{from} has no complete backup"))?;
    }
    Ok(())
}

fn to_json(generation: &Generation) -> serde_json::Value {
    let Generation {
        name,
        created_ts,
        series,
        cluster,
        shards,
        files,
        bytes,
        keep,
        version,
        format,
        ..
    } = generation;
    serde_json::json!({
        "generation": name, "created_ts": created_ts, "series": series, "cluster": cluster, "shards": shards,
        "files": files, "bytes": bytes, "keep": keep, "version": version, "format": format,
        "origin": generation.origin,
    })
}

async fn verify(session: &mut Session, from: &Location, name: Option<String>) -> Result<()> {
    let progress = terminal::spinner("reading");
    let verified = with_repository(from, move |repository| {
        let selected = match name {
            Some(name) => vec![repository.find(Some(&name))?],
            None => repository.newest_of_each_series()?,
        };
        selected.iter().try_for_each(|generation| repository.verify(generation))?;
        Ok(selected)
    })
    .await?;
    drop(progress);

    for generation in &verified {
        let (Generation { name, files, .. }, size) = (generation, format_bytes(generation.bytes));
        let text = format!("generation {name} is intact: {files} files, {size}");
        session.output.show(&to_json(generation), text)?;
    }
    Ok(())
}

/// Removes the series and the generations with these `names`.
async fn remove(
    session: &mut Session,
    from: &Location,
    names: Vec<String>,
    confirm: ConfirmFlag,
) -> Result<()> {
    let (series, generations) = with_repository(from, move |repository| {
        let all_series = repository.generations()?.series;
        let (series, names): (Vec<_>, Vec<_>) =
            names.into_iter().partition(|name| all_series.contains(name));
        let found = names.iter().map(|name| repository.find(Some(name)));
        let mut generations = found.collect::<Result<Vec<_>, _>>()?;
        generations.retain(|generation| !series.contains(&generation.series));
        // The newest generation of a series can only be removed after the others.
        generations.sort_by_key(|generation| generation.number);
        Ok((series, generations))
    })
    .await?;

    let names = Vec::from_iter(generations.iter().map(|generation| generation.name.clone()));
    let report = serde_json::json!({"series": series, "generations": names});
    let whole = series.iter().map(|id| format!("all generations of series {id}"));
    let listed = Vec::from_iter(whole.chain(names)).join(", ");
    confirm.require(&format!("permanently delete {listed} in {from}"))?;

    with_repository(from, move |repository| {
        generations.iter().try_for_each(|generation| repository.remove(generation))?;
        series.iter().try_for_each(|id| repository.remove_series(id))
    })
    .await?;
    session.output.show(&report, format_args!("removed {listed}"))
}
