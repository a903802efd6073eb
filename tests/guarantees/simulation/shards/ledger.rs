//! A repair never makes things worse, for a ledger that is older than its history and charges a bank.
//!
//! ```text
//! payments ──▶ ledger ─┬─▶ balances (compacted)
//!                      ├─▶ entries ──▶ a queue, in some seeds
//!                      └─▶ HTTP requests ──▶ bank
//! ```
//!
//! In each incident, a faulty version runs for up to three days. Then an operator deploys a fix and repairs, perhaps first
//! with a fix that is only half right. The operator resolves exactly the dead letters that the repair has left, as their
//! reasons advise. **The bank must then have booked each right charge once, and nothing else.** So whatever a repair gets
//! wrong without reporting it shows in the bank's books, in the balances or in the entries.

mod bank;
mod model;
mod observe;
mod requests;

use std::sync::Arc;
use std::time::Instant;

use logmill_model::{
    DeploymentPatch, FailureReason, Header, Idempotency, IdempotencyScope, ModuleDigest, Order,
    OutputGrant, Record, StartPosition, Timestamp, TopicPolicy, partition_of_key,
};
use logmill_tests::pause;
use logmill_wire::{
    DeployRequest, Mode, RepairChoices, RepairImpact, RepairRemainder, ReplayDescription, ReplayId,
    ReplayMode, ReplayRequest, ReplayState, ops,
};

use super::events::{Events, cover};
use super::repair::{LANES, module_on};
use super::{Driver, SHARDS, deployment, drive, retention, topic};
use crate::driver::repair::finds_nothing;
use crate::operation::Kind;
use crate::operation::Place::Spread;
use crate::violation::{Checked, ensure};
use bank::{Bank, Condition};
use model::{Ledger, Payment, Repaired, Version};
use observe::Letter;

const NAME: &str = "ledger";
const PAYMENTS: &str = "payments";
const BALANCES: &str = "balances";
const ENTRIES: &str = "entries";
const DEAD_LETTERS: &str = "ledger.dlq";
const CORRECTIONS: &str = "entries.corrections";

const DAY_MS: u64 = 24 * 3_600_000;
const STATE_HISTORY_MS: u64 = 7 * DAY_MS;
/// The retention of the source. It covers the state history and its margin of a day.
const RETENTION_MS: u64 = 8 * DAY_MS + DAY_MS / 2;
/// The days before the first incident, which exceed the retention.
const QUIET_DAYS: u64 = 10;
/// The length of an outage. It takes the oldest start of a repair beyond the state history and the retention.
const OUTAGE_DAYS: u64 = 2;
const INCIDENTS: usize = 3;

const BUGS: [&str; 9] =
    ["none", "flaky", "throws", "throws", "throws", "inflates", "inflates", "misroutes", "inverts"];
const CONDITIONS: [Condition; 5] =
    [Condition::Up, Condition::Up, Condition::Refusing, Condition::Unavailable, Condition::Slow];
const EVENTS: [&str; 14] = [
    "start within a repair",
    "interrupted",
    "outage",
    "new last value",
    "duplicate closed",
    "duplicate of a repaired payment",
    "stands for a request",
    "stands for a reader",
    "withdrawn",
    "probable-duplicate",
    "unsent",
    "conflicting",
    "retracted",
    "half-fixed",
];

#[test]
#[ignore = "long"]
fn long_running_a_repaired_ledger_agrees_with_its_bank() {
    let report = cover("ledger", 3, &EVENTS, |seed, events| {
        drive(seed, if seed % 4 == 1 { SHARDS } else { 1 }, async |driver: &mut Driver| {
            // Spilling to the real disk is slow, so the seeds that always run do without it.
            driver.machines.iter_mut().for_each(|machine| machine.spills = seed % 8 == 7);
            let ledger = Ledger::new(seed % 4 == 2);
            let mut run = Box::pin(Run::start(driver, events, ledger)).await?;
            Box::pin(run.outlive_history()).await?;
            for _ in 0..INCIDENTS {
                Box::pin(run.incident()).await?;
            }
            Ok(())
        })
    });
    assert!(report.is_ok(), "{}", report.unwrap_err());
}

struct Run<'a> {
    driver: &'a mut Driver,
    events: &'a mut Events,
    bank: Bank,
    ledger: Ledger,
    digest: ModuleDigest,
    /// The ID of the next payment.
    next_id: u64,
    /// Whether the current incident may still have an outage. After two, its start would be beyond the state history.
    may_have_outage: bool,
}

