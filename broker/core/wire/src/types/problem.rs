//! Derives the problems that need an operator's attention from a broker's status, for
//! `logmill status`, `logmill top` and the console.
//!
//! A *deployment* is a module, queue, binding or webhook that handles records, and a *lane*
//! processes one partition for it. A *stream module* has timers and state per key; each of its
//! lanes reads several partitions, including one of its *timers topic*. A *repair* reprocesses past
//! records with a fixed module, and writes *corrections* for the outputs that differ.

use logmill_model::{
    BudgetKind, CATALOG_REPAIR_EFFECT, CorruptOffsets, CorruptionDescription, DeploymentName,
    DiskLevel, RepeatRule, World, counted, format_duration, named_enum,
};

use crate::{
    BrokerStatus, BudgetUsage, DeletionStatus, DeploymentDescription, DeploymentStatus,
    ForwardingQueue, LaneDescription, LaneState, OpenTransaction, RetentionHold, TaskPanics,
    WaitingReplay,
};

/// The number of failed tries of a deployment's oldest HTTP call at which that is reported as a
/// problem.
const FAILED_TRIES_REPORTED: u32 = 3;
/// The delay of a stream module's overdue timers at which that is reported as a problem, in
/// milliseconds.
const TIMER_LAG_REPORTED_MS: u64 = 60_000;
/// The age at which an open transaction is reported as a problem, in milliseconds.
const TRANSACTION_AGE_REPORTED_MS: u64 = 30_000;

named_enum! {
    /// A kind of problem. The variants are ordered by urgency, the most urgent first.
    ProblemKind {
        /// The disk is so full that only changes that free space are accepted.
        DiskCritical = "disk critical",
        /// The disk is full, so new records are rejected.
        DiskFull = "disk full",
        /// The log was restored from a backup, and nothing runs until an operator releases it.
        Held = "held",
        /// Files of the log are damaged.
        Corrupt = "corrupt",
        /// The webhook secret of a topic or the access key of a token cannot be decrypted.
        Secret = "secret",
        /// A deployment or a shard cannot run.
        Failed = "failed",
        /// A task of the broker has panicked within the last hour.
        Panicked = "panicked",
        /// A topic rejects new records, because those that a deployment has not processed have
        /// reached its size limit.
        TopicFull = "topic full",
        /// A deployment is stopped until it is resumed.
        Paused = "paused",
        /// Retention has removed records that a lane had not handled.
        Lost = "lost",
        /// A lane has reached its limit of module state, or a record whose key belongs in another
        /// partition.
        Halted = "halted",
        /// The filter expression of a queue or webhook fails, and the deployment has dropped
        /// records but delivered none.
        Dropping = "dropping",
        /// The system clock has jumped, and the broker does not trust it.
        Clock = "clock",
        /// Records stay beyond their topic's limits: retention waits for a deployment, or for the
        /// clock to be confirmed.
        Retention = "retention",
        /// Deleted data may stay in storage beyond the deletion deadline.
        Deletion = "deletion",
        /// A scheduled backup has failed.
        Backup = "backup",
        /// A topic, deployment or token is near its limit in a memory budget, or has reached it.
        Memory = "memory",
        /// No worker is polling a queue.
        NoWorker = "no worker",
        /// Progress is blocked: a stream module's watermark cannot move, so its event-time timers
        /// do not fire; records cannot be forwarded to their shard; or an open transaction blocks
        /// readers.
        Stalled = "stalled",
        /// A repair has corrected the input of a module, which has not been repaired since.
        Stale = "stale",
        /// A module's unsafe calls are repeated by a rule that no user has stated.
        Unconfirmed = "unconfirmed",
        /// A deployment has dead letters that are neither redriven nor purged.
        DeadLetters = "dead letters",
        /// A lane or a replay is waiting, and will resume automatically.
        Waiting = "waiting",
    }
}

/// A condition that needs an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The kind of problem, which determines its urgency.
    pub kind: ProblemKind,
    /// The affected deployment; None if the problem is broker-wide.
    pub deployment: Option<DeploymentName>,
    /// The cause and remedy, without the deployment's name. Details follow on separate lines.
    pub text: String,
}

