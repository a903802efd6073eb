//! A module charges payments with HTTP calls, while everything around it changes.
//!
//! ```text
//! payments ──▶ payer ──▶ results
//!      rates ──▶ │ ◀──▶ bank
//! ```
//!
//! While records wait for their calls, the bank fails, shards crash or are split, the table and the version change, duplicates
//! arrive, and an operator edits, redrives and repairs. The invariants are:
//!
//! 1. The bank books each payment at most once, and all tries that reach it with one key have the same body.
//! 2. Each booked charge belongs to a waiting record, an output, or an open dead letter that lists it.
//! 3. An unchanged version replays without differences, and sends nothing.

mod bank;
mod restores;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use logmill_model::{
    ChangedCalls, DeadLetter, DeploymentPatch, EventTime, FailureReason, IdempotencyScope,
    ModuleDigest, Offset, Record, RepeatRule, StartPosition, Timestamp, TopicPolicy,
    partition_of_key,
};
use logmill_tests::pause;
use logmill_wire::{
    DeadLetterEdit, DeadLetterStatus, DeployRequest, Mode, RepairChoices, RepairCounts,
    ReplayDescription, ReplayId, ReplayMode, ReplayRequest, ReplayState, StateRequest, ops,
};

use super::events::{Events, cover};
use super::repair::{LANES, module_on};
use super::{Driver, SHARDS, deployment, drive, read_records, topic};
use crate::driver::module;
use crate::driver::repair::{changes, finds_nothing};
use crate::operation::Place::{self, In, Spread};
use crate::violation::{Checked, ensure};
use bank::Bank;

const NAME: &str = "payer";
const PAYMENTS: &str = "payments";
const RATES: &str = "rates";
const RESULTS: &str = "results";
const DEAD_LETTERS: &str = "payer.dlq";

const ACCOUNTS: u64 = 8;
const STEPS: usize = 40;
const EVENTS: [&str; 9] = [
    "crash during a call",
    "deploy during a call",
    "split during a call",
    "repair during a call",
    "duplicate",
    "edit",
    "redrive",
    "call-changed",
    "dead letter with a charge",
];

#[test]
fn each_payment_is_charged_once() {
    let report = cover("calls", 4, &EVENTS, |seed, events| {
        drive(seed, if seed % 4 == 1 { SHARDS } else { 1 }, async |driver: &mut Driver| {
            // Without a scope of one key, the duplicates of a payment arrive in other lanes, and the module cannot be spread.
            let scope = if seed % 2 == 0 { IdempotencyScope::Topic } else { IdempotencyScope::Key };
            let mut run =
                Box::pin(Run::start(driver, events, scope, RepeatRule::assumed())).await?;
            Box::pin(run.with_changing_versions()).await?;
            if seed % 4 == 3 {
                Box::pin(run.split()).await?;
            }
            Box::pin(run.with_one_version()).await
        })
    });
    assert!(report.is_ok(), "{}", report.unwrap_err());
}

struct Run<'a> {
    driver: &'a mut Driver,
    events: &'a mut Events,
    bank: Bank,
    digest: ModuleDigest,
    scope: IdempotencyScope,
    /// The account of each payment, whose ID is the index.
    accounts: Vec<u64>,
}

/// An open dead letter.
#[derive(Debug)]
struct Letter {
    partition: u32,
    offset: Offset,
    reason: FailureReason,
    id: u64,
    lists_charge: bool,
    #[expect(dead_code, reason = "only failure reports show it")]
    detail: String,
}

/// The phases of a run.
impl<'a> Run<'a> {
    async fn start(
        driver: &'a mut Driver,
        events: &'a mut Events,
        scope: IdempotencyScope,
        rule: RepeatRule,
    ) -> Checked<Self> {
        let bank = Bank::new(driver.rng.fork(), driver.clock.clone());
        let spills = driver.rng.once_in(4);
        for machine in &mut driver.machines {
            machine.http_client = Some(Arc::new(bank.clone()));
            machine.spills = spills;
        }
        driver.start_all().await?;

        let compacted = TopicPolicy { compact: true, ..TopicPolicy::default() };
        driver.create_with(RATES, 1, In(0), compacted).await?;
        for name in [PAYMENTS, RESULTS, DEAD_LETTERS] {
            driver.create(name, LANES, Spread(0)).await?;
        }
        let digest = driver.upload_component(module::payer()).await?;
        let mut request = module_on(NAME, digest, [PAYMENTS, RESULTS], Some(EventTime::CreateTime));
        request.patch = DeploymentPatch {
            tables: Some(vec![topic(RATES)]),
            config: Some(config(0, false)),
            idempotency_scope: Some(scope),
            allow_http: Some(vec![bank::HOST.to_owned()]),
            http_repeat: Some(vec![(bank::HOST.to_owned(), rule)]),
            http_max_attempts: Some(2),
            ..request.patch
        };
        driver.deploy(request).await?;
        driver.wait_for_replicas().await?;
        Ok(Self { driver, events, bank, digest, scope, accounts: Vec::new() })
    }

