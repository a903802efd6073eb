//! `logmill clean`: removes deleted data from the disk or the bucket now.

use anyhow::bail;
use logmill_model::counted;
use logmill_wire::CleanProgress;

use crate::quantity::{format_bytes, format_time};
use crate::{Result, Session, terminal};

/// Has every shard complete a full pass, and shows the progress.
pub(crate) async fn run(session: &mut Session) -> Result<()> {
    let admin = session.admin().await?;
    let line = terminal::spinner("cleaning");
    let shards = admin.clean(|shards| line.set_message(describe_progress(shards))).await?;
    drop(line);

    for shard in &shards {
        session.output.json(&shard.status)?;
    }
    let failures = Vec::from_iter(shards.iter().filter_map(|shard| {
        let place = if shards.len() > 1 {
            format!(" in shard {}", shard.status.shard)
        } else {
            String::new()
        };
        Some(format!("some deleted data remains{place}: {}", shard.failure()?))
    }));
    if !failures.is_empty() {
        bail!(
            "{}; the broker keeps trying, and `logmill status` shows the result",
            failures.join("; ")
        );
    }

    let began = shards.iter().filter_map(|shard| Some(shard.status.completed?.began_ts)).min();
    let began = format_time(began.unwrap_or_default());
    session
        .output
        .text(format_args!("removed everything that was deleted or had expired by {began}"))?;

    let pending = shards.iter().map(|shard| shard.status.pending_erasures).max().unwrap_or(0);
    if pending > 0 {
        let erasures = counted(pending, "erasure");
        session.output.text(format_args!(
            "the records of {erasures} remain, since a repair may need them; see `logmill erase status`"
        ))?;
    }
    Ok(())
}

/// Describes the running passes of all shards in one line.
fn describe_progress(shards: &[CleanProgress]) -> String {
    let running = || shards.iter().filter_map(|shard| shard.status.running.as_ref());
    let done = format_bytes(running().map(|pass| pass.done_bytes).sum());
    let total = format_bytes(running().map(|pass| pass.total_bytes).sum());
    match running().find_map(|pass| pass.waiting.as_ref()) {
        Some(what) => format!("{done} of {total}, waiting for {what}"),
        None => format!("{done} of {total}"),
    }
}