impl Problem {
    fn for_broker(kind: ProblemKind, text: impl Into<String>) -> Self {
        Self { kind, deployment: None, text: text.into() }
    }
}

impl BrokerStatus {
    /// Whether the log is on the broker's disk. Otherwise it is in a cluster's object store, whose
    /// free space is unknown.
    #[must_use]
    pub fn is_on_disk(&self) -> bool {
        self.disk.reserved_bytes > 0
    }

    /// Returns the problems of the broker and of all deployments, most urgent first.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        problems.extend(self.disk_problem());
        problems.extend(self.hold_problem());
        if let Some(jump) = &self.clock_jump {
            let text = format!(
                "the system clock reads {}, the broker uses {}; correct the system clock, or run `logmill clock accept`",
                jump.wall.to_rfc3339(),
                jump.believed.to_rfc3339()
            );
            problems.push(Problem::for_broker(ProblemKind::Clock, text));
        }
        if let Some(clock) = &self.clock_unconfirmed {
            let until = clock.until.map(|until| format!(" until {}", until.to_rfc3339()));
            let text = format!(
                "time-based retention is suspended{}: the machine restarted, and the last commit before that was at {}; if the clock is correct, run `logmill clock accept`",
                until.unwrap_or_default(),
                clock.last_entry.to_rfc3339()
            );
            problems.push(Problem::for_broker(ProblemKind::Retention, text));
        }
        if !self.corrupt.is_empty() {
            let text = corruption_text(&self.corrupt);
            problems.push(Problem::for_broker(ProblemKind::Corrupt, text));
        }
        for shard in self.deletion.iter().filter(|shard| shard.is_at_risk) {
            let text = deletion_text(shard, self.deletion.len() > 1);
            problems.push(Problem::for_broker(ProblemKind::Deletion, text));
        }
        if let Some(failure) = self.backups.as_ref().and_then(|backups| backups.failure.as_ref()) {
            let text = format!("the last scheduled backup has a problem: {failure}");
            problems.push(Problem::for_broker(ProblemKind::Backup, text));
        }
        problems.extend(self.deployments.iter().flat_map(DeploymentDescription::problems));

        for WaitingReplay { replay, name, reason } in &self.waiting_replays {
            let text = format!("replay {replay} of {name}: {reason}");
            problems.push(Problem::for_broker(ProblemKind::Waiting, text));
        }
        for ForwardingQueue { topic, from, to, reason, .. } in &self.forwarding {
            let Some(reason) = reason else { continue };
            let text = format!("records for {topic} from shard {from} to shard {to}: {reason}");
            problems.push(Problem::for_broker(ProblemKind::Stalled, text));
        }
        for TaskPanics { task, deployment, count, age_ms } in &self.panics {
            let text = format!(
                "task `{task}` has panics ({count}), most recently {}s ago; this is a bug in Logmill, so report it with the broker's log",
                age_ms / 1000
            );
            problems.push(Problem {
                kind: ProblemKind::Panicked,
                deployment: deployment.clone(),
                text,
            });
        }
        for (shard, reason) in &self.stalled_shards {
            let text = format!(
                "shard {shard} accepts no records until it has applied the catalog: {reason}"
            );
            problems.push(Problem::for_broker(ProblemKind::Failed, text));
        }

