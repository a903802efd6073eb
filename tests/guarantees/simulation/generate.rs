//! Turns a seed into operations.
//!
//! Each seed enables a random subset of the features, and most of its operations concern one topic
//! ("Swarm Testing", Groce et al., 2012). So the enabled features meet often.

pub(crate) mod cluster;
mod stream;
pub(crate) mod topology;

use logmill_tests::Rng;

use crate::feature::Feature;
use crate::operation::{
    Answer, Health, Input, Kind, Layout, Leases, Operation, Policy, Spec, TOPICS, Target,
};
use stream::StreamGenerator;

const STEPS: usize = 45;

/// Generates the operations of one step; none if they have nothing to act on.
type Step = fn(&mut Generator) -> Option<Vec<Operation>>;

/// Each step with its weight, and the feature that enables it.
const TABLE: &[(u64, Option<Feature>, Step)] = &[
    (16, None, Generator::produce),
    (12, None, Generator::advance),
    (2, None, Generator::alter),
    (2, None, Generator::create),
    (3, Some(Feature::Delay), Generator::delay),
    (2, Some(Feature::Cron), Generator::cron),
    (3, Some(Feature::Compaction), |_| Some(vec![Operation::Clean])),
    (2, Some(Feature::Full), Generator::fill),
    (1, Some(Feature::State), Generator::limit_state),
    (1, Some(Feature::Http), Generator::receiver),
    (1, Some(Feature::Webhooks), Generator::receiver),
    (3, Some(Feature::Breaker), Generator::poison),
    (8, Some(Feature::Queues), Generator::work),
    (4, Some(Feature::LateSettle), Generator::settle_late),
    (3, Some(Feature::KeyRuns), Generator::work_on_run),
    (3, Some(Feature::Release), Generator::release),
    (3, Some(Feature::Groups), Generator::consume),
    (4, Some(Feature::Redrive), Generator::redrive),
    (3, Some(Feature::Edit), Generator::edit),
    (3, Some(Feature::Replay), Generator::replay),
    (2, Some(Feature::Deploy), Generator::deploy),
    (2, Some(Feature::Rollback), Generator::rollback),
    (3, Some(Feature::Pause), Generator::pause),
    (3, Some(Feature::Seek), Generator::seek),
    (3, Some(Feature::Partitions), Generator::add_partition),
    (2, Some(Feature::Recreate), Generator::recreate),
    (2, Some(Feature::Restore), Generator::restore),
    (3, Some(Feature::Crash), Generator::crash),
    (2, Some(Feature::Apply), Generator::apply),
    (3, Some(Feature::Repair), Generator::repair),
    (3, Some(Feature::Processed), Generator::process),
    (6, Some(Feature::Sessions), Generator::work_in_session),
    (3, Some(Feature::Lifetimes), Generator::end_queue),
];

const KINDS: [(Kind, Feature); 5] = [
    (Kind::Consumer, Feature::Modules),
    (Kind::Queue, Feature::Queues),
    (Kind::Webhook, Feature::Webhooks),
    (Kind::Binding, Feature::Bindings),
    (Kind::Router, Feature::Routers),
];

/// Equal numbers in several spellings, on both sides of the limit in the condition.
const PRICES: [&str; 7] = ["450", "450.0", "4.5e2", "449.99", "400", "400.0", "399.99"];

struct Generator {
    rng: Rng,
    features: Vec<Feature>,
    layout: Layout,
    focus: usize,
    verbs: Vec<&'static str>,
    records: u32,
    policies: [Policy; TOPICS],
    deployments: Vec<(String, Spec)>,
    /// Operations that end a condition, such as a pause. They follow a few steps later.
    postponed: Vec<Operation>,
}

