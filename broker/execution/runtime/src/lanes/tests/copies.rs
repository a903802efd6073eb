//! Lanes whose outputs and dead letters are copied by bindings.

use std::sync::atomic::AtomicU64;

use logmill_model::limits::HOPS_MAX;
use logmill_model::{DeploymentKind, DeploymentName, DeploymentSpec};
use logmill_state::Precondition;
use logmill_state::internal::{RecordWrite, VersionRecord};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

use super::*;
use crate::lanes::pipeline::{CommitPipeline, Completion, LaneCommit};

const FIRST_COPY: PartitionId = PartitionId::new(TopicId(100), 0);

fn name(text: &str) -> TopicName {
    text.parse().unwrap()
}

fn version(deployment: DeploymentName, settings: DeploymentSpec) -> CatalogRecord {
    let created_ts = Timestamp(0);
    let version = VersionRecord { digest: None, settings, created_ts, note: None, records: 0 };
    CatalogRecord::Version(deployment, 1, Some(version))
}

/// Binds `out` and `dead` to this many new topics, and gives the lane's deployment its settings.
async fn bind(bench: &Bench, topics: u64, set_headers: Vec<(String, String)>) {
    let catalog = bench.db.views.catalog();
    let [scripted, binding] = ["scripted", "b"].map(|text| text.parse::<DeploymentName>().unwrap());
    let mut writing = DeploymentSpec::new(&scripted, World::Consumer);
    writing.out.push(OutputGrant { alias: None, topic: name("out") });
    let mut copying = DeploymentSpec::new(&binding, World::Binding);
    copying.on = vec![name("out"), name("dead")];
    if let DeploymentKind::Binding { conditions, .. } = &mut copying.kind {
        conditions.set_headers = set_headers;
    }
    let mut records = Vec::new();
    for number in 0..topics {
        let topic = name(&format!("c{number}"));
        let mut record = TopicRecord::clone(catalog.topic(&name("out")).unwrap());
        record.id = TopicId(FIRST_COPY.topic.0 + number);
        records.push(CatalogRecord::Topic(topic.clone(), Some(record)));
        copying.out.push(OutputGrant { alias: None, topic });
    }
    let mut record = DeploymentRecord::clone(catalog.deployment(&scripted).unwrap());
    (record.id, record.world) = (DeploymentId(4), World::Binding);
    records.push(CatalogRecord::Deployment(binding.clone(), Some(record)));
    records.extend([version(binding, copying), version(scripted, writing)]);
    let records: Vec<Record> = records.iter().map(CatalogRecord::encode).collect();
    bench.append(PartitionId::CATALOG, &records).await;
}

#[tokio::test]
async fn a_run_leaves_room_for_the_headers_of_copies() {
    let mut bench = Bench::open(&MemoryStore::default());
    bench.run_records = 100;
    bench.prepare(7).await;
    bind(&bench, 8, vec![("large".to_owned(), "h".repeat(4000))]).await;
    // The copies for one record total 1.3 MB.
    let module =
        module(|offset, _| Ok(Verdict::Done((0..40).map(|index| output(offset, index)).collect())));
    bench.run(&module, 7).await;
    assert_eq!(bench.read(FIRST_COPY).len(), 7 * 40);
    assert_eq!(module.seen.lock().len(), 7, "a rejected commit repeats its calls");
    bench.close().await;
}

#[tokio::test]
async fn an_output_reaches_more_topics_than_a_commit_has_appends() {
    let bench = Bench::open(&MemoryStore::default());
    bench.prepare(1).await;
    let topics = u64::try_from(logmill_model::limits::APPENDS_MAX).unwrap();
    bind(&bench, topics, Vec::new()).await;
    bench.run(&module(|offset, _| Ok(Verdict::Done(vec![output(offset, 0)]))), 1).await;
    for topic in
        [OUT.topic.0].into_iter().chain((0..topics).map(|number| FIRST_COPY.topic.0 + number))
    {
        assert_eq!(bench.db.log.end_offset(PartitionId::new(TopicId(topic), 0)), Offset(1));
    }
    bench.close().await;
}