        problems.extend(self.open_transactions.iter().filter_map(OpenTransaction::problem));
        problems.extend(self.retention_holds.iter().map(RetentionHold::problem));
        problems.extend(self.budgets.iter().map(BudgetUsage::problem));
        problems.extend(self.secret_problems());
        problems.extend(self.dead_letter_problems());
        problems.sort_by_key(|problem| problem.kind);
        problems
    }

    /// Says that a restored broker is held, what waits for its release, and how to release it.
    fn hold_problem(&self) -> Option<Problem> {
        let backup = self.held?.to_rfc3339();
        let mut text = format!(
            "restored from a backup of {backup}; nothing runs, and no record is accepted; once the original is stopped for good, run `logmill release`"
        );
        for deployment in &self.deployments {
            let lag: u64 = deployment.lanes.iter().map(|lane| lane.lag).sum();
            if lag > 0 {
                text = format!(
                    "{text}\n{} has {} to process",
                    deployment.name,
                    counted(lag, "record")
                );
            }
        }
        Some(Problem::for_broker(ProblemKind::Held, text))
    }

    /// Returns a problem if the disk is so full that the broker rejects writes.
    fn disk_problem(&self) -> Option<Problem> {
        match self.disk_level {
            DiskLevel::Normal => None,
            DiskLevel::Full => Some(Problem::for_broker(
                ProblemKind::DiskFull,
                "writes are rejected; free space or delete a topic, and they resume automatically",
            )),
            DiskLevel::Critical => Some(Problem::for_broker(
                ProblemKind::DiskCritical,
                "only changes that free space are accepted; free space or delete a topic, and writes resume automatically",
            )),
        }
    }

    /// Returns one problem per topic or token with a secret that cannot be decrypted.
    fn secret_problems(&self) -> impl Iterator<Item = Problem> {
        const RESTORE: &str = "restart the broker with the original secrets key (server/secrets.key, or `logmill serve --secrets-key FILE`)";
        let topics = self.unreadable_webhook_secrets.iter().map(|topic| {
            format!(
                "cannot decrypt the webhook secret of topic {topic}, so its incoming webhooks fail; {RESTORE}, or run `logmill topic alter {topic} --webhook-secret SCHEME:SOURCE --yes`"
            )
        });
        let tokens = self.unreadable_access_keys.iter().map(|token| {
            format!(
                "cannot decrypt the AWS access key of token {token}, so its SQS requests fail; {RESTORE}, or run `logmill token create {token} --aws --replace` with the same grants, and update its clients"
            )
        });
        topics.chain(tokens).map(|text| Problem::for_broker(ProblemKind::Secret, text))
    }

    /// Returns one problem per deployment with dead letters that are neither redriven nor purged.
    fn dead_letter_problems(&self) -> impl Iterator<Item = Problem> {
        self.deployments.iter().filter(|found| found.open_dead_letters > 0).map(|deployment| {
            let DeploymentDescription { name, open_dead_letters: open, .. } = deployment;
            let topic = deployment.dlq();
            let share = match deployment.malformed {
                Some(share) if share.malformed > 0 => format!("malformed: {share}; "),
                _ => String::new(),
            };
            let text =
                format!("{open} open in {topic}; {share}`logmill dlq show {name}` shows why");
            Problem { kind: ProblemKind::DeadLetters, deployment: Some(name.clone()), text }
        })
    }
}

impl DeploymentDescription {
    /// Returns a message that the deployment has not yet applied the corrections of its [stale
    /// sources](Self::stale_sources), with the remedy. Returns `None` if it has no stale source.
    pub fn stale_text(&self) -> Option<String> {
        if self.stale_sources.is_empty() {
            return None;
        }
        let topics = Vec::from_iter(self.stale_sources.iter().map(ToString::to_string)).join(", ");
        Some(format!(
            "its results lack the corrections of {topics}; repeat the `logmill replay --apply` that has corrected that input, or run `logmill replay {} --from POSITION --apply`",
            self.name
        ))
    }
}

impl RetentionHold {
    /// Describes what the wait for the deployment does to the topic, with the remedies.
    fn problem(&self) -> Problem {
        let Self { name, topic, records, full_partitions } = self;
        let (kind, effect) = if *full_partitions > 0 {
            (
                ProblemKind::TopicFull,
                format!("rejects producers in {full_partitions} of its partitions"),
            )
        } else {
            (ProblemKind::Retention, format!("keeps records beyond its limit ({records})"))
        };
        let text = format!(
            "topic {topic} {effect} until this deployment catches up; let it, raise the limit, or give up its backlog with `logmill topic alter {topic} --on-unprocessed drop`"
        );
        Problem { kind, deployment: Some(name.clone()), text }
    }
}