    async fn with_changing_versions(&mut self) -> Checked {
        self.bank.books().is_failing = true;
        for _ in 0..STEPS {
            match self.driver.rng.between(0, 9) {
                0 | 1 => {
                    let (fee, is_faulty) =
                        (self.driver.rng.between(0, 2), self.driver.rng.once_in(2));
                    self.deploy(fee, is_faulty).await?;
                }
                2 => Box::pin(self.edit_and_redrive()).await?,
                _ => Box::pin(self.step()).await?,
            }
        }
        self.deploy(0, false).await?;
        Box::pin(self.finish()).await
    }

    /// Splits a standalone broker while calls are waiting.
    async fn split(&mut self) -> Checked {
        self.bank.books().is_failing = true;
        self.produce(12).await?;
        self.driver.tick().await;
        self.count_if_calling("split during a call");
        Box::pin(self.driver.split(SHARDS)).await?;
        Box::pin(self.finish()).await
    }

    async fn with_one_version(&mut self) -> Checked {
        self.driver.tick().await;
        let began = Timestamp(self.driver.clock.now_ms());
        self.bank.books().is_failing = true;
        for step in 1..=STEPS / 2 {
            Box::pin(self.step()).await?;
            if step % 10 == 0 {
                Box::pin(self.repair(began)).await?;
            }
        }
        Box::pin(self.finish()).await?;

        let tries = self.bank.books().tries;
        let replay = self.begin_replay(ReplayMode::DryRun, began).await?;
        let described = self.wait(replay).await?;
        ensure!(finds_nothing(&described), "a replay finds no difference", "{described:?}");
        ensure!(self.bank.books().tries == tries, "a replay sends nothing", "{described:?}");
        Ok(())
    }

    /// Lets the bank recover, resolves all dead letters, and checks that each payment has its result.
    async fn finish(&mut self) -> Checked {
        self.settle().await?;
        Box::pin(self.check_accounted()).await?;

        self.bank.books().is_failing = false;
        // A redrive may first show that the call has changed.
        for _round in 0..3 {
            for letter in self.open_letters().await? {
                self.redrive(&letter).await?;
            }
            self.settle().await?;
            Box::pin(self.check_accounted()).await?;
        }
        let letters = self.open_letters().await?;
        ensure!(letters.is_empty(), "a redrive resolves each dead letter", "{letters:?}");
        Box::pin(self.check_complete()).await
    }
}

