//! Reads the state and the log of a spread deployment, and moves its cursors.
//!
//! A *spread* deployment has *lanes*, each of which processes one partition, in several *shards*,
//! each a log with one owning broker. The *impacts* of a change are its destructive effects, which
//! a request must accept. Each line of a module's log has a *sequence* number, by which clients
//! page through it.

use futures_util::future::{select_all, try_join_all};
use logmill_engine::CatalogError;
use logmill_model::StartPosition;
use logmill_wire::limits::{LOG_LINES_MAX, STATE_ENTRIES_MAX};
use logmill_wire::{
    ErrorCode, ImpactKind, Mode, ModuleLogLine, MovedLane, StatePage, StateRequest, ops,
};

use super::Parts;
use crate::Result;
use crate::forwarding::requests::{Call, ForwardedRequest};

/// The size from which a page of module state takes no values of a further shard.
const PAGE_BYTES: usize = 1 << 20;

impl Parts {
    /// Reads a page of a module's state, from one shard after the other. The position between pages
    /// is `SHARD.POSITION`: the index of a shard, and that shard's own position, which is empty at
    /// its start.
    pub(super) async fn read_state(&self, mut request: StateRequest) -> Result<StatePage> {
        if let Some(partition) = request.partition {
            return self.one(self.shard_of(partition), ops::StateRead(Box::new(request))).await;
        }

        let position = request.after.take();
        let parts = position.as_deref().and_then(|text| text.split_once('.'));
        let parts = parts.and_then(|(shard, own)| Some((shard.parse::<usize>().ok()?, own)));
        let (first, mut after) = match parts.filter(|(shard, _)| *shard < self.shards.len()) {
            Some((shard, own)) => (shard, (!own.is_empty()).then(|| own.to_owned())),
            // An invalid position is passed on as an empty one, which the first shard rejects.
            None => (0, position.as_ref().map(|_| String::new())),
        };

        let max = request.max.unwrap_or(u32::MAX).min(STATE_ENTRIES_MAX) as usize;
        let mut values = Vec::new();
        let mut bytes = 0;
        for (at, shard) in self.shards.iter().enumerate().skip(first) {
            let room = max.saturating_sub(values.len());
            if at > first && (room == 0 || bytes >= PAGE_BYTES) {
                return Ok(StatePage { values, next: Some(format!("{at}.")) });
            }
            let part = StateRequest {
                after: after.take(),
                max: u32::try_from(room).ok(),
                ..request.clone()
            };
            let page = self.one(*shard, ops::StateRead(Box::new(part))).await?;
            bytes +=
                page.values.iter().map(|found| found.key.len() + found.value.len()).sum::<usize>();
            values.extend(page.values);
            if let Some(own) = page.next {
                return Ok(StatePage { values, next: Some(format!("{at}.{own}")) });
            }
        }
        Ok(StatePage { values, next: None })
    }

    /// Moves the cursors of a deployment's lanes. Changes no shard unless all would accept the
    /// reset.
    pub(super) async fn reset(&self, reset: ops::ModuleReset) -> Result<Vec<MovedLane>> {
        if let Some(partition) = reset.0.partition {
            return self.one(self.shard_of(partition), reset).await;
        }
        self.check_all(&ForwardedRequest::check_reset(reset.0.clone())).await?;
        self.all(reset).await.map(merge_moves)
    }

    /// Advances a stream module's watermark in all shards. Changes no shard unless all are
    /// available.
    pub(super) async fn advance_watermark(&self, advance: ops::ModuleAdvance) -> Result<()> {
        self.all(ops::ModuleAdvance { mode: Mode::DryRun, ..advance.clone() }).await?;
        self.all(advance).await.map(drop)
    }

    /// Moves the position of a queue. Changes no shard unless all would accept the move.
    pub(super) async fn seek(&self, seek: ops::QueueSeek) -> Result<Vec<MovedLane>> {
        if let Some(partition) = seek.partition {
            return self.one(self.shard_of(partition), seek).await;
        }
        // A dry run in one shard rejects any deployment that is not a queue.
        let probe =
            ops::QueueSeek { to: StartPosition::Latest, mode: Mode::DryRun, ..seek.clone() };
        self.one(self.shards[0], probe).await?;
        self.check_all(&ForwardedRequest::check_reset(seek.clone().into())).await?;
        self.all(seek).await.map(merge_moves)
    }