impl BudgetUsage {
    /// Describes a user of a memory budget that is near its limit, with the effect and the remedy.
    fn problem(&self) -> Problem {
        let Self { budget, holder, used_bytes, .. } = self;
        let used = match used_bytes >> 20 {
            0..10 => format!("{} KiB", used_bytes.div_ceil(1 << 10)),
            mib => format!("{mib} MiB"),
        };
        let (effect, remedy) = match budget {
            BudgetKind::Keys => ("new idempotency keys", "shorten the window"),
            BudgetKind::Clients => {
                ("more members of consumer groups", "stop some of its consumers")
            }
            BudgetKind::Delivery => (
                "more leases, parked or delayed records, or transactions",
                "let it finish those that it has",
            ),
        };
        let text = format!(
            "{holder} uses {:.0}% of its share of {budget}, with {used}, and gets no {effect} at 100%; raise `logmill serve --{}`, or {remedy}",
            self.ratio() * 100.0,
            budget.as_str().replace('_', "-"),
        );
        Problem::for_broker(ProblemKind::Memory, text)
    }
}

impl OpenTransaction {
    /// Returns a problem if the transaction has been open for at least
    /// [`TRANSACTION_AGE_REPORTED_MS`].
    fn problem(&self) -> Option<Problem> {
        let Self { id, producer, topic, partition, first_offset, partitions, age_ms, timeout_ms } =
            self;
        if *age_ms < TRANSACTION_AGE_REPORTED_MS {
            return None;
        }

        let name = match id {
            Some(id) => id.to_string(),
            None => format!("of producer {producer}"),
        };
        let age = format_duration(age_ms - age_ms % 1000);
        let others = match partitions {
            0 | 1 => String::new(),
            _ => format!(" ({partitions} partitions in total)"),
        };
        let timeout =
            timeout_ms.map(|ms| format!(" of {}", format_duration(ms))).unwrap_or_default();
        let text = format!(
            "transaction {name} has been open for {age}, and blocks readers of {topic}/{partition} at offset {first_offset}{others}; unless its producer ends it, it is aborted after its timeout{timeout}, or when a producer with the same transactional ID starts"
        );
        Some(Problem::for_broker(ProblemKind::Stalled, text))
    }
}

impl DeploymentDescription {
    /// Returns the deployment's problems, in no particular order. Its dead letters are not
    /// included: [`BrokerStatus::problems`] adds those.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let new = |kind, text| Problem { kind, deployment: Some(self.name.clone()), text };
        let mut problems = Vec::new();
        let halted = match self.state {
            DeploymentStatus::Failed => Some(ProblemKind::Failed),
            DeploymentStatus::Paused => Some(ProblemKind::Paused),
            DeploymentStatus::Running
            | DeploymentStatus::Compiling
            | DeploymentStatus::Unlisted => None,
        };
        if let Some(kind) = halted {
            problems.push(new(kind, self.reason.as_deref().unwrap_or("no reason given").into()));
        }
        self.add_lane_problems(&mut problems);

        if let Some(lane) = self.stream_lanes.iter().find(|lane| lane.is_stalled) {
            let cause = lane.watermark_held_by.as_deref().unwrap_or_default();
            let text = format!("the watermark of lane {} is held by {cause}", lane.lane);
            problems.push(new(ProblemKind::Stalled, text));
        }
        if let Some(shard) = self.stream_lanes.iter().find_map(|lane| lane.timers_held_by) {
            let text = format!("timers wait for records from shard {shard}");
            problems.push(new(ProblemKind::Waiting, text));
        }
        let timer_lag_ms = self.stream_lanes.iter().map(|lane| lane.timer_lag_ms).max();
        if let Some(ms) = timer_lag_ms
            && ms >= TIMER_LAG_REPORTED_MS
        {
            let text = format!("timers are {} behind", format_duration(ms - ms % 60_000));
            problems.push(new(ProblemKind::Waiting, text));
        }