#[tokio::test]
async fn a_record_with_too_many_hops_is_not_copied() {
    let bench = Bench::open(&MemoryStore::default());
    bench.prepare(0).await;
    bind(&bench, 1, Vec::new()).await;
    let rules = Rules::new(&bench.db, bench.workers.front_pool.clone(), None);
    for (hops, fits) in [(HOPS_MAX, true), (HOPS_MAX + 1, false)] {
        let record = Record::default();
        let write = RecordWrite::new(name("out"), record, hops);
        assert_eq!(rules.missing_copy(&write).await.unwrap().is_none(), fits, "{hops}");
    }
    bench.close().await;
}

/// Records only `logmill_unrouted_records_total`.
#[derive(Default)]
struct UnroutedTotal(Arc<AtomicU64>);

impl Recorder for UnroutedTotal {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        match key.name() {
            "logmill_unrouted_records_total" => Counter::from_arc(Arc::clone(&self.0)),
            _ => Counter::noop(),
        }
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

#[tokio::test]
async fn unrouted_records_are_counted_by_the_outcome_of_their_commit() {
    let total = UnroutedTotal::default();
    let _recorder = metrics::set_default_local_recorder(&total);
    let counted = || total.0.swap(0, Ordering::Relaxed);
    let storage = FaultyStorage::default();
    let bench = Bench::open(&storage);
    bench.prepare(0).await;
    bind(&bench, 1, Vec::new()).await;
    for topic in ["in", "out"].map(name) {
        let mut record = TopicRecord::clone(bench.db.views.catalog().topic(&topic).unwrap());
        record.policy.route_only = true;
        let record = CatalogRecord::Topic(topic, Some(record)).encode();
        bench.append(PartitionId::CATALOG, &[record]).await;
    }
    let rules = Rules::new(&bench.db, bench.workers.front_pool.clone(), None);
    let mut commits =
        CommitPipeline::<()>::new(&bench.db, rules, LANE, &"scripted".parse().unwrap());
    let append = |partition: PartitionId, record: Record| {
        Append::new(partition, RecordBatch::from_records([&record]).unwrap())
    };

    // One output has no binding, and one failed record has no destination. The first commit is rejected.
    for (end, expected) in [(Offset(1), 0), (Offset(0), 2)] {
        let appends = vec![append(SOURCE, Record::default())];
        let preconditions = vec![Precondition::EndOffset { partition: DEAD, end }];
        let commit = Commit { appends, preconditions, ..Commit::default() };
        let contents = LaneCommit { commit, unrouted: 1, ..LaneCommit::default() };
        commits.propose(contents, ()).await.unwrap();
        let is_committed = matches!(commits.next().await, Some(Completion::Committed(..)));
        assert_eq!((is_committed, counted()), (expected > 0, expected));
    }

    // The rules still see `c0`, but the sequencer omits a copy and a routed record for it.
    let routed = Append { ends_with_topic: true, ..append(FIRST_COPY, Record::default()) };
    let deletion = append(PartitionId::CATALOG, CatalogRecord::Topic(name("c0"), None).encode());
    let deletion = Commit { appends: vec![deletion], ..Commit::default() };
    storage.hold_syncs();
    let _deleting = bench.db.sequencer.propose_for_module(deletion).await.unwrap();
    let appends = vec![append(OUT, Record::default()), routed];
    let commit = Commit { appends, ..Commit::default() };
    commits.propose(LaneCommit { commit, ..LaneCommit::default() }, ()).await.unwrap();
    storage.release_syncs();
    assert!(matches!(commits.next().await, Some(Completion::Committed(..))));
    assert_eq!(counted(), 2);
    bench.close().await;
}
