//! Kafka transactions under the faults of the busy shards, with deployments that read their records.
//!
//! ```text
//! producers ──▶ in ─┬─ count (stateful consumer) ──▶ out
//!                   └─ binding ──▶ copies ──▶ work (queue)
//! ```
//!
//! Each partition has one key, so that copies stay in the shard of their transaction. Each transaction has a
//! group of its own, so that later ones do not replace its offsets.

mod model;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use logmill_engine::{
    CommittedOffset, Engine, Error, Isolation, Principal, Produce, ProduceRequest,
    TransactionResult, TransactionState, WaitReason,
};
use logmill_model::{
    Backoff, DeploymentPatch, GroupName, Offset, Order, ProducerIdentity, ProducerStamp, Record,
    RecordBatch, ShardId, StartPosition, TransactionalId, partition_of_key,
};
use logmill_service::{ErrorCode, Fault};
use logmill_tests::{DEADLINE, Rng};
use logmill_wire::{DeployRequest, Disposition, Mode, QueuePoll, TopicPartition};

use super::events::{Events, cover};
use super::{Driver, binding, consumer, deployment, drive, read, topic};
use crate::model::topics::Content;
use crate::operation::{BACKOFF_MS, Kind, LEASE_MS, Place};
use crate::search::patience;
use crate::violation::{Checked, Violation, ensure};
use model::{Fate, Model, TOPICS};

/// The seeds from 0 that always run.
const SEEDS: u64 = 2;
const STEPS: usize = 100;
const PARTITIONS: u32 = 3;
const CLIENTS: usize = 2;
const TIMEOUT_MS: u64 = 60_000;
/// How often a client sends a request that has no definite response.
const TRIES: usize = 4;

/// What the seeds must cover.
const EVENTS: [&str; 6] = ["committed", "aborted", "fenced", "expired", "interrupted", "zombie"];

/// Runs the fixed seeds, that of `LOGMILL_SEED`, or fresh ones for `LOGMILL_SOAK`. Reports the first failure.
pub(crate) fn run(shards: u16) -> Result<(), String> {
    let scenario = format!("transactions on {shards} shards");
    cover(&scenario, SEEDS, &EVENTS, |seed, events| run_seed(seed, shards, events))
}

fn run_seed(seed: u64, shards: u16, events: &mut Events) -> Result<(), String> {
    drive(seed, shards, async |driver: &mut Driver| {
        let mut run = Run {
            rng: driver.rng.fork(),
            driver,
            events: &mut *events,
            model: Model::default(),
            clients: Default::default(),
            has_crashes: false,
        };
        Box::pin(run.run()).await
    })
}

fn id_of(client: usize) -> TransactionalId {
    format!("client{client}").parse().unwrap()
}

fn group_of(transaction: usize) -> GroupName {
    format!("group{transaction}").parse().unwrap()
}

fn input(partition: u32) -> TopicPartition {
    TopicPartition { topic: topic("in"), partition }
}

fn offset_id(transaction: usize, committed: &CommittedOffset) -> String {
    format!("{transaction}-{}:{:?}", committed.partition.partition, committed.offset)
}

fn batch(partition: u32, ids: &[String]) -> Produce {
    let mut keys = (0..1000).map(|number| format!("k{number}"));
    let key = keys.find(|key| partition_of_key(key.as_bytes(), PARTITIONS) == partition).unwrap();
    let record = |id: &String| Record {
        key: Some(key.clone().into()),
        value: Some(format!("{id} pass").into()),
        ..Record::default()
    };
    let records: Vec<_> = ids.iter().map(record).collect();
    Produce::new(partition, RecordBatch::from_records(&records).unwrap())
}

async fn produce(engine: &Engine, request: ProduceRequest) -> Result<(), Error> {
    let name = topic("in");
    Box::pin(engine.topics().produce_all(&name, request)).await?.await.map(drop)
}

fn state(first: &Engine, client: usize) -> Option<TransactionState> {
    first.transactions().get(&id_of(client)).map(|record| record.state)
}