/// Traffic and time.
impl<'a> Run<'a> {
    async fn start(
        driver: &'a mut Driver,
        events: &'a mut Events,
        ledger: Ledger,
    ) -> Checked<Self> {
        let bank = Bank::default();
        for machine in &mut driver.machines {
            machine.http_client = Some(Arc::new(bank.clone()));
        }
        driver.is_clock_stopped = true;
        driver.start_all().await?;

        let compacted = TopicPolicy { compact: true, ..TopicPolicy::default() };
        driver.create_with(PAYMENTS, LANES, Spread(0), retention(RETENTION_MS)).await?;
        driver.create_with(BALANCES, LANES, Spread(0), compacted).await?;
        driver.create(ENTRIES, 2, Spread(1)).await?;
        driver.create(DEAD_LETTERS, LANES, Spread(0)).await?;
        if ledger.has_queue {
            driver.create("statements.dlq", 2, Spread(1)).await?;
            let patch =
                DeploymentPatch { on: Some(vec![topic(ENTRIES)]), ..DeploymentPatch::default() };
            driver.deploy(DeployRequest::queue(deployment("statements"), None, patch)).await?;
        }

        let digest = driver.upload(Kind::Consumer).await?;
        let grants =
            [BALANCES, ENTRIES].map(|name| OutputGrant { alias: None, topic: topic(name) });
        let mut request = module_on(NAME, digest, [PAYMENTS, ENTRIES], None);
        request.patch = DeploymentPatch {
            out: Some(grants.into()),
            config: Some(config(Version::Fixed)),
            order: Some(Order::Key),
            idempotency: Some(Idempotency::Header("payment".to_owned())),
            idempotency_window_ms: Some(DAY_MS / 2),
            idempotency_scope: Some(IdempotencyScope::Key),
            state_history_ms: Some(STATE_HISTORY_MS),
            allow_http: Some(vec![bank::HOST.to_owned()]),
            ..request.patch
        };
        driver.deploy(request).await?;
        // The first repair would create it, but the checks read it earlier.
        driver.create(CORRECTIONS, 1, Spread(0)).await?;
        driver.wait_for_replicas().await?;
        Ok(Self { driver, events, bank, ledger, digest, next_id: 0, may_have_outage: false })
    }

    async fn deploy(&mut self, version: Version) -> Checked {
        self.driver.history.push(format!("deploy {version:?}"));
        let mut request = DeployRequest::new(deployment(NAME), self.digest);
        request.patch.config = Some(config(version));
        self.driver.deploy(request).await?;
        self.ledger.version = version;
        self.driver.wait_for_replicas().await
    }

    /// Produces payments, of which some repeat an earlier one, and waits for their outcomes.
    async fn traffic(&mut self, count: usize) -> Checked {
        for _ in 0..count {
            let unconfirmed = self.ledger.unconfirmed();
            let bug = self.driver.pick(&BUGS);
            let payment = if !unconfirmed.is_empty() && self.driver.rng.once_in(5) {
                Payment { id: self.next_id, bug, ..self.driver.pick(&unconfirmed).clone() }
            } else {
                Payment {
                    id: self.next_id,
                    idempotency_key: self.next_id,
                    account: format!("account-{}", self.driver.rng.between(0, 7)),
                    verb: self.driver.pick(&["deposit", "charge"]),
                    cents: self.driver.rng.between(1, 999),
                    bug,
                }
            };
            self.produce(payment).await?;
        }
        self.settle().await
    }

    /// Produces a payment that has the next ID. Returns whether it is a duplicate.
    async fn produce(&mut self, payment: Payment) -> Checked<bool> {
        let Payment { id, idempotency_key, account, verb, cents, bug } = &payment;
        let value = format!("{id} {verb} {cents} {bug}");
        let partition = partition_of_key(account.as_bytes(), LANES);
        self.driver.history.push(format!("{account}/{partition}, key {idempotency_key}: {value}"));
        let record = Record {
            key: Some(account.clone().into()),
            value: Some(value.into()),
            headers: vec![Header::new("payment", idempotency_key.to_string())],
            ..Record::default()
        };

        let shard = Spread(0).shard_of(partition, self.driver.machines.len() as u16);
        self.driver.store(shard, PAYMENTS, partition, &[record]).await?;
        self.next_id += 1;
        Ok(self.ledger.handle(payment))
    }