/// The operations of a seed, which uses some of these features.
pub(crate) fn operations(seed: u64, available: &[Feature]) -> Vec<Operation> {
    let mut rng = Rng::from_seed(seed);
    let share = rng.between(4, 9);
    let others = available
        .iter()
        .copied()
        .filter(|feature| *feature != Feature::Streams && !feature.is_topology());
    let mut features: Vec<_> = others.filter(|_| rng.between(1, 10) <= share).collect();
    topology::add_features(seed, available, &mut features);
    let mut stream =
        StreamGenerator::new(seed, &features).filter(|_| available.contains(&Feature::Streams));
    let mut verbs = vec!["pass", "reject"];
    verbs.extend(
        ["fan", "rekey", "drop", "fail", "fail", "flaky"].iter().filter(|_| rng.once_in(2)),
    );
    let mut generator = Generator {
        focus: usize::from(rng.once_in(2)),
        rng,
        features,
        layout: Layout::default(),
        verbs,
        records: 0,
        policies: Default::default(),
        deployments: Vec::new(),
        postponed: Vec::new(),
    };
    let mut operations = generator.choose_layout();
    operations.extend(stream.iter_mut().flat_map(StreamGenerator::set_up));
    operations.extend(generator.move_start());
    operations.extend(generator.set_up());
    operations.extend(generator.set_up_topology());
    for _ in 0..STEPS {
        operations.extend(stream.iter_mut().flat_map(StreamGenerator::step));
        operations.extend(generator.step());
    }
    let choose_form = |operation: Operation| {
        let is_applied = operation.is_declarative() && generator.uses(Feature::Apply, 2);
        if is_applied { Operation::Apply(Box::new(operation)) } else { operation }
    };
    operations.into_iter().map(choose_form).collect()
}

impl Generator {
    fn set_up(&mut self) -> Vec<Operation> {
        for (verb, feature) in
            [("later", Feature::Delay), ("call", Feature::Http), ("call", Feature::Http)]
        {
            self.verbs.extend(self.has(feature).then_some(verb));
        }
        let mut operations: Vec<_> = (0..TOPICS).map(|topic| self.new_policy(topic)).collect();
        for kind in self.kinds() {
            operations.push(self.new_deployment(kind, self.focus));
        }
        operations.extend(self.create().into_iter().flatten());
        if self.has(Feature::Cron) {
            operations.push(Operation::Cron { topic: self.focus, record: Some(self.input()) });
        }
        operations
    }

    fn step(&mut self) -> Vec<Operation> {
        if !self.postponed.is_empty() && self.rng.once_in(5) {
            return vec![self.postponed.remove(0)];
        }
        let enabled =
            TABLE.iter().filter(|(_, needs, _)| needs.is_none_or(|needs| self.has(needs)));
        let steps: Vec<Step> =
            enabled.flat_map(|(weight, _, step)| (0..*weight).map(|_| *step)).collect();
        self.pick(&steps).and_then(|step| step(self)).unwrap_or_default()
    }

    fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// True once in `n`, if the feature is enabled.
    fn uses(&mut self, feature: Feature, n: u64) -> bool {
        self.has(feature) && self.rng.once_in(n)
    }