fn is_blocked(engine: &Engine, name: &str, partition: u32) -> bool {
    let end = |isolation| engine.topics().readable_end(&topic(name), partition, isolation).unwrap();
    end(Isolation::Committed) < end(Isolation::Uncommitted)
}

#[derive(Debug)]
enum Reply<T> {
    Done(T),
    Rejected(Fault),
    Unknown,
}

/// One epoch of a transactional ID.
struct Producer {
    identity: ProducerIdentity,
    /// The next one for each partition.
    sequences: BTreeMap<u32, u64>,
}

impl Producer {
    fn batch(&mut self, client: usize, partition: u32, ids: &[String]) -> ProduceRequest {
        let ProducerIdentity { id, epoch } = self.identity;
        let next = self.sequences.entry(partition).or_default();
        let producer = Some(ProducerStamp { id, epoch, first_sequence: *next });
        *next += ids.len() as u64;
        let batches = vec![Produce { producer, ..batch(partition, ids) }];
        ProduceRequest { transaction: Some(id_of(client)), ..batches.into() }
    }
}

/// The users of a transactional ID.
#[derive(Default)]
struct Client {
    producer: Option<Producer>,
    /// False once a request has failed. It must register again then.
    is_ready: bool,
    /// The index of its transaction.
    open: Option<usize>,
    /// The predecessor of `producer`.
    zombie: Option<Producer>,
}

struct Run<'a> {
    driver: &'a mut Driver,
    /// Each step has its own, so that its timing does not change the later ones.
    rng: Rng,
    events: &'a mut Events,
    model: Model,
    clients: [Client; CLIENTS],
    /// Whether disks stop during requests.
    has_crashes: bool,
}