    /// Waits until each payment has an outcome. Requests may remain.
    async fn settle(&self) -> Checked {
        let check = async || {
            self.driver.clock.advance(10).await;
            self.driver.check_settled(NAME)
        };
        self.driver.eventually(check).await
    }

    async fn pass_days(&mut self, days: u64) {
        self.ledger.day += days;
        self.driver.history.push(format!("day {}", self.ledger.day));
        self.driver.clock.advance(days * DAY_MS).await;
    }

    fn set_condition(&mut self, condition: Condition) {
        self.driver.history.push(format!("the bank is {condition:?}"));
        self.bank.set_condition(condition);
    }

    /// Lets the bank recover, and waits until the next day, when the sender has finished all requests.
    async fn finish_requests(&mut self) -> Checked {
        self.set_condition(Condition::Up);
        self.pass_days(1).await;
        let check = async || {
            self.driver.clock.advance(1000).await;
            for run in self.driver.runs.iter().flatten() {
                let requests = run.engine.reports().describe(&deployment(NAME))?.requests;
                let is_idle = requests.as_ref().is_none_or(|requests| requests.waiting == 0);
                ensure!(is_idle, "each request has an outcome", "{requests:?}");
            }
            self.driver.check_settled(NAME)
        };
        self.driver.eventually(check).await?;
        self.ledger.requests.note_all_finished();
        self.ledger.requests.check_tries(&self.bank)
    }

    /// Runs the right version until retention has removed its first payments.
    async fn outlive_history(&mut self) -> Checked {
        self.traffic(8).await?;
        for _ in 0..QUIET_DAYS {
            self.pass_days(1).await;
            self.traffic(3).await?;
        }
        let check = async || {
            let partitions = self.driver.read_topic(PAYMENTS).await?;
            let has_lost_some = partitions.iter().any(|it| (it.records.len() as u64) < it.end);
            ensure!(has_lost_some, "retention removes old records", "{PAYMENTS} has all");
            Ok(())
        };
        self.driver.eventually(check).await?;
        self.expect_no_difference(RepairRemainder::default()).await
    }

    async fn incident(&mut self) -> Checked {
        self.may_have_outage = true;
        self.traffic(3).await?;
        self.driver.clock.advance(1).await;
        let began = Timestamp(self.driver.clock.now_ms());
        let first_id = self.next_id;

        self.deploy(Version::Faulty).await?;
        for day in 0..self.driver.rng.between(1, 3) {
            if day > 0 {
                self.pass_days(1).await;
            }
            for _ in 0..2 {
                let condition = self.driver.pick(&CONDITIONS);
                self.set_condition(condition);
                self.traffic(7).await?;
            }
        }

        if self.driver.rng.once_in(2) {
            self.events.count("half-fixed");
            Box::pin(self.fix(Version::HalfFixed(first_id), began)).await?;
            if self.driver.rng.once_in(2) {
                Box::pin(self.resolve_letters()).await?;
            }
            let condition = self.driver.pick(&CONDITIONS);
            self.set_condition(condition);
            self.traffic(5).await?;
        }
        Box::pin(self.fix(Version::Fixed, began)).await?;
        Box::pin(self.resolve_letters()).await
    }
}