/// Operations.
impl Run<'_> {
    async fn step(&mut self) -> Checked {
        match self.driver.rng.between(0, 6) {
            0 => {
                self.count_if_calling("crash during a call");
                let shard = self.driver.pick(&self.driver.shards());
                let crash = Box::pin(self.driver.crash(shard)).await?;
                self.driver.history.push(crash);
                self.driver.start_all().await?;
                self.driver.wait_for_replicas().await?;
            }
            1 => {
                let rate = self.driver.rng.between(1, 9);
                self.store(RATES, In(0), 0, "rate".to_owned(), rate.to_string()).await?;
            }
            _ => self.produce(3).await?,
        }
        for _ in 0..self.driver.rng.between(0, 12) {
            self.driver.tick().await;
        }
        self.check_charges()
    }

    /// Produces payments, of which some repeat a recent one with other cents.
    async fn produce(&mut self, count: usize) -> Checked {
        for _ in 0..count {
            let mut account = self.driver.rng.between(1, ACCOUNTS);
            let mut id = self.accounts.len() as u64;
            if id > 0 && self.driver.rng.once_in(4) {
                self.events.count("duplicate");
                id = self.driver.rng.between(id.saturating_sub(5), id - 1);
                if self.scope == IdempotencyScope::Key {
                    account = self.accounts[id as usize];
                }
            } else {
                self.accounts.push(account);
            }

            let cents = self.driver.rng.between(1, 999);
            let value = format!("{id} {cents}{}", self.driver.pick(&["", "", " throws"]));
            let key = format!("account-{account}");
            let partition = partition_of_key(key.as_bytes(), LANES);
            self.store(PAYMENTS, Spread(0), partition, key, value).await?;
        }
        Ok(())
    }

    async fn store(
        &mut self,
        name: &str,
        place: Place,
        partition: u32,
        key: String,
        value: String,
    ) -> Checked {
        self.driver.history.push(format!("{name}/{partition}, {key}: {value}"));
        let create_ts = Timestamp(self.driver.clock.now_ms());
        let record = Record {
            key: Some(key.into()),
            value: Some(value.into()),
            create_ts,
            ..Record::default()
        };
        let shard = place.shard_of(partition, self.driver.machines.len() as u16);
        self.driver.store(shard, name, partition, &[record]).await
    }

    async fn deploy(&mut self, fee: u64, is_faulty: bool) -> Checked {
        self.driver.history.push(format!("deploy the fee {fee}, faulty {is_faulty}"));
        self.count_if_calling("deploy during a call");
        let mut request = DeployRequest::new(deployment(NAME), self.digest);
        request.patch.config = Some(config(fee, is_faulty));
        self.driver.response(Box::pin(self.driver.deploy(request))).await??;
        self.driver.wait_for_replicas().await
    }

    /// Redrives some dead letters, and changes the cents of others.
    async fn edit_and_redrive(&mut self) -> Checked {
        for letter in self.open_letters().await? {
            if self.driver.rng.once_in(2) {
                self.redrive(&letter).await?;
            } else if self.driver.rng.once_in(2) {
                self.events.count("edit");
                self.driver.history.push(format!("edit {letter:?}"));
                let Letter { partition, offset, id, .. } = letter;
                let shard = Spread(0).shard_of(partition, self.driver.machines.len() as u16);
                let engine = self.driver.engine(shard).unwrap();
                let edit = DeadLetterEdit { name: deployment(NAME), partition, offset };
                let editing = engine.dead_letters().edit(&edit, format!("{id} 1000").into());
                self.driver.response(Box::pin(editing)).await??;
            }
        }
        Ok(())
    }

    /// Redrives a dead letter. If its calls have changed, it keeps their responses.
    async fn redrive(&mut self, letter: &Letter) -> Checked {
        self.driver.history.push(format!("redrive {letter:?}"));
        let has_changed = letter.reason == FailureReason::CallChanged;
        self.events.count_if_required(if has_changed { "call-changed" } else { "redrive" });
        let redrive = ops::DlqRedrive {
            name: deployment(NAME),
            partition: letter.partition,
            offsets: vec![letter.offset],
            mode: Mode::Force,
            force: false,
            reason: None,
            accept: BTreeSet::new(),
            changed_calls: has_changed.then_some(ChangedCalls::Keep),
        };
        self.driver.call(redrive).await?;
        Ok(())
    }

    /// Repairs with the unchanged version, while calls are waiting.
    async fn repair(&mut self, from: Timestamp) -> Checked {
        self.driver.history.push("repair".to_owned());
        self.produce(6).await?;
        let replay = self.begin_replay(ReplayMode::Repair, from).await?;
        let mut described = self.wait(replay).await?;
        if described.state == ReplayState::Ready {
            self.produce(6).await?;
            self.driver
                .call(ops::ReplayConfirm { replay, choices: RepairChoices::default() })
                .await?;
            described = self.wait(replay).await?;
        }
        self.count_if_calling("repair during a call");
        // It only closes the dead letters of records that are duplicates by now.
        let counts = changes(&described);
        let closed = counts.dead_letters_closed;
        ensure!(
            described.state.has_finished()
                && described.counts.differences == closed
                && counts
                    == RepairCounts { dead_letters_closed: closed, ..RepairCounts::default() },
            "a repair without a fix changes nothing",
            "{described:?}"
        );
        Ok(())
    }

    async fn begin_replay(&self, mode: ReplayMode, from: Timestamp) -> Checked<ReplayId> {
        let request = ReplayRequest::new(deployment(NAME), StartPosition::Time(from));
        Ok(self.driver.call(ops::ReplayStart(ReplayRequest { mode, ..request })).await?.replay)
    }

    /// Waits until a replay awaits confirmation or has ended.
    async fn wait(&self, replay: ReplayId) -> Checked<ReplayDescription> {
        let began = Instant::now();
        let show = async || self.driver.call(ops::ReplayShow { replay, examples: true }).await;
        let check = async || {
            // Leaves the CPU to the replay's low-priority threads.
            pause(began.elapsed() / 8).await;
            let described = show().await?;
            let rests = described.state == ReplayState::Ready || described.state.has_ended();
            ensure!(rests, "a replay ends", "{described:?}");
            Ok(())
        };
        self.driver.eventually(check).await?;
        show().await
    }

    async fn settle(&self) -> Checked {
        let check = async || {
            self.driver.clock.advance(1000).await;
            self.driver.check_settled(NAME)
        };
        self.driver.eventually(check).await
    }

    fn count_if_calling(&mut self, event: &str) {
        let described = self.driver.runs.iter().flatten();
        let mut described =
            described.flat_map(|run| run.engine.reports().describe(&deployment(NAME)));
        if described.any(|part| part.waiting_requests() > 0) {
            self.events.count(event);
        }
    }
}