impl Run<'_> {
    async fn run(&mut self) -> Checked {
        self.driver.start_all().await?;
        Box::pin(self.set_up()).await?;
        if self.driver.is_cluster() {
            Box::pin(self.commit_during_outage()).await?;
        }
        self.driver.network.set_faults(Some(self.driver.rng.fork()));
        self.has_crashes = true;
        for _ in 0..STEPS {
            self.rng = self.driver.rng.fork();
            Box::pin(self.step()).await?;
            self.driver.tick().await;
        }
        self.has_crashes = false;
        self.driver.network.set_faults(None);
        self.driver.repair().await?;
        Box::pin(self.drain()).await
    }

    async fn set_up(&self) -> Checked {
        for name in TOPICS.into_iter().chain(["count-dead", "work-dead"]) {
            self.driver.create(name, PARTITIONS, Place::Spread(0)).await?;
        }
        let digest = self.driver.upload(Kind::Consumer).await?;
        let patch = DeploymentPatch {
            on: Some(vec![topic("copies")]),
            from: Some(StartPosition::Earliest),
            max_attempts: Some(12),
            backoff: Some(Backoff::Fixed(BACKOFF_MS)),
            order: Some(Order::None),
            dlq: Some(topic("work-dead")),
            ..DeploymentPatch::default()
        };
        let queue = DeployRequest::queue(deployment("work"), Some(LEASE_MS), patch);
        let requests = Vec::from([
            consumer("count", "out", digest, 0),
            binding("to-copies", "in", "copies"),
            DeployRequest { mode: Mode::Force, ..queue },
        ]);
        for request in requests {
            self.driver.deploy(request).await?;
        }
        self.driver.wait_for_replicas().await
    }

    /// Commits in all shards while the second one is unreachable. The third must get the result anyway.
    async fn commit_during_outage(&mut self) -> Checked {
        Box::pin(self.register(0)).await?;
        for partition in 0..PARTITIONS {
            if self.clients[0].is_ready {
                Box::pin(self.write(0, partition)).await?;
            }
        }
        self.driver.network.break_link(ShardId::CONTROLLER, ShardId(1));
        if self.clients[0].open.is_some() {
            Box::pin(self.end(0, TransactionResult::Commit)).await?;
        }
        let third = self.driver.engine(ShardId(2)).unwrap();
        let rule = "an unreachable shard blocks no reader of another";
        self.wait_until(rule, || !is_blocked(&third, "in", 2)).await?;
        self.driver.network.repair_links();
        Ok(())
    }

    async fn step(&mut self) -> Checked {
        let shards = self.driver.shards();
        let (shard, other) = (self.driver.pick(&shards), self.driver.pick(&shards));
        let client = self.rng.between(0, CLIENTS as u64 - 1) as usize;
        let partition = self.rng.between(0, u64::from(PARTITIONS) - 1) as u32;
        let is_open = self.clients[client].open.is_some();
        let what = match self.rng.between(0, 39) {
            0 => self.driver.break_link(shard, other),
            1 => self.driver.crash(shard).await?,
            2..=5 => self.driver.repair().await?,
            6 => Box::pin(self.expire()).await?,
            7 | 8 => format!("plain record: {}", Box::pin(self.write_plain(partition)).await?),
            9 | 10 => Box::pin(self.act_as_zombie(client, partition)).await?,
            11 | 12 => Box::pin(self.register(client)).await?,
            _ if !self.clients[client].is_ready => Box::pin(self.register(client)).await?,
            13..=18 if is_open => Box::pin(self.end(client, TransactionResult::Commit)).await?,
            19..=21 if is_open => Box::pin(self.end(client, TransactionResult::Abort)).await?,
            22..=26 => Box::pin(self.add_offset(client, partition)).await?,
            _ => Box::pin(self.write(client, partition)).await?,
        };
        self.driver.history.push(what);
        Box::pin(self.observe(shard)).await
    }

    fn shard_of(&self, partition: u32) -> ShardId {
        ShardId((partition as usize % self.driver.machines.len()) as u16)
    }

    fn count(&mut self, event: &'static str) {
        self.events.count(event);
    }

    async fn wait_until(&self, rule: &str, holds: impl Fn() -> bool) -> Checked {
        let began = Instant::now();
        while !holds() {
            ensure!(began.elapsed() < patience(DEADLINE), rule, "timed out");
            self.driver.tick().await;
        }
        Ok(())
    }

    /// Sends a request once. A shard may crash during it, or right after it.
    async fn send<T>(
        &mut self,
        shard: ShardId,
        request: &impl AsyncFn(&Engine) -> Result<T, Error>,
    ) -> Checked<Reply<T>> {
        let Some(engine) = self.driver.engine(shard) else { return Ok(Reply::Unknown) };
        let any = self.rng.between(0, self.driver.machines.len() as u64 - 1) as u16;
        let victim = if self.rng.once_in(2) { shard } else { ShardId(any) };
        let (at, seed) = (self.rng.between(1, 3), self.rng.number());
        let crashes =
            self.has_crashes && self.rng.once_in(12) && self.driver.engine(victim).is_some();
        let storage = self.driver.machines[usize::from(victim.0)].storage.clone();
        if crashes {
            storage.stop_at_operation(at, seed);
        }
        let reply = match self.driver.response(Box::pin(request(&engine))).await? {
            Ok(response) => Reply::Done(response),
            Err(_) if crashes && storage.has_stopped() => {
                self.count("interrupted");
                Reply::Unknown
            }
            Err(error) => match Fault::from(error) {
                fault if fault.retryable || fault.code.is_retryable() => Reply::Unknown,
                fault => Reply::Rejected(fault),
            },
        };
        drop(engine);
        if crashes {
            let power_cut = self.rng.once_in(2).then_some(seed);
            self.driver.history.push(format!("  kill {victim} at {at}: power cut {power_cut:?}"));
            self.driver.kill(victim, power_cut).await;
            self.driver.start_all().await?;
        }
        Ok(reply)
    }

    /// Repeats a request as a Kafka client does, but may give up with an unknown outcome.
    async fn request<T>(
        &mut self,
        shard: ShardId,
        request: impl AsyncFn(&Engine) -> Result<T, Error>,
    ) -> Checked<Reply<T>> {
        for _ in 0..TRIES {
            match Box::pin(self.send(shard, &request)).await? {
                Reply::Unknown if self.rng.once_in(6) => break,
                Reply::Unknown => self.driver.tick().await,
                reply => return Ok(reply),
            }
        }
        Ok(Reply::Unknown)
    }

    /// The client will never request the commit of its transaction.
    fn give_up(&mut self, client: usize) {
        self.clients[client].is_ready = false;
        if let Some(index) = self.clients[client].open.take() {
            self.model.close(index, Fate::Aborted);
        }
    }

    /// Whether a request of an open transaction has succeeded. Otherwise the client gives up.
    fn accept(&mut self, client: usize, reply: Reply<()>) -> Checked<bool> {
        match reply {
            Reply::Done(()) => return Ok(true),
            Reply::Rejected(fault) => {
                let transaction = &mut self.model.transactions[self.clients[client].open.unwrap()];
                ensure!(
                    matches!(fault.code, ErrorCode::Fenced | ErrorCode::TransactionState)
                        && self.driver.clock.now_ms() > transaction.began_ms + TIMEOUT_MS,
                    "the holder of an ID is rejected only after its timeout",
                    "{fault:?} in {transaction:?}"
                );
                // A commit that had taken effect would succeed again.
                transaction.fate = Fate::Aborted;
            }
            Reply::Unknown => {}
        }
        self.give_up(client);
        Ok(false)
    }

    /// Registers a successor, or requests the next epoch.
    async fn register(&mut self, client: usize) -> Checked<String> {
        self.give_up(client);
        let id = id_of(client);
        let before = self.clients[client].producer.as_ref().map(|producer| producer.identity);
        let own = if self.rng.once_in(3) { before } else { None };
        let first = self.driver.engine(ShardId::CONTROLLER);
        let fences =
            first.is_some_and(|first| state(&first, client) == Some(TransactionState::Ongoing));
        let register = async |first: &Engine| {
            first.transactions().register(&Principal::Operator, &id, TIMEOUT_MS as i32, own).await
        };
        let reply = self.request(ShardId::CONTROLLER, register).await?;
        let what = format!("{id} registers as {own:?}: {reply:?}");
        match reply {
            Reply::Done(identity) => {
                ensure!(before < Some(identity), "each producer has a new epoch", "{what}");
                let known = &mut self.clients[client];
                let producer = Producer { identity, sequences: BTreeMap::new() };
                known.zombie = known.producer.replace(producer);
                known.is_ready = true;
                if fences {
                    self.count("fenced");
                }
            }
            // A timeout, or a registration with an unknown outcome, has fenced it.
            Reply::Rejected(fault) if own.is_some() && fault.code == ErrorCode::Fenced => {}
            Reply::Rejected(fault) => return Err(fault.into()),
            Reply::Unknown => {}
        }
        Ok(what)
    }

    /// The identity of a client that is ready, and the index of its transaction.
    fn begin(&mut self, client: usize) -> (ProducerIdentity, usize) {
        let (known, now_ms) = (&mut self.clients[client], self.driver.clock.now_ms());
        let index = *known.open.get_or_insert_with(|| self.model.begin(Fate::Open, now_ms));
        (known.producer.as_ref().unwrap().identity, index)
    }

    async fn write(&mut self, client: usize, partition: u32) -> Checked<String> {
        let (identity, index) = self.begin(client);
        let (id, partitions) = (id_of(client), [input(partition)]);
        let add = async |first: &Engine| {
            first.transactions().add_partitions(&id, identity, &partitions).await
        };
        let reply = self.request(ShardId::CONTROLLER, add).await?;
        let what = format!("{id} adds partition {partition} to {index}: {reply:?}");
        if !self.accept(client, reply)? {
            return Ok(what);
        }
        let ids = self.model.add_records(index, self.rng.between(1, 3));
        let batch = self.clients[client].producer.as_mut().unwrap().batch(client, partition, &ids);
        let append = async |engine: &Engine| produce(engine, batch.clone()).await;
        let shard = self.shard_of(partition);
        let reply = self.request(shard, append).await?;
        let what = format!("{id} produces {ids:?} to {partition}: {reply:?}");
        self.accept(client, reply)?;
        Ok(what)
    }

    async fn add_offset(&mut self, client: usize, partition: u32) -> Checked<String> {
        let (identity, index) = self.begin(client);
        let (id, group) = (id_of(client), group_of(index));
        let offset = CommittedOffset {
            partition: input(partition),
            offset: Some(Offset(index as u64)),
            metadata: String::new(),
            leader_epoch: None,
        };
        self.model.transactions[index].offsets.insert(offset_id(index, &offset));
        let add = async |first: &Engine| -> Result<(), Error> {
            let transactions = first.transactions();
            transactions.add_group(&id, identity, &group).await?;
            transactions
                .add_offsets(
                    &Principal::Operator,
                    &id,
                    identity,
                    (&group, "", -1),
                    vec![offset.clone()],
                )
                .await
        };
        let reply = self.request(ShardId::CONTROLLER, add).await?;
        let what = format!("{id} adds an offset of {partition} to {index}: {reply:?}");
        self.accept(client, reply)?;
        Ok(what)
    }

    async fn end(&mut self, client: usize, result: TransactionResult) -> Checked<String> {
        let (identity, index) = self.begin(client);
        let (id, commits) = (id_of(client), result == TransactionResult::Commit);
        self.model.close(index, if commits { Fate::Unknown } else { Fate::Aborted });
        let end = async |first: &Engine| first.transactions().end(&id, identity, result).await;
        let reply = self.request(ShardId::CONTROLLER, end).await?;
        let what = format!("{id} ends {index} with {result:?}: {reply:?}");
        if self.accept(client, reply)? {
            self.clients[client].open = None;
            if commits {
                let fate =
                    std::mem::replace(&mut self.model.transactions[index].fate, Fate::Committed);
                ensure!(fate == Fate::Unknown, "an expired transaction does not commit", "{what}");
            }
            self.count(if commits { "committed" } else { "aborted" });
        }
        Ok(what)
    }

    /// Produces a record without a transaction. Returns whether it was acknowledged.
    async fn write_plain(&mut self, partition: u32) -> Checked<bool> {
        let index = self.model.begin(Fate::Unknown, self.driver.clock.now_ms());
        let batch = ProduceRequest::from(vec![batch(partition, &self.model.add_records(index, 1))]);
        let append = async |engine: &Engine| produce(engine, batch.clone()).await;
        let shard = self.shard_of(partition);
        match self.send(shard, &append).await? {
            Reply::Done(()) => self.model.transactions[index].fate = Fate::Committed,
            Reply::Rejected(fault) => return Err(fault.into()),
            Reply::Unknown => return Ok(false),
        }
        Ok(true)
    }

    /// Lets a producer go on after its successor has registered.
    async fn act_as_zombie(&mut self, client: usize, partition: u32) -> Checked<String> {
        let Some(zombie) = &mut self.clients[client].zombie else {
            return Ok("no zombie".to_owned());
        };
        let (id, identity, partitions) = (id_of(client), zombie.identity, [input(partition)]);
        let batch = zombie.batch(client, partition, &["zombie".to_owned()]);
        // Otherwise its next batch would be rejected for the gap.
        *zombie.sequences.entry(partition).or_default() -= 1;
        let add = async |first: &Engine| {
            first.transactions().add_partitions(&id, identity, &partitions).await
        };
        let append = async |engine: &Engine| produce(engine, batch.clone()).await;
        let commit = async |first: &Engine| {
            first.transactions().end(&id, identity, TransactionResult::Commit).await
        };
        let shard = self.shard_of(partition);
        let replies = [
            self.send(ShardId::CONTROLLER, &add).await?,
            self.send(shard, &append).await?,
            self.send(ShardId::CONTROLLER, &commit).await?,
        ];
        let what = format!("the zombie of {id} writes to {partition} and commits: {replies:?}");
        let has_succeeded = replies.iter().any(|reply| matches!(reply, Reply::Done(())));
        ensure!(!has_succeeded, "a fenced producer is rejected", "{what}");
        if replies.iter().all(|reply| matches!(reply, Reply::Rejected(_))) {
            self.count("zombie");
        }
        Ok(what)
    }

    /// Lets all timeouts pass. The clients do not notice, and go on.
    async fn expire(&mut self) -> Checked<String> {
        let first = self.driver.engine(ShardId::CONTROLLER);
        let is_open =
            |first: &Engine, client: usize| state(first, client) == Some(TransactionState::Ongoing);
        let had_open = first.iter().any(|first| (0..CLIENTS).any(|client| is_open(first, client)));
        self.driver.clock.advance(TIMEOUT_MS + 100).await;
        // After its start, a commit may arrive before it has checked the timeouts.
        let Some(first) = first else { return Ok("time out while 0 is down".to_owned()) };
        let have_ended = || !(0..CLIENTS).any(|client| is_open(&first, client));
        self.wait_until("a transaction ends after its timeout", have_ended).await?;
        for index in self.clients.iter().filter_map(|client| client.open) {
            self.model.close(index, Fate::Aborted);
        }
        if had_open {
            self.count("expired");
        }
        Ok("time out".to_owned())
    }

    /// Checks all that a shard shows now.
    async fn observe(&mut self, shard: ShardId) -> Checked {
        let Some(engine) = self.driver.engine(shard) else { return Ok(()) };
        for partition in 0..PARTITIONS {
            if self.shard_of(partition) == shard {
                for name in TOPICS {
                    let found = Box::pin(read(&engine, name, partition)).await?;
                    self.model.see_partition(name, partition, &found.records)?;
                }
            }
        }
        Box::pin(self.work(&engine)).await?;
        let Some(first) = self.driver.engine(ShardId::CONTROLLER) else { return Ok(()) };
        for index in 0..self.model.transactions.len() {
            let offsets = first.groups().committed_offsets(&group_of(index), None).await?;
            let ids: BTreeSet<_> = offsets.iter().map(|offset| offset_id(index, offset)).collect();
            self.model.see_offsets(index, &ids)?;
        }
        Ok(())
    }

    /// Receives from a shard's lanes of the queue, and acks. Errors show in the end, as missing deliveries.
    async fn work(&mut self, engine: &Engine) -> Checked {
        let format = |_: &WaitReason| String::new();
        let (queues, operator) = (engine.queues(), Principal::Operator);
        let receive = QueuePoll { max: 100, ..QueuePoll::new(deployment("work")) };
        let polling = Box::pin(queues.poll(&operator, receive, &format));
        let Ok(polled) = self.driver.response(polling).await? else { return Ok(()) };
        let mut answers = Vec::new();
        for (lease, queued) in &polled.records {
            self.model.see_delivery(&Content::from(&queued.record))?;
            answers.push((*lease, Disposition::Ack));
        }
        let ack = QueuePoll { max: 0, answers, ..QueuePoll::new(deployment("work")) };
        self.driver.response(Box::pin(queues.poll(&operator, ack, &format))).await.map(drop)
    }

    /// Ends all transactions, and appends a record to each partition. Once those have arrived everywhere, the
    /// deployments have passed all others.
    async fn drain(&mut self) -> Checked {
        Box::pin(self.expire()).await?;
        let began = Instant::now();
        let is_late = || began.elapsed() > patience(DEADLINE);
        for partition in 0..PARTITIONS {
            while !Box::pin(self.write_plain(partition)).await? {
                ensure!(!is_late(), "a partition accepts records after all faults", "{partition}");
                self.driver.tick().await;
            }
        }
        loop {
            self.driver.tick().await;
            for shard in self.driver.shards() {
                Box::pin(self.observe(shard)).await?;
            }
            let checked = self.check_ended().and_then(|()| self.model.check_complete());
            if checked.is_ok() || is_late() {
                return checked;
            }
        }
    }

    fn check_ended(&self) -> Checked {
        let first = self.driver.engine(ShardId::CONTROLLER).unwrap();
        for client in 0..CLIENTS {
            if let Some(state @ (TransactionState::Ongoing | TransactionState::Prepare(_))) =
                state(&first, client)
            {
                let detail = format!("{}: {state:?}", id_of(client));
                return Err(Violation::new("each transaction is completed", detail));
            }
        }
        for partition in 0..PARTITIONS {
            let engine = self.driver.engine(self.shard_of(partition)).unwrap();
            for name in ["in", "copies"] {
                let rule = "no transaction blocks a reader in the end";
                ensure!(!is_blocked(&engine, name, partition), rule, "{name}/{partition}");
            }
        }
        Ok(())
    }
}