        if let Some(time) = self.lanes.iter().filter_map(|lane| lane.removed_ts).max() {
            let text = format!(
                "retention removed unprocessed records ({} so far), most recently at {}; delivery continues with the rest; keep records longer, or process them sooner",
                self.counts.lost,
                time.to_rfc3339()
            );
            problems.push(new(ProblemKind::Lost, text));
        }
        if self.lanes.iter().any(|lane| lane.waiting.as_deref() == Some(LaneDescription::NO_WORKER))
        {
            problems.push(new(ProblemKind::NoWorker, self.no_worker()));
        }
        problems.extend(self.stale_text().map(|text| new(ProblemKind::Stale, text)));
        problems.extend(self.assumed_rules().map(|text| new(ProblemKind::Unconfirmed, text)));
        problems.extend(self.failing_requests().map(|text| new(ProblemKind::Waiting, text)));
        problems.extend(self.dropping().map(|text| new(ProblemKind::Dropping, text)));
        problems
    }

    /// Asks to confirm the rule for repeating calls, if any host has an assumed one.
    fn assumed_rules(&self) -> Option<String> {
        let hosts = self.settings.http().assumed_hosts();
        let (first, rule) = (hosts.first()?, RepeatRule::assumed());
        Some(format!(
            "unsafe calls to {} are repeated as if the rule {rule} held; confirm or correct that, as with `logmill module deploy {} MODULE --http-repeat {first}={rule}`",
            hosts.join(", "),
            self.name
        ))
    }

    /// Adds a problem for each lane that waits or is halted, except for lack of a worker.
    fn add_lane_problems(&self, problems: &mut Vec<Problem>) {
        // A stream module has one timers partition per lane. Other deployments have none.
        let timers: Vec<&LaneDescription> =
            self.lanes.iter().filter(|lane| self.is_timers(lane)).collect();

        for lane in &self.lanes {
            let Some(reason) = &lane.waiting else { continue };
            if reason == LaneDescription::NO_WORKER {
                continue;
            }

            // All partitions of a stream module's lane repeat the lane's condition, so it is
            // reported only for the timers partition.
            let lane_number = (lane.partition as usize).checked_rem(timers.len());
            let place = match lane_number {
                Some(_) if self.is_timers(lane) => format!("lane {}", lane.partition),
                Some(number) if timers[number].waiting == lane.waiting => continue,
                _ => format!("{}/{}", lane.topic, lane.partition),
            };
            let kind = match lane.state {
                LaneState::Running | LaneState::Unlisted => ProblemKind::Waiting,
                LaneState::Lost => ProblemKind::Lost,
                LaneState::Halted => ProblemKind::Halted,
                LaneState::Corrupt => ProblemKind::Corrupt,
            };
            let text = format!("{place}: {reason}");
            problems.push(Problem { kind, deployment: Some(self.name.clone()), text });
        }
    }

    /// Returns a message if the module's HTTP requests cannot be sent, or its oldest call keeps
    /// failing. Waiting for a rate limit or a response is no problem.
    fn failing_requests(&self) -> Option<String> {
        let requests = self.requests.as_ref()?;
        let waiting = requests.all_waiting();
        if let Some(reason) = &requests.reason {
            return Some(format!("HTTP requests are waiting ({waiting}): {reason}"));
        }
        let oldest = requests.calls.oldest.as_ref()?;
        let is_failing = oldest.failed_tries >= FAILED_TRIES_REPORTED;
        is_failing.then(|| format!("HTTP requests are waiting ({waiting}); the oldest is {oldest}"))
    }

    /// Returns the message that no worker polls this queue, with the number of waiting records. If
    /// the queue has a filter, its lag is only an upper bound on the records that it will deliver.
    fn no_worker(&self) -> String {
        let count = if self.settings.selection().selects_all() {
            format!("{} records are waiting", self.lag())
        } else {
            format!("up to {} records are waiting (not all may match its selection)", self.lag())
        };
        format!(
            "{count}, and no worker has polled in the last minute; start one, as in `logmill queue work {} -- COMMAND`",
            self.name
        )
    }

    /// Returns a message if the filter expression of a queue or webhook has failures, and the
    /// deployment has dropped records but delivered none.
    fn dropping(&self) -> Option<String> {
        let Self { name, counts, .. } = self;
        let failures = self.expression_failures.as_ref()?;
        let has_selected = [counts.done, counts.retried, counts.dead_lettered] != [0; 3]
            || self.lanes.iter().any(|lane| lane.in_flight > 0 || lane.parked > 0);
        if has_selected || counts.dropped == 0 {
            return None;
        }
        let remedy = match self.world {
            World::Queue => format!(
                "correct it with `logmill queue create {name} --where CEL`, then get the records back with `logmill queue reset {name} --to earliest`"
            ),
            World::Webhook => format!(
                "create the webhook again with a correct one, then get the records back with `logmill module reset {name} --to earliest`"
            ),
            _ => return None,
        };
        Some(format!(
            "it has dropped records ({}) and delivered none, and its expression has failures: {failures}; if the expression is wrong, {remedy}",
            counts.dropped
        ))
    }
}