/// Checks.
impl Run<'_> {
    /// The booked amount of each payment.
    fn booked(&self) -> BTreeMap<u64, u64> {
        self.bank.books().booked.values().copied().collect()
    }

    fn check_booked_once(&self) -> Checked {
        let payments = self.booked().len();
        let booked = &self.bank.books().booked;
        ensure!(booked.len() == payments, "a payment is booked at most once", "{booked:?}");
        Ok(())
    }

    fn check_charges(&self) -> Checked {
        self.check_booked_once()?;
        for (key, bodies) in &self.bank.books().bodies {
            let is_constant = bodies.iter().all(|body| *body == bodies[0]);
            ensure!(is_constant, "a call never changes", "{key}: {bodies:?}");
        }
        Ok(())
    }

    /// Checks, while no record is waiting, that each booked charge has its output or is listed by a dead letter.
    async fn check_accounted(&mut self) -> Checked {
        self.check_charges()?;
        let (results, letters) = (self.results().await?, self.open_letters().await?);
        for (id, amount) in self.booked() {
            if let Some((_, result)) = results.get(&id) {
                let is_right = *result == Some(amount);
                ensure!(is_right, "an output has the booked amount", "{id}: {result:?}, {amount}");
            } else {
                self.events.count("dead letter with a charge");
                let is_listed = letters.iter().any(|letter| letter.id == id && letter.lists_charge);
                ensure!(is_listed, "no charge is forgotten", "{id} is not in {letters:?}");
            }
        }
        Ok(())
    }

    /// Checks that each payment has a result, and that the balances are the sums of the booked amounts.
    async fn check_complete(&self) -> Checked {
        let (results, booked) = (self.results().await?, self.booked());
        let mut expected = BTreeMap::<String, u64>::new();
        for id in 0..self.accounts.len() as u64 {
            let result = results.get(&id);
            let amount = booked.get(&id).copied();
            let is_right = result.is_some_and(|(_, found)| *found == amount)
                && amount.is_none() == bank::declines(id);
            ensure!(is_right, "each payment has its result", "{id}: {result:?}, {amount:?}");
            *expected.entry(results[&id].0.clone()).or_default() += amount.unwrap_or(0);
        }

        let read = ops::StateRead(Box::new(StateRequest::new(deployment(NAME))));
        let mut balances = BTreeMap::new();
        for entry in self.driver.call(read).await?.values {
            balances.insert(text(&entry.key), text(&entry.value).parse::<u64>().unwrap());
        }
        ensure!(balances == expected, "each charge counts once", "{balances:?}, {expected:?}");
        Ok(())
    }

    /// The account of each payment with an output, and its amount unless it was declined.
    async fn results(&self) -> Checked<BTreeMap<u64, (String, Option<u64>)>> {
        let mut results = BTreeMap::new();
        for partition in self.driver.read_topic(RESULTS).await? {
            for record in partition.records {
                let (id, amount) = record.value.split_once(' ').unwrap();
                let earlier =
                    results.insert(id.parse().unwrap(), (record.key, amount.parse().ok()));
                ensure!(earlier.is_none(), "a payment has one output", "{id}");
            }
        }
        Ok(results)
    }

    async fn open_letters(&self) -> Checked<Vec<Letter>> {
        let mut letters = Vec::new();
        for partition in 0..LANES {
            let shard = Spread(0).shard_of(partition, self.driver.machines.len() as u16);
            let engine = self.driver.engine(shard).unwrap();
            let (_, records) = read_records(&engine, DEAD_LETTERS, partition).await?;
            let to = Some(Offset(records.len() as u64));
            let list =
                ops::DlqLs { name: deployment(NAME), partition, from: Offset::ZERO, to, max: 1000 };
            for listed in self.driver.call(list).await?.dead_letters {
                if listed.status != DeadLetterStatus::Open {
                    continue;
                }
                let record = &records[listed.offset.0 as usize];
                let value = text(record.value.as_deref().unwrap());
                letters.push(Letter {
                    partition,
                    offset: listed.offset,
                    reason: listed.latest_reason.unwrap_or(listed.reason).parse().unwrap(),
                    id: value.split(' ').next().unwrap().parse().unwrap(),
                    detail: DeadLetter::from_record(record).unwrap().detail,
                    lists_charge: DeadLetter::calls(record)
                        .iter()
                        .any(|call| call.contains("/charges")),
                });
            }
        }
        Ok(letters)
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The config of `tests/guests/payer`.
fn config(fee: u64, is_faulty: bool) -> Vec<(String, String)> {
    let mut config = vec![("url", format!("https://{}", bank::HOST)), ("fee", fee.to_string())];
    config.extend([("rates", String::new()), ("quotes", String::new())]);
    config.extend(is_faulty.then(|| ("faulty", String::new())));
    config.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}
