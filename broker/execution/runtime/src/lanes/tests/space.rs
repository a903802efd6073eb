//! Lane behavior at each level of a full disk, and recovery once there is space.

use logmill_model::{DiskLevel, OnFull};

use super::*;
use crate::StateError;

impl Bench {
    /// Proposes records for `out` as a commit of this class.
    async fn propose(&self, class: CommitClass) -> Result<(), Error> {
        let record = Record { value: Some(vec![1; 1000].into()), ..Record::default() };
        let appends = vec![Append::new(OUT, RecordBatch::from_records([&record]).unwrap())];
        Ok(self
            .db
            .committer
            .commit(Commit { appends, class, ..Commit::default() })
            .await
            .map(drop)?)
    }

    /// Fills the disk until commits of this class are rejected.
    pub(super) async fn fill(&self, storage: &FaultyStorage, class: CommitClass) {
        let ahead = || storage.paths().iter().filter(|path| path.contains("ahead-")).count();
        let settled = || self.level() != DiskLevel::Normal || ahead() == 2;
        until(settled).await;
        let bytes = |path: &String| storage.contents(path).unwrap().len() as u64;
        storage.set_capacity(Some(storage.paths().iter().map(bytes).sum()));
        while let Ok(()) = self.propose(class).await {
            until(settled).await;
        }
        assert!(matches!(self.propose(class).await, Err(Error::State(StateError::DiskFull))));
    }

    fn level(&self) -> DiskLevel {
        self.db.committer.disk_level()
    }

    pub(super) fn waits(&self) -> Option<String> {
        self.status.get().waiting.map(|why| why.to_string())
    }
}

const INPUTS: u64 = 30;

/// Drops all but two records.
fn rare_outputs(offset: u64, _: u32) -> Result<Verdict, Failure> {
    match offset {
        12 => Ok(Verdict::Done(vec![output(12, 0)])),
        20 => Ok(Verdict::DeadLetter("bad".into())),
        _ => Ok(Verdict::Drop("dull".into())),
    }
}

#[tokio::test]
async fn on_a_full_disk_lanes_continue_up_to_the_first_output() {
    let storage = FaultyStorage::new();
    let bench = Bench::open(&storage);
    bench.prepare(INPUTS as usize).await;
    bench.fill(&storage, CommitClass::Produce).await;
    assert_eq!(bench.level(), DiskLevel::Full);
    let outputs = bench.db.log.end_offset(OUT);

    let lane = tokio::spawn(bench.lane(&module(rare_outputs)).run());
    until(|| bench.waits().is_some()).await;
    assert_eq!(bench.waits().as_deref(), Some("disk full"));
    let cursor = bench.db.views.cursor(LANE).unwrap();
    assert_eq!(
        (cursor.low_watermark(), cursor.record.counts.dropped, cursor.record.counts.done),
        (Offset(12), 12, 0)
    );
    assert_eq!(bench.level(), DiskLevel::Full, "there is room for cursors");

    storage.set_capacity(None);
    until(|| bench.db.views.cursor(LANE).unwrap().low_watermark() == Offset(INPUTS)).await;
    assert_eq!(bench.db.log.end_offset(OUT), outputs.next());
    assert_eq!(bench.read(DEAD).len(), 1);
    let counts = bench.db.views.cursor(LANE).unwrap().record.counts;
    assert_eq!((counts.dropped, counts.done, counts.dead_lettered), (28, 1, 1));
    bench.propose(CommitClass::Produce).await.unwrap();
    bench.stop_lanes();
    soon(lane).await.unwrap();
    bench.close().await;
}

#[tokio::test]
async fn on_a_critical_disk_only_commits_that_free_space_are_accepted_and_no_module_is_called() {
    let storage = FaultyStorage::new();
    let bench = Bench::open(&storage);
    bench.prepare(INPUTS as usize).await;
    bench.fill(&storage, CommitClass::Progress).await;
    assert_eq!(bench.level(), DiskLevel::Critical);

    let module = module(rare_outputs);
    let lane = tokio::spawn(bench.lane(&module).run());
    until(|| bench.waits().is_some()).await;
    assert_eq!(bench.waits().as_deref(), Some("disk full"));
    assert_eq!(module.instances.load(Ordering::Relaxed), 0);
    for _ in 0..20 {
        bench.propose(CommitClass::Housekeeping).await.unwrap();
    }

    storage.set_capacity(None);
    until(|| bench.db.views.cursor(LANE).unwrap().low_watermark() == Offset(INPUTS)).await;
    bench.stop_lanes();
    soon(lane).await.unwrap();
    bench.close().await;
}