    /// Runs a call that changes nothing in all shards. If any of them reports impacts that need
    /// confirmation, fails with the impacts of all.
    pub(super) async fn check_all<R>(&self, call: &Call<R>) -> Result<()> {
        let mut impacts = Vec::new();
        for shard in &self.shards {
            match self.forwarder().call_shard(*shard, call).await {
                Ok(_) => {}
                Err(fault) if fault.code == ErrorCode::ConfirmationRequired => {
                    for mut impact in fault.impacts {
                        // Only these impacts mention quantities, which are those of one shard.
                        if matches!(
                            impact.key.kind,
                            ImpactKind::RepeatsRecords | ImpactKind::AbandonsCalls
                        ) {
                            impact.text += &format!(" in shard {shard}");
                        }
                        if !impacts.contains(&impact) {
                            impacts.push(impact);
                        }
                    }
                }
                Err(fault) => return Err(fault),
            }
        }
        Ok(CatalogError::unless_accepted(&Mode::default(), impacts)?)
    }

    /// Reads a page of a module's log from all shards, and waits for a line if the request allows
    /// that. Returns only lines below a sequence that no shard will use again, so that one number
    /// is a position in the logs of all shards.
    pub(super) async fn logs(&self, request: ops::ModuleLogs) -> Result<Vec<ModuleLogLine>> {
        let lines = self.merged_log(&request).await?;
        if !lines.is_empty() || request.wait_ms == 0 || request.max == 0 {
            return Ok(lines);
        }

        let first = ops::ModuleLogs { max: 1, ..request.clone() };
        let mut waits = Vec::new();
        for shard in &self.shards {
            waits.push(Box::pin(self.one(*shard, first.clone())));
        }
        let woken = select_all(waits).await.0?;
        if woken.is_empty() { Ok(woken) } else { self.merged_log(&request).await }
    }

    async fn merged_log(&self, request: &ops::ModuleLogs) -> Result<Vec<ModuleLogLine>> {
        // The first round finds the highest next sequence, and the second makes all shards continue
        // from there. Otherwise a quiet shard would hold back the lines of the others.
        let no_lines = ops::ModuleLogs { max: 0, ..request.clone() };
        let ends = self.call_all(&ForwardedRequest::log(no_lines, 0)).await?;
        let floor = ends.iter().map(|(_, end)| *end).max().unwrap_or(0);

        let parts = self.call_all(&ForwardedRequest::log(request.clone(), floor)).await?;
        Ok(merge_logs(parts, request.max.min(LOG_LINES_MAX) as usize))
    }

    /// Runs a call in all shards at once, and returns their results in the order of the shards.
    pub(super) async fn call_all<R>(&self, call: &Call<R>) -> Result<Vec<R>> {
        let mut calls = Vec::new();
        for shard in &self.shards {
            calls.push(self.forwarder().call_shard(*shard, call));
        }
        try_join_all(calls).await
    }
}

/// The log lines of one shard, and a lower bound for the sequences of its later lines.
type LogPart = (Vec<ModuleLogLine>, u64);

/// Merges the lines of all shards into a page of about `max` lines, which no later line of any
/// shard can precede. Lines with equal sequences stay in one page, even if they alone exceed `max`.
fn merge_logs(parts: Vec<LogPart>, max: usize) -> Vec<ModuleLogLine> {
    let end = parts.iter().map(|(_, end)| *end).min().unwrap_or(0);
    let mut lines: Vec<_> = parts.into_iter().flat_map(|(lines, _)| lines).collect();
    lines.sort_by_key(|line| line.sequence);
    let cut = lines.get(max).map_or(end, |line| line.sequence.max(lines[0].sequence + 1));
    lines.retain(|line| line.sequence < cut.min(end));
    lines
}

fn merge_moves(parts: Vec<Vec<MovedLane>>) -> Vec<MovedLane> {
    let mut moved: Vec<_> = parts.into_iter().flatten().collect();
    moved.sort_by(|a, b| (a.topic.as_str(), a.partition).cmp(&(b.topic.as_str(), b.partition)));
    moved
}

#[cfg(test)]
mod tests {
    use logmill_model::{LogLevel, Timestamp};

    use super::*;

    fn part(sequences: &[u64], end: u64) -> LogPart {
        let line = |sequence: &u64| ModuleLogLine {
            sequence: *sequence,
            ts: Timestamp(0),
            level: LogLevel::Info,
            topic: None,
            partition: None,
            offset: None,
            attempt: None,
            text: String::new(),
        };
        (sequences.iter().map(line).collect(), end)
    }

    #[test]
    fn a_page_of_the_log_ends_where_no_shard_has_an_earlier_line() {
        for (max, expected) in [(9, &[1, 1, 2, 2][..]), (3, &[1, 1][..]), (1, &[1, 1][..])] {
            let lines = merge_logs(vec![part(&[1, 2], 3), part(&[1, 2, 3], 4)], max);
            assert_eq!(lines.iter().map(|line| line.sequence).collect::<Vec<_>>(), expected);
        }
    }
}