    fn below(&mut self, end: usize) -> usize {
        self.rng.between(0, end as u64 - 1) as usize
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> Option<T> {
        (!all.is_empty()).then(|| all[self.below(all.len())].clone())
    }

    /// A topic that deployments may read.
    fn topic(&mut self) -> usize {
        if self.rng.once_in(3) { self.below(TOPICS - 1) } else { self.focus }
    }

    fn after(&mut self, topic: usize) -> usize {
        topic + 1 + if self.rng.once_in(2) { 0 } else { self.below(TOPICS - 1 - topic) }
    }

    fn kinds(&self) -> Vec<Kind> {
        KINDS.iter().filter(|(_, feature)| self.has(*feature)).map(|(kind, _)| *kind).collect()
    }

    fn name(&mut self, fits: fn(Kind) -> bool) -> Option<String> {
        let fitting = self.deployments.iter().filter(|(_, spec)| fits(spec.kind));
        let names: Vec<_> = fitting.map(|(name, _)| name.clone()).collect();
        self.pick(&names)
    }

    fn deployment(&mut self, fits: fn(&Spec) -> bool) -> Option<(String, Spec)> {
        let fitting: Vec<_> =
            self.deployments.iter().filter(|(_, spec)| fits(spec)).cloned().collect();
        self.pick(&fitting)
    }

    fn value(&mut self) -> String {
        self.records += 1;
        if self.uses(Feature::Selection, 4) || self.uses(Feature::Filters, 5) {
            let price = PRICES[self.below(PRICES.len())];
            return format!(r#"{{"id":{},"price":{price},"count":2}}"#, self.records);
        }
        let mut value = format!("r{}", self.records);
        for _ in 0..self.below(3) {
            let verb = self.below(self.verbs.len());
            value = format!("{value} {}", self.verbs[verb]);
        }
        value
    }

    fn input(&mut self) -> Input {
        let has_key = self.uses(Feature::Dedupe, 2) || self.uses(Feature::Claims, 2);
        Input {
            key: ["a", "b", "c", "d", "e", "f"][self.below(6)].to_owned(),
            value: self.value(),
            idempotency_key: has_key.then(|| format!("i{}", self.below(3))),
            ttl: self.uses(Feature::Ttl, 6),
            data: self.rng.once_in(6),
        }
    }

    /// A record with this key and these verbs.
    fn scripted(&mut self, key: &str, verbs: &str) -> Input {
        let input = self.input();
        Input { key: key.to_owned(), value: format!("r{} {verbs}", self.records), ..input }
    }

    fn new_policy(&mut self, topic: usize) -> Operation {
        let processed = self.uses(Feature::Processed, 4);
        let compact = !processed && self.uses(Feature::Compaction, 2);
        self.policies[topic] = Policy {
            dedupe: !compact && !processed && self.has(Feature::Dedupe) && !self.rng.once_in(4),
            ttl: self.uses(Feature::Ttl, 2),
            dead_letter_expired: self.uses(Feature::Ttl, 2),
            retention: self.uses(Feature::Retention, 2),
            waits: false,
            compact,
            full: false,
            processed,
        };
        self.policies[topic].waits = self.policies[topic].retention && topic % 2 == 1;
        Operation::Alter { topic, policy: self.policies[topic] }
    }

    fn new_deployment(&mut self, kind: Kind, on: usize) -> Operation {
        let spec = self.new_spec(kind, on);
        let spec = self.vary(spec);
        self.add_deployment(spec)
    }

    fn new_spec(&mut self, kind: Kind, on: usize) -> Spec {
        let is_consumer = kind == Kind::Consumer;
        let is_patient = kind == Kind::Webhook && self.rng.once_in(2);
        let needs_keys = match kind {
            Kind::Queue => self.uses(Feature::KeyRuns, 2),
            Kind::Webhook => self.uses(Feature::Breaker, 2),
            _ => false,
        };
        Spec {
            kind,
            on,
            to: self.after(on),
            dlq: self.after(on),
            attempts: if is_patient { 12 } else { 1 + self.below(3) as u32 },
            by_key: needs_keys || (kind.has_lanes() && self.rng.once_in(2)),
            state: is_consumer && self.has(Feature::State),
            claims: is_consumer && self.has(Feature::Claims),
            http: is_consumer && self.has(Feature::Http),
            selects: matches!(kind, Kind::Queue | Kind::Binding)
                && self.has(Feature::Selection)
                && !self.rng.once_in(4),
            filters: false,
            alternate: false,
            sets_header: false,
            lifetime: None,
            routes: false,
            ttl: false,
        }
    }

    fn add_deployment(&mut self, spec: Spec) -> Operation {
        let name = self.new_name(spec.kind);
        self.deployments.push((name.clone(), spec));
        Operation::Create { name, spec }
    }

    fn produce(&mut self) -> Option<Vec<Operation>> {
        let records = (0..=self.below(5)).map(|_| self.input()).collect();
        Some(vec![Operation::Produce { topic: self.inlet(), records }])
    }

    fn advance(&mut self) -> Option<Vec<Operation>> {
        let ms = self.pick(&[500, 1100, 1100, 2100, 2100, 3100, 7000, 13_000, 61_000])?;
        Some(vec![Operation::Advance { ms }])
    }

    fn alter(&mut self) -> Option<Vec<Operation>> {
        let topic = self.topic();
        Some(vec![self.new_policy(topic)])
    }

    fn create(&mut self) -> Option<Vec<Operation>> {
        let kind = self.pick(&self.kinds())?;
        let on = self.below(TOPICS - 1);
        Some(vec![self.new_deployment(kind, on)])
    }

    fn delay(&mut self) -> Option<Vec<Operation>> {
        Some(vec![match self.rng.once_in(5) {
            true => Operation::Cancel,
            false => Operation::Delay { topic: self.inlet(), record: self.input() },
        }])
    }

    fn cron(&mut self) -> Option<Vec<Operation>> {
        let record = (!self.rng.once_in(5)).then(|| self.input());
        Some(vec![Operation::Cron { topic: self.inlet(), record }])
    }

    fn fill(&mut self) -> Option<Vec<Operation>> {
        let topic = self.focus + self.below(2);
        let policy = self.policies[topic];
        self.postponed.push(Operation::Alter { topic, policy });
        let policy = Policy { full: true, compact: false, ..policy };
        let produce = Operation::Produce { topic, records: vec![self.input()] };
        Some(vec![Operation::Alter { topic, policy }, produce])
    }

    fn limit_state(&mut self) -> Option<Vec<Operation>> {
        let (name, spec) = self.deployment(|spec| spec.state)?;
        self.postponed.push(Operation::LimitState { name: name.clone(), tight: false });
        let records = ["x", "y", "z"].map(|key| self.scripted(key, "pass")).into();
        let produce = Operation::Produce { topic: spec.on, records };
        Some(vec![Operation::LimitState { name, tight: true }, produce])
    }

    fn receiver(&mut self) -> Option<Vec<Operation>> {
        self.postponed.push(Operation::Receiver(Health::Scripted));
        // It draws no random number, which would change the later operations of every seed.
        let outage = if self.records.is_multiple_of(2) { Health::Down } else { Health::BadGateway };
        Some(vec![Operation::Receiver(outage)])
    }

    /// Opens a breaker with records that always fail, and leaves time for probes after a healthy one.
    fn poison(&mut self) -> Option<Vec<Operation>> {
        let (_, spec) =
            self.deployment(|spec| spec.http || (spec.kind == Kind::Webhook && spec.by_key))?;
        let call = if spec.http { "call " } else { "" };
        let poison = (0..5 + self.below(2))
            .map(|key| self.scripted(&format!("p{key}"), &format!("{call}fail")))
            .collect();
        let healthy = vec![self.scripted("h", &format!("{call}pass"))];
        let produced =
            [poison, healthy].map(|records| Operation::Produce { topic: spec.on, records });
        let waits = [2100, 3100, 7000, 13_000].map(|ms| Operation::Advance { ms });
        Some(produced.into_iter().chain(waits).collect())
    }

    fn receive(&mut self, name: &str, max: u32) -> Operation {
        let worker = self.below(2) as u32;
        let key_runs = self.uses(Feature::KeyRuns, 2);
        Operation::Receive { name: name.to_owned(), max, worker, key_runs }
    }

    fn settle(&mut self, name: &str, late: bool) -> Option<Operation> {
        use Answer::{Ack, Extend, Reject, Release, Retry};
        let answer = self.pick(&[Ack, Ack, Ack, Retry, Reject, Release, Extend])?;
        Some(Operation::Settle { name: name.to_owned(), lease: self.below(4), late, answer })
    }

    fn work(&mut self) -> Option<Vec<Operation>> {
        let name = self.name(|kind| kind == Kind::Queue)?;
        let max = 1 + self.below(4) as u32;
        let mut operations = vec![self.receive(&name, max)];
        for _ in 0..self.below(3) {
            operations.push(self.settle(&name, false)?);
        }
        Some(operations)
    }

    fn work_on_run(&mut self) -> Option<Vec<Operation>> {
        let (name, spec) = self.deployment(|spec| spec.kind == Kind::Queue && spec.by_key)?;
        let records = ["a", "b", "a", "a"].map(|key| self.scripted(key, "pass")).into();
        Some(vec![
            Operation::Produce { topic: spec.on, records },
            Operation::Receive { name: name.clone(), max: 10, worker: 0, key_runs: true },
            self.settle(&name, false)?,
        ])
    }

    fn release(&mut self) -> Option<Vec<Operation>> {
        let name = self.name(|kind| kind == Kind::Queue)?;
        let only =
            self.pick(&[Leases::All, Leases::All, Leases::Worker(0), Leases::MinAge(450)])?;
        Some(vec![self.receive(&name, 2), Operation::Release { name, only }])
    }

    fn settle_late(&mut self) -> Option<Vec<Operation>> {
        let name = self.name(|kind| kind == Kind::Queue)?;
        let mut operations = Vec::new();
        if self.rng.once_in(2) {
            operations.push(self.receive(&name, 2));
            operations.push(Operation::Advance { ms: 3200 });
        } else if self.uses(Feature::Seek, 2) {
            // The records of leases from before the seek have new ones.
            let seek = Operation::Seek { name: name.clone(), to: Target::Earliest };
            let receive = self.receive(&name, 1);
            operations.extend([seek.clone(), receive.clone(), seek, receive]);
            let answer = Answer::Ack;
            operations.push(Operation::Settle { name: name.clone(), lease: 1, late: true, answer });
        }
        operations.push(self.settle(&name, true)?);
        Some(operations)
    }

    fn consume(&mut self) -> Option<Vec<Operation>> {
        Some(vec![Operation::Consume { topic: self.topic() }])
    }

    /// A deployment with lanes, and perhaps a record that it makes a dead letter.
    fn dead_letter(&mut self) -> Option<(String, Vec<Operation>)> {
        let (name, spec) = self.deployment(|spec| spec.kind.has_lanes() && !spec.routes)?;
        let mut record = self.input();
        record.value = format!("r{} reject", self.records);
        let produce = Operation::Produce { topic: spec.on, records: vec![record] };
        Some((name, self.rng.once_in(2).then_some(produce).into_iter().collect()))
    }

    fn redrive(&mut self) -> Option<Vec<Operation>> {
        let (name, mut operations) = self.dead_letter()?;
        operations.push(Operation::Redrive { name, letter: self.below(4) });
        Some(operations)
    }

    fn edit(&mut self) -> Option<Vec<Operation>> {
        let (name, mut operations) = self.dead_letter()?;
        let letter = self.below(4);
        operations.push(Operation::Edit { name: name.clone(), letter, value: self.value() });
        operations
            .extend(self.has(Feature::Redrive).then_some(Operation::Redrive { name, letter }));
        Some(operations)
    }

    fn replay(&mut self) -> Option<Vec<Operation>> {
        let name = self.name(|kind| kind == Kind::Consumer)?;
        let is_repair = self.rng.once_in(2);
        // A dry run of another revision has differences.
        let is_changed = self.has(Feature::Deploy) && (is_repair || self.rng.once_in(2));
        let fix = is_changed.then(|| Operation::Deploy { name: name.clone() });
        let replay =
            if is_repair { Operation::Repair { name } } else { Operation::Replay { name } };
        Some(fix.into_iter().chain([replay]).collect())
    }

    /// Repairs a consumer. Another revision gives the swap keys to change, and a crash may interrupt it.
    fn repair(&mut self) -> Option<Vec<Operation>> {
        let name = self.name(|kind| kind == Kind::Consumer)?;
        let mut operations = Vec::new();
        if self.uses(Feature::Deploy, 2) {
            operations.push(Operation::Deploy { name: name.clone() });
        }
        if self.uses(Feature::Crash, 3) {
            operations.push(Operation::Crash {
                at: self.rng.between(1, 12),
                power_cut: true,
                shard: 0,
            });
        }
        operations.push(Operation::Repair { name });
        Some(operations)
    }

    fn deploy(&mut self) -> Option<Vec<Operation>> {
        Some(vec![Operation::Deploy { name: self.name(|_| true)? }])
    }

    fn rollback(&mut self) -> Option<Vec<Operation>> {
        let name = self.name(|kind| kind != Kind::Webhook)?;
        self.postponed.push(Operation::Rollback { name: name.clone() });
        Some(vec![Operation::Deploy { name }])
    }

    fn pause(&mut self) -> Option<Vec<Operation>> {
        let name = self.name(|_| true)?;
        self.postponed.push(Operation::Resume { name: name.clone() });
        Some(vec![Operation::Pause { name }])
    }

    fn seek(&mut self) -> Option<Vec<Operation>> {
        let to = self.pick(&[Target::Earliest, Target::Latest, Target::Ago(4050)])?;
        Some(vec![Operation::Seek { name: self.name(Kind::has_lanes)?, to }])
    }

    fn add_partition(&mut self) -> Option<Vec<Operation>> {
        Some(vec![Operation::AddPartition { topic: self.topic() }])
    }

    /// Recreates a deployment, or a topic with the deployments that use it.
    fn recreate(&mut self) -> Option<Vec<Operation>> {
        let topic = self.topic();
        let one = self.name(|_| true).filter(|_| self.rng.once_in(2));
        let mut affected = self.deployments.clone();
        affected.retain(|(name, spec)| match &one {
            Some(one) => one == name,
            None => [spec.on, spec.to, spec.dlq].contains(&topic),
        });
        let deleted = affected.iter().map(|(name, _)| Operation::Delete { name: name.clone() });
        let mut operations: Vec<_> = deleted.collect();
        operations.extend(one.is_none().then_some(Operation::Recreate { topic }));
        operations
            .extend(affected.into_iter().map(|(name, spec)| Operation::Create { name, spec }));
        Some(operations)
    }

    fn restore(&mut self) -> Option<Vec<Operation>> {
        self.postponed.push(Operation::Restore);
        Some(vec![Operation::Backup])
    }

    /// Applies a deployment, or a cron entry while a full topic keeps an occurrence due.
    fn apply(&mut self) -> Option<Vec<Operation>> {
        if !(self.has(Feature::Cron) && self.uses(Feature::Full, 2)) {
            let deploy = Operation::Deploy { name: self.name(|_| true)? };
            return Some(vec![Operation::Apply(Box::new(deploy))]);
        }
        let topic = self.focus;
        let policy = self.policies[topic];
        Some(vec![
            Operation::Alter { topic, policy: Policy { full: true, compact: false, ..policy } },
            Operation::Advance { ms: 13_000 },
            Operation::Apply(Box::new(Operation::Cron { topic, record: Some(self.input()) })),
            Operation::Alter { topic, policy },
            Operation::Advance { ms: 1100 },
        ])
    }

    fn crash(&mut self) -> Option<Vec<Operation>> {
        if self.rng.once_in(5) {
            return Some(vec![Operation::Restart]);
        }
        let crash = Operation::Crash {
            at: self.rng.between(1, 8),
            power_cut: !self.rng.once_in(3),
            shard: 0,
        };
        let victim = if self.rng.once_in(2) { self.produce()? } else { self.step() };
        Some([vec![crash], victim].concat())
    }
}