/// Describes why a shard's deletion deadline is at risk.
fn deletion_text(status: &DeletionStatus, names_shard: bool) -> String {
    let shard = if names_shard { format!(" of shard {}", status.shard) } else { String::new() };
    let waiting = status.running.as_ref().map(|pass| pass.waiting.as_deref());
    let cause = match (&status.failed, waiting) {
        (_, Some(Some(what))) => format!("it is waiting for {what}"),
        (Some(failed), _) => format!(
            "the last one has failed: {}; remove the cause, and run `logmill clean`",
            failed.reason
        ),
        (None, Some(None)) => {
            "it is still running; if it is too slow, raise `cleaner_bytes_per_second`".to_owned()
        }
        (None, None) => "none is running; run `logmill clean`".to_owned(),
    };
    format!(
        "a full pass must remove the deleted data{shard} by {}, but {cause}",
        status.due_ts.to_rfc3339()
    )
}

/// Returns the text of a [`ProblemKind::Corrupt`]: each damaged file with its lost offsets, and
/// then the remedy.
fn corruption_text(all: &[CorruptionDescription]) -> String {
    let mut lines = Vec::new();
    for CorruptionDescription { file, position, what, lost, .. } in all {
        lines.push(format!("{file} at byte {position}: {what}"));
        lines.extend(lost.iter().map(|lost| format!("  {lost}")));
    }

    let repair =
        "stop the broker and run `logmill inspect repair --accept-loss` on its data directory";
    let is_in_catalog =
        all.iter().flat_map(|corruption| &corruption.lost).any(CorruptOffsets::is_in_catalog);
    if is_in_catalog {
        lines.push(format!(
            "  to recover it, restore from a backup, or restore the missing file; to continue without it, {repair}, which {CATALOG_REPAIR_EFFECT}"
        ));
    } else {
        lines.push(format!(
            "  to recover it, restore from a backup; to continue without it, {repair}"
        ));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use logmill_model::Offset;

    use super::*;

    fn open(producer: u64, age_ms: u64, timeout_ms: Option<u64>) -> OpenTransaction {
        OpenTransaction {
            id: Some("billing".parse().unwrap()),
            producer,
            topic: "orders".parse().unwrap(),
            partition: 2,
            first_offset: Offset(7),
            partitions: 1,
            age_ms,
            timeout_ms,
        }
    }

    #[test]
    fn old_transaction_is_one_problem_for_all_shards() {
        let mut all: Vec<_> = (1..200).map(|producer| open(producer, 29_999, None)).collect();
        all.extend([open(500, 29_000, None), open(500, 31_500, Some(45_000))]);
        OpenTransaction::keep_oldest(&mut all);
        assert_eq!(all.len(), OpenTransaction::LISTED_MAX);
        let problems: Vec<_> = all.iter().filter_map(OpenTransaction::problem).collect();
        assert_eq!(problems.len(), 1);
        for part in ["billing", "31s", "orders/2 at offset 7 (2 partitions", "timeout of 45s"] {
            assert!(problems[0].text.contains(part), "{problems:?}");
        }
    }
}