#[tokio::test]
async fn a_lane_that_waits_for_the_disk_can_be_stopped() {
    let storage = FaultyStorage::new();
    let bench = Bench::open(&storage);
    bench.prepare(1).await;
    bench.fill(&storage, CommitClass::Progress).await;
    let lane = tokio::spawn(bench.lane(&module(rare_outputs)).run());
    until(|| bench.waits().is_some()).await;
    bench.stop_lanes();
    soon(lane).await.unwrap();
    bench.close().await;
}

#[tokio::test]
async fn outputs_are_written_once_when_the_broker_is_killed_while_the_disk_is_full() {
    const INPUTS: u64 = 60;
    for seed in 0..4 {
        let storage = FaultyStorage::new();
        let bench = Bench::open(&storage);
        bench.prepare(INPUTS as usize).await;
        let prepared = bench.db.log.end_offset(OUT);
        bench.fill(&storage, CommitClass::Produce).await;
        let filled = bench.db.log.end_offset(OUT).0 - prepared.0;
        let module = module(every_outcome);
        let lane = tokio::spawn(bench.lane(&module).run());
        until(|| bench.waits().is_some()).await;
        storage.stop_at_sync(1);
        lane.abort();
        bench.close().await;
        storage.power_cut(seed);
        // The disk is still full, and gets room while the broker runs.
        let bench = Bench::open(&storage);
        let lane = tokio::spawn(bench.lane(&module).run());
        storage.set_capacity(None);
        until(|| bench.db.views.cursor(LANE).unwrap().low_watermark() == Offset(INPUTS)).await;
        bench.stop_lanes();
        soon(lane).await.unwrap();
        assert_eq!(bench.db.log.end_offset(OUT).0, filled + 30, "seed {seed}");
        assert_eq!(bench.read(DEAD).len(), 20, "seed {seed}");
        bench.close().await;
    }
}

/// Sets a key for each record but the first ten, and outputs nothing.
#[derive(Clone)]
struct Silent;

impl Fake for Silent {
    fn handle(
        &mut self,
        message: &Message,
        state: &mut dyn StateBackend,
    ) -> Result<Called, Failure> {
        let offset = message.offset.unwrap().0;
        if offset >= 10 {
            state.set(&offset.to_string(), b"1").unwrap();
        }
        Ok(Called::Verdict(Verdict::Done(vec![])))
    }
}

impl HandlerFactory for Silent {
    fn instantiate(&self, _: CallContext<'_>) -> Result<Box<dyn Handler>, Failure> {
        Ok(Box::new(self.clone()))
    }
}

#[tokio::test]
async fn changes_of_state_wait_for_a_full_disk_as_outputs_do() {
    let storage = FaultyStorage::new();
    let bench = Bench::open(&storage);
    bench.prepare(INPUTS as usize).await;
    bench.fill(&storage, CommitClass::Produce).await;
    let lane = tokio::spawn(bench.lane_of(Arc::new(Silent)).run());
    until(|| bench.waits().is_some()).await;
    assert_eq!(bench.waits().as_deref(), Some("disk full"));
    assert_eq!(bench.db.views.cursor(LANE).unwrap().low_watermark(), Offset(10));
    storage.set_capacity(None);
    until(|| bench.db.views.cursor(LANE).unwrap().low_watermark() == Offset(INPUTS)).await;
    bench.stop_lanes();
    soon(lane).await.unwrap();
    assert_eq!(state_of(&bench.deployment_store, SOURCE).len() as u64, INPUTS - 10);
    bench.close().await;
}

#[tokio::test]
async fn a_lane_reports_a_full_topic_throughout_its_retries() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage);
    bench.prepare(INPUTS as usize).await;
    bench.propose(CommitClass::Produce).await.unwrap();
    let limit = |bytes| {
        let catalog = bench.db.views.catalog();
        let name = catalog.topic_name(OUT.topic).unwrap().clone();
        let mut topic = TopicRecord::clone(catalog.topic(&name).unwrap());
        topic.policy.retention_bytes = Some(bytes);
        topic.policy.on_full = OnFull::Reject;
        CatalogRecord::Topic(name, Some(topic)).encode()
    };
    bench.append(PartitionId::CATALOG, &[limit(1)]).await;
    let module = module(|offset, _| Ok(Verdict::Done(vec![output(offset, 0)])));
    let lane = tokio::spawn(bench.lane(&module).run());
    until(|| bench.waits().is_some()).await;
    until(|| {
        assert!(bench.waits().is_some_and(|why| why.starts_with("topic full")));
        module.seen.lock().iter().filter(|message| message.offset == Some(Offset(0))).count() >= 3
    })
    .await;

    bench.append(PartitionId::CATALOG, &[limit(1 << 20)]).await;
    until(|| bench.db.views.cursor(LANE).unwrap().low_watermark() == Offset(INPUTS)).await;
    until(|| bench.waits().is_none()).await;
    bench.stop_lanes();
    soon(lane).await.unwrap();
    bench.close().await;
}