/// Repairs.
impl Run<'_> {
    /// Deploys a version, repairs the incident that has begun at a time, and checks all results.
    async fn fix(&mut self, version: Version, began: Timestamp) -> Checked {
        self.deploy(version).await?;
        let from = self.driver.pick(&[began, self.oldest_start(), self.oldest_start()]);
        let described = Box::pin(self.repair(from)).await?;
        self.ledger.requests.check_tries(&self.bank)?;
        let expected = self.ledger.repair();
        let remaining = self.check_report(&described, &expected)?;

        // The repair has claimed the keys of these payments, as of the day on which they failed.
        for payment in expected.revived {
            if self.produce(Payment { id: self.next_id, ..payment }).await? {
                self.events.count("duplicate of a repaired payment");
            }
        }
        self.settle().await?;
        Box::pin(self.compare()).await?;
        Box::pin(self.expect_no_difference(remaining)).await?;

        self.finish_requests().await?;
        let letters = Box::pin(self.compare_letters()).await?;
        let count = |reason| letters.iter().filter(|letter| letter.reason == reason).count() as u64;
        let withheld = count(FailureReason::Unsent) + count(FailureReason::Conflicting);
        ensure!(
            remaining.withheld_requests == withheld
                && remaining.conflicting_requests == count(FailureReason::Conflicting)
                && remaining.arrived_requests == count(FailureReason::Retracted),
            "a repair counts the requests that it leaves to the operator",
            "{remaining:?} for {letters:?}"
        );
        Ok(())
    }

    /// The start of the configured state history.
    fn oldest_start(&self) -> Timestamp {
        Timestamp(self.driver.clock.now_ms() - STATE_HISTORY_MS)
    }

    /// Starts a replay, and waits until it awaits confirmation or has finished.
    async fn preview(&self, mode: ReplayMode, from: Timestamp) -> Checked<ReplayDescription> {
        self.driver.wait_for_replicas().await?;
        let request = ReplayRequest::new(deployment(NAME), StartPosition::Time(from));
        let started = self.driver.call(ops::ReplayStart(ReplayRequest { mode, ..request })).await?;
        self.wait(started.replay).await
    }

    async fn show(&self, replay: ReplayId) -> Checked<ReplayDescription> {
        self.driver.call(ops::ReplayShow { replay, examples: true }).await
    }

    /// Waits until a replay awaits confirmation or has finished.
    async fn wait(&self, replay: ReplayId) -> Checked<ReplayDescription> {
        let began = Instant::now();
        let check = async || {
            // Leaves the CPU to the replay's low-priority threads.
            pause(began.elapsed() / 8).await;
            let described = self.show(replay).await?;
            let rests = described.state == ReplayState::Ready || described.state.has_ended();
            ensure!(rests, "a replay ends", "{described:?}");
            Ok(())
        };
        self.driver.eventually(check).await?;

        let described = self.show(replay).await?;
        ensure!(
            described.state == ReplayState::Ready || described.state.has_finished(),
            "no replay fails that starts within the state history",
            "{described:?}"
        );
        Ok(described)
    }

    /// Repairs while payments arrive, and returns the finished repair.
    async fn repair(&mut self, from: Timestamp) -> Checked<ReplayDescription> {
        let hours = (self.driver.clock.now_ms() - from.0) / 3_600_000;
        self.driver.history.push(format!("repair from -{hours}h"));
        let preview = self.preview(ReplayMode::Repair, from).await?;
        if preview.moved_by.is_some() {
            self.events.count("start within a repair");
        }
        if preview.state.has_finished() {
            return Ok(preview);
        }

        let replay = preview.replay;
        self.traffic(3).await?;
        if self.driver.rng.once_in(2) {
            Box::pin(self.confirm_and_crash(replay)).await?;
        }
        // A confirmation may be repeated, and a crash may have lost it.
        self.wait(replay).await?;
        self.driver.call(confirmation(replay)).await?;
        let described = self.wait(replay).await?;
        ensure!(described.state.has_finished(), "a confirmed repair completes", "{described:?}");
        Ok(described)
    }

    /// Confirms a repair, lets the disk of one shard stop at some point of it, and restarts, perhaps days later.
    async fn confirm_and_crash(&mut self, replay: ReplayId) -> Checked {
        let shard = self.driver.pick(&self.driver.shards());
        let operation = self.driver.rng.between(1, 30);
        self.driver.history.push(format!("confirm; {shard} stops at operation {operation}"));
        let storage = self.driver.machines[usize::from(shard.0)].storage.clone();
        storage.stop_at_operation(operation, operation);
        let confirmed = self.driver.call(confirmation(replay)).await;
        let is_confirmed_or_stopped = confirmed.is_ok() || storage.has_stopped();
        ensure!(is_confirmed_or_stopped, "a repair is confirmed", "{confirmed:?}");

        let check = async || {
            let rests = storage.has_stopped() || self.show(replay).await?.state.has_ended();
            ensure!(rests, "a confirmed repair completes", "{:?}", self.show(replay).await);
            Ok(())
        };
        self.driver.eventually(check).await?;
        if storage.has_stopped() {
            self.events.count("interrupted");
        }

        let power_cut = self.driver.rng.number();
        self.driver.kill(shard, Some(power_cut)).await;
        self.ledger.requests.note_crash();
        if self.driver.rng.once_in(2) && self.may_have_outage {
            self.may_have_outage = false;
            self.events.count("outage");
            for other in self.driver.shards() {
                self.driver.kill(other, None).await;
            }
            self.pass_days(OUTAGE_DAYS).await;
        }
        self.driver.start_all().await?;
        self.driver.wait_for_replicas().await
    }

    /// Checks what a finished repair says about the failed payments, and its status. Returns what it has left.
    fn check_report(
        &mut self,
        described: &ReplayDescription,
        expected: &Repaired,
    ) -> Checked<RepairRemainder> {
        let summary = described.repair.clone().unwrap_or_default();
        let (counts, remaining) = (summary.counts, summary.remaining);
        self.driver.history.push(format!("repaired: {counts:?}, {remaining:?}"));
        let closed = expected.revived.len() as u64 + expected.duplicates;
        let of_payments = RepairRemainder {
            withheld_requests: 0,
            conflicting_requests: 0,
            arrived_requests: 0,
            ..remaining
        };
        ensure!(
            counts.dead_letters_closed == closed && of_payments == expected.remaining,
            "a repair counts the failures that it closes, and those that stand",
            "expected {closed} closed and {:?}",
            expected.remaining
        );
        let is_complete = remaining == RepairRemainder::default();
        ensure!(
            described.state
                == if is_complete { ReplayState::Done } else { ReplayState::Incomplete },
            "a repair is incomplete exactly if something remains",
            "{described:?}"
        );

        for (event, count) in [
            ("new last value", counts.last_values),
            ("withdrawn", counts.requests_withdrawn),
            ("duplicate closed", expected.duplicates),
            ("stands for a request", remaining.withheld_for_requests),
            ("stands for a reader", remaining.withheld_for_readers),
        ] {
            if count > 0 {
                self.events.count(event);
            }
        }
        Ok(remaining)
    }

    /// Checks that a dry run and a repair with the active version find and write nothing, and that this much remains.
    async fn expect_no_difference(&mut self, remaining: RepairRemainder) -> Checked {
        self.driver.history.push("replay again".to_owned());
        let ends = observe::ends(self.driver).await?;
        // Where no repair was applied, a dry run shows what the active version would do with a failure that stands.
        if self.ledger.failed().is_empty() {
            let dry_run = self.preview(ReplayMode::DryRun, self.oldest_start()).await?;
            ensure!(
                finds_nothing(&dry_run),
                "an unchanged version finds no difference",
                "{dry_run:?}"
            );
        }

        let again = self.preview(ReplayMode::Repair, self.oldest_start()).await?;
        let rule = "a repeated repair changes nothing";
        ensure!(finds_nothing(&again), rule, "{again:?}");
        let ends_after = observe::ends(self.driver).await?;
        ensure!(ends_after == ends, rule, "the topics end at {ends_after:?} instead of {ends:?}");
        let found = again.repair.unwrap_or_default().remaining;
        ensure!(
            found == remaining,
            "a repeated repair reports what still remains",
            "{found:?} instead of {remaining:?}"
        );
        Ok(())
    }

    /// Compares the state and the outputs with the model, once all shards have delivered them.
    async fn compare(&self) -> Checked {
        let check = async || {
            self.driver.check_forwarded()?;
            observe::check_balances(self.driver, &self.ledger).await?;
            observe::check_entries(self.driver, &self.ledger).await
        };
        self.driver.eventually(check).await
    }

    /// Compares the open dead letters with the model, and returns them. The sender must have no request left.
    async fn compare_letters(&mut self) -> Checked<Vec<Letter>> {
        let letters = observe::open_letters(self.driver).await?;
        observe::check_failed_payments(&letters, &self.ledger)?;
        self.ledger.requests.check_letters(&self.bank, &observe::request_reasons(&letters)?)?;
        Ok(letters)
    }
}

/// The operator's work after a repair.
impl Run<'_> {
    /// Resolves each open dead letter, and checks that everything is right afterward.
    async fn resolve_letters(&mut self) -> Checked {
        for letter in Box::pin(self.compare_letters()).await? {
            self.driver.history.push(format!("resolve {letter:?}"));
            self.ledger.requests.check_tries(&self.bank)?;
            Box::pin(self.resolve(&letter)).await?;
        }
        self.finish_requests().await?;

        let (booked, charges) = (self.bank.booked(), self.ledger.charges());
        ensure!(
            booked == charges,
            "the bank has booked each right charge once, and nothing else",
            "{booked:?} instead of {charges:?}"
        );
        Box::pin(self.compare()).await?;
        Box::pin(self.compare_letters()).await?;
        Box::pin(self.expect_no_difference(RepairRemainder::default())).await
    }

    /// Does what the reason of a dead letter advises, after trying the redrives that must skip it.
    async fn resolve(&mut self, letter: &Letter) -> Checked {
        let reason = Some(letter.reason);
        match letter.reason {
            FailureReason::Retracted => {
                self.expect_skipped(letter, reason, &RepairImpact::OF_REDRIVE).await?;
                self.purge(letter).await?;
                self.bank.reverse(&letter.value);
                self.ledger.requests.reconcile(&letter.value);
            }
            FailureReason::Unsent => {
                self.expect_skipped(letter, None, &RepairImpact::OF_REDRIVE).await?;
                self.ledger.requests.release(&letter.value);
                self.expect_redriven(letter, reason, &[]).await?;
            }
            FailureReason::Conflicting => {
                self.expect_skipped(letter, None, &RepairImpact::OF_REDRIVE).await?;
                self.expect_skipped(letter, reason, &[]).await?;
                self.ledger.requests.release(&letter.value);
                self.expect_redriven(letter, reason, &[RepairImpact::ConflictingRequests]).await?;
            }
            FailureReason::ProbableDuplicate => {
                self.expect_skipped(letter, reason, &[]).await?;
                self.purge(letter).await?;
                self.ledger.take_failed(letter.payment_id());
            }
            _ => {
                let payment = self.ledger.take_failed(letter.payment_id());
                self.ledger.handle(payment);
                // The model knows which claims have expired since the failure.
                self.expect_redriven(letter, None, &[RepairImpact::ProbableDuplicates]).await?;
                return self.settle().await;
            }
        }
        self.events.count(letter.reason.as_str());
        Ok(())
    }

    async fn expect_skipped(
        &self,
        letter: &Letter,
        reason: Option<FailureReason>,
        accept: &[RepairImpact],
    ) -> Checked {
        let result = self.driver.call(redrive(letter, reason, accept)).await?;
        ensure!(
            result.marked == 0 && result.skipped.len() == 1,
            "a redrive skips what a repair has left, unless it has the reason and the consent",
            "{reason:?} and {accept:?}: {result:?}"
        );
        Ok(())
    }

    async fn expect_redriven(
        &self,
        letter: &Letter,
        reason: Option<FailureReason>,
        accept: &[RepairImpact],
    ) -> Checked {
        let result = self.driver.call(redrive(letter, reason, accept)).await?;
        ensure!(result.marked == 1, "an open dead letter can be redriven", "{result:?}");
        Ok(())
    }

    async fn purge(&self, letter: &Letter) -> Checked {
        let purge = ops::DlqPurge {
            name: deployment(NAME),
            partition: letter.partition,
            offsets: vec![letter.offset],
        };
        let result = self.driver.call(purge).await?;
        ensure!(result.marked == 1, "an open dead letter can be purged", "{result:?}");
        Ok(())
    }
}

fn redrive(
    letter: &Letter,
    reason: Option<FailureReason>,
    accept: &[RepairImpact],
) -> ops::DlqRedrive {
    ops::DlqRedrive {
        name: deployment(NAME),
        partition: letter.partition,
        offsets: vec![letter.offset],
        mode: Mode::Force,
        force: false,
        reason,
        accept: accept.iter().copied().collect(),
        changed_calls: None,
    }
}

/// Confirms a repair. No repair of this scenario has an impact that needs consent.
fn confirmation(replay: ReplayId) -> ops::ReplayConfirm {
    ops::ReplayConfirm { replay, choices: RepairChoices::default() }
}

/// The config of `tests/guests/simulated` that makes it this version of the ledger.
fn config(version: Version) -> Vec<(String, String)> {
    let mut config = vec![("bank".to_owned(), bank::HOST.to_owned())];
    match version {
        Version::Faulty => config.push(("faulty".to_owned(), String::new())),
        Version::HalfFixed(first) => config.push(("half-fixed".to_owned(), first.to_string())),
        Version::Fixed => {}
    }
    config
}
