//! Tests the store against a map, with a budget of a few entries.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use logmill_log::faulty::FaultyStorage;
use logmill_log::{LogStore as _, MemoryStore, ObjectFiles, Objects};
use logmill_model::{DeploymentId, Due, Record, TimeDomain, TopicId, World};
use proptest::collection::vec;
use proptest::prelude::*;
use tokio_util::sync::CancellationToken;

use super::checkpoint::DIRECTORY;
use super::*;
use crate::cache::deployment::OnReset;
use crate::clock::Clock;
use crate::database::Started;
use crate::internal::{CatalogRecord, DeploymentRecord, StoredEntry};
use crate::testing::{Disk as _, MockClock};

const DEPLOYMENT: DeploymentId = DeploymentId(0);
const STATE: PartitionId = PartitionId::new(TopicId::STATE, 0);
const LANES: [PartitionId; 2] =
    [PartitionId::new(TopicId(32), 0), PartitionId::new(TopicId(32), 1)];
const ALL: KeyRange<'static> = (Unbounded, Unbounded);

/// The logged keys of a lane.
type Model = BTreeMap<Bytes, Bytes>;

/// What outlives a broker.
struct Site {
    log: MemoryStore,
    objects: Arc<dyn Objects>,
    dir: tempfile::TempDir,
    clock: MockClock,
    history: Duration,
    models: [Model; 2],
}

struct Broker {
    db: Arc<Database>,
    task: StateTask,
    state: Arc<DeploymentState>,
}

/// A durable commit that its lane has not applied yet.
struct Pending {
    lane: usize,
    changes: StateChanges,
    bytes: u64,
    logged: Range<Offset>,
    csn: Csn,
}

fn with_index(model: &Model) -> Model {
    let index = model
        .iter()
        .filter_map(|(key, value)| Some(StateKey::index(StateKey::due(key, value)?, key)));
    index.map(|key| (Bytes::from(key), Bytes::new())).chain(model.clone()).collect()
}

fn size(model: &Model) -> u64 {
    model.iter().map(|(key, value)| cost(key, value)).sum()
}

fn key(number: u8) -> Bytes {
    StateKey::entry(&[number], "name").into()
}

/// An entry that is due at `at`.
fn value(at: u64) -> Option<Bytes> {
    let due = Some(Due { domain: TimeDomain::Event, at: Timestamp(at), is_timer: false });
    Some(
        StoredEntry { value: at.to_string().into(), due, hops: 0, depth: 0, lineage: None }
            .encode(),
    )
}

fn deployment(record: Option<DeploymentRecord>) -> [Record; 1] {
    [CatalogRecord::Deployment("m".parse().unwrap(), record).encode()]
}

impl Site {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let log = MemoryStore::default();
        Self {
            objects: log.objects(),
            log,
            dir,
            clock: MockClock::new(),
            history: Duration::MAX,
            models: Default::default(),
        }
    }

    fn cache(&self) -> PathBuf {
        self.dir.path().join("state")
    }

    async fn start(&self) -> Broker {
        self.start_with(StateBudget::new(2048, 1024)).await
    }

    async fn start_with(&self, budget: Arc<StateBudget>) -> Broker {
        let (opened, recovered) = self.log.open_log().unwrap();
        let clock = Clock::new(Box::new(self.clock.clone()));
        let Started { db, recovered, .. } =
            Database::start(opened, recovered, clock, self.history, None);
        let objects = Arc::clone(&self.objects);
        let task =
            StateTask::new(Arc::clone(&db), objects, recovered.cluster, self.cache(), budget);
        let broker = Broker { db, task, state: DeploymentState::new(DEPLOYMENT) };
        if broker.db.views.catalog().deployments().next().is_none() {
            let record = DeploymentRecord::new(DEPLOYMENT, World::Consumer);
            broker.append(PartitionId::CATALOG, &deployment(Some(record))).await;
        }
        broker.state.recover(&broker.db).await.unwrap();
        broker
    }

    /// Commits changes, and computes what a lane would apply.
    async fn commit(&mut self, broker: &Broker, lane: usize, set: &[(u8, Option<u64>)]) -> Pending {
        self.clock.advance(1);
        let model = &mut self.models[lane];
        let before = with_index(model);
        let mut records = Vec::new();
        for (number, at) in set {
            let (key, value) = (key(*number), at.and_then(value));
            match &value {
                Some(value) => model.insert(key.clone(), value.clone()),
                None => model.remove(&key),
            };
            records.push(StateRecord { source: LANES[lane], key, value }.encode());
        }
        let after = with_index(model);
        let mut changes = StateChanges::default();
        let keys: std::collections::BTreeSet<_> = before.keys().chain(after.keys()).collect();
        for key in keys.into_iter().filter(|key| before.get(*key) != after.get(*key)) {
            let value = after.get(key).map(|value| &value[..]);
            changes.push(StateChange { key, value, existed: before.contains_key(key) });
        }
        let (start, csn) = broker.append(STATE, &records).await;
        let logged = start..Offset(start.0 + records.len() as u64);
        Pending { lane, changes, bytes: size(model), logged, csn }
    }

    /// Sets 40 keys of both lanes, and flushes them.
    async fn fill(&mut self, broker: &Broker, at: u64) {
        let set: Vec<_> = (0..40).map(|number| (number, Some(at))).collect();
        for lane in 0..2 {
            let pending = self.commit(broker, lane, &set).await;
            broker.apply(pending);
        }
        broker.task.flush_due().await;
    }

    fn check(&self, broker: &Broker) {
        for (source, model) in LANES.iter().zip(&self.models) {
            check(&broker.state.lane(*source), model);
        }
    }

    async fn checkpoints(&self) -> Vec<String> {
        let mut names = self.objects.list(DIRECTORY).await.unwrap();
        names.sort();
        names
    }
}

impl Broker {
    async fn append(&self, partition: PartitionId, records: &[Record]) -> (Offset, Csn) {
        let appends = vec![Append::new(partition, RecordBatch::from_records(records).unwrap())];
        let committed =
            self.db.committer.commit(Commit { appends, ..Commit::default() }).await.unwrap();
        (committed.base_offsets[0], committed.csn)
    }

    fn apply(&self, pending: Pending) {
        self.state.lane(LANES[pending.lane]).apply(&pending.changes, pending.bytes, pending.logged);
    }

    /// Stops without a last flush.
    async fn crash(self) {
        self.state.retire().await.unwrap();
        self.db.sequencer.close().await.unwrap();
    }
}

/// All entries, read in pages of three.
fn entries(state: &LaneState) -> Result<Model, StateUnavailable> {
    let mut found = Model::new();
    for _ in 0..1000 {
        let after = found.keys().next_back().cloned();
        let start: Bound<&[u8]> = after.as_deref().map_or(Unbounded, Excluded);
        let page = state.scan((start, Unbounded), 3, usize::MAX, &mut DiskReads::default())?;
        assert!(page.len() <= 3 && page.is_sorted());
        if page.is_empty() {
            break;
        }
        found.extend(page);
    }
    Ok(found)
}

fn check(state: &LaneState, model: &Model) {
    assert_eq!((entries(state).unwrap(), state.bytes()), (with_index(model), size(model)));
    for key in (0..40).map(key) {
        assert_eq!(state.get(&key, &mut DiskReads::default()).unwrap().as_ref(), model.get(&key));
    }
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Makes the next write to the only database in `dir` run out of space, at its list of tables.
fn exhaust_space(dir: &Path) {
    let current =
        files(dir).into_iter().find(|path| path.ends_with("keyspaces/1/current")).unwrap();
    let version = u64::from_le_bytes(*fs::read(&current).unwrap().first_chunk().unwrap());
    symlink("/dev/full", current.with_file_name(format!("v{}", version + 1))).unwrap();
}

#[derive(Debug, Clone)]
enum Step {
    Commit(usize, Vec<(u8, Option<u64>)>),
    /// Applies the oldest pending commit of a lane.
    Apply(usize),
    Flush,
    Checkpoint,
    Damage,
    Crash {
        keeps_cache: bool,
    },
    Check,
}

fn step() -> impl Strategy<Value = Step> {
    let set = vec((0..12_u8, prop::option::weighted(0.7, 0..4_u64)), 1..6);
    prop_oneof![
        8 => (0..2_usize, set).prop_map(|(lane, set)| Step::Commit(lane, set)),
        6 => (0..2_usize).prop_map(Step::Apply),
        4 => Just(Step::Flush),
        2 => Just(Step::Checkpoint),
        1 => Just(Step::Damage),
        2 => any::<bool>().prop_map(|keeps_cache| Step::Crash { keeps_cache }),
        3 => Just(Step::Check),
    ]
}

async fn run(steps: Vec<Step>) {
    let mut site = Site::new();
    let mut broker = site.start().await;
    let mut pending = Vec::<Pending>::new();
    let mut history = Vec::new();
    for step in steps.into_iter().chain([Step::Check]) {
        match step {
            Step::Commit(lane, set) => {
                let before = site.models[lane].clone();
                let commit = site.commit(&broker, lane, &set).await;
                history.push((lane, commit.csn, commit.logged.start, before));
                pending.push(commit);
            }
            Step::Apply(lane) => {
                if let Some(oldest) = pending.iter().position(|commit| commit.lane == lane) {
                    broker.apply(pending.remove(oldest));
                }
            }
            Step::Flush => broker.task.flush_due().await,
            Step::Checkpoint => assert!(broker.task.write_checkpoints().await),
            Step::Damage => {
                broker.state.invalidate(&StateUnavailable::new("test"));
                assert!(entries(&broker.state.lane(LANES[0])).is_err());
                if !pending.is_empty() {
                    broker.apply(pending.remove(0));
                }
                broker.state.recover(&broker.db).await.unwrap();
            }
            Step::Crash { keeps_cache } => {
                broker.crash().await;
                pending.clear();
                if !keeps_cache && site.cache().exists() {
                    fs::remove_dir_all(site.cache()).unwrap();
                }
                broker = site.start().await;
                site.check(&broker);
            }
            Step::Check => {
                pending.drain(..).for_each(|commit| broker.apply(commit));
                site.check(&broker);
            }
        }
    }
    for (lane, csn, offset, model) in history.into_iter().step_by(7) {
        let lane = LaneId { deployment: DEPLOYMENT, source: LANES[lane] };
        let (state, start) = state_before(&broker.db, lane, csn, Timestamp::ZERO).await.unwrap();
        assert_eq!(start, offset);
        check(&state, &model);
    }
    broker.crash().await;
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn the_state_equals_a_map_across_flushes_checkpoints_and_crashes(steps in vec(step(), 20..60)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(Box::pin(run(steps)));
    }
}

#[tokio::test]
async fn small_state_has_no_files() {
    let mut site = Site::new();
    let broker = site.start_with(StateBudget::new(1 << 20, 1 << 20)).await;
    site.fill(&broker, 1).await;
    assert!(broker.task.write_checkpoints().await);
    site.check(&broker);
    broker.task.close().await;
    assert!(!site.cache().exists() && site.checkpoints().await.is_empty());
}

#[tokio::test]
async fn a_restart_reads_the_cache_and_a_repeated_read_is_served_from_memory() {
    let mut site = Site::new();
    let broker = site.start().await;
    site.fill(&broker, 1).await;
    broker.crash().await;
    // With this budget, only an existing cache leads to reads from disk.
    let broker = site.start_with(StateBudget::new(1 << 20, 1 << 20)).await;
    let (lane, mut reads) = (broker.state.lane(LANES[0]), DiskReads::default());
    for _ in 0..2 {
        assert_eq!((lane.get(&key(3), &mut reads).unwrap(), reads.count), (value(1), 1));
    }
    let (low, high) = (key(1), key(2));
    for range in
        [(Included(&high[..]), Included(&low[..])), (Excluded(&low[..]), Excluded(&low[..]))]
    {
        assert!(lane.scan(range, 1, 1, &mut reads).unwrap().is_empty());
    }
    assert_eq!(lane.scan(ALL, 10, 1, &mut reads).unwrap().len(), 1);
    let pending = site.commit(&broker, 0, &[(3, Some(2))]).await;
    broker.apply(pending);
    broker.state.flush().await.unwrap();
    site.check(&broker);
}

#[tokio::test]
async fn a_cache_that_was_rebuilt_from_a_checkpoint_serves_the_next_restart() {
    let mut site = Site::new();
    let broker = site.start().await;
    site.fill(&broker, 1).await;
    assert!(broker.task.write_checkpoints().await);
    broker.crash().await;
    fs::remove_dir_all(site.cache()).unwrap();
    let broker = site.start().await;
    broker.task.flush_due().await;
    broker.crash().await;
    // With this budget, a rebuilt state would have no files.
    let broker = site.start_with(StateBudget::new(1 << 20, 1 << 20)).await;
    assert!(!files(&site.cache()).is_empty());
    site.check(&broker);
}

#[tokio::test]
async fn a_flipped_bit_in_the_cache_never_yields_a_wrong_value() {
    let mut site = Site::new();
    let broker = site.start().await;
    site.fill(&broker, 1).await;
    site.fill(&broker, 2).await;
    broker.crash().await;
    let mut saved = files(&site.cache());
    saved.retain(|path| path.extension().is_none());
    let saved: Vec<_> = saved.into_iter().map(|path| (fs::read(&path).unwrap(), path)).collect();
    let journal = files(&site.cache()).into_iter().find(|path| path.extension().is_some()).unwrap();
    for (bytes, damaged) in saved.iter().filter(|(bytes, _)| !bytes.is_empty()) {
        for at in [0, bytes.len() / 5, bytes.len() / 2] {
            if site.cache().exists() {
                fs::remove_dir_all(site.cache()).unwrap();
            }
            for (bytes, path) in &saved {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, bytes).unwrap();
            }
            fs::write(&journal, []).unwrap();
            let mut bytes = bytes.clone();
            bytes[at] ^= 1;
            fs::write(damaged, bytes).unwrap();
            let broker = site.start_with(StateBudget::new(1 << 20, 1 << 20)).await;
            for (source, model) in LANES.iter().zip(&site.models) {
                let lane = broker.state.lane(*source);
                let mut reads = DiskReads::default();
                for (key, value) in model {
                    let found = lane.get(key, &mut reads).ok();
                    assert!(found.is_none_or(|found| found.as_ref() == Some(value)));
                }
                assert!(entries(&lane).ok().is_none_or(|found| found == with_index(model)));
            }
            broker.state.recover(&broker.db).await.unwrap();
            site.check(&broker);
            broker.crash().await;
        }
    }
}

#[tokio::test]
async fn a_cache_that_is_deleted_while_it_is_open_is_rebuilt() {
    let mut site = Site::new();
    let broker = site.start().await;
    site.fill(&broker, 1).await;
    fs::rename(site.cache(), site.dir.path().join("gone")).unwrap();
    site.fill(&broker, 2).await;
    assert!(!broker.state.is_ready());
    broker.state.recover(&broker.db).await.unwrap();
    site.check(&broker);
}

#[tokio::test]
async fn a_cache_that_cannot_be_written_reports_why_and_is_rebuilt_once_it_can() {
    let mut site = Site::new();
    let broker = site.start().await;
    fs::write(site.cache(), "not a directory").unwrap();
    site.fill(&broker, 1).await;
    let failed = entries(&broker.state.lane(LANES[0])).unwrap_err();
    assert!(failed.to_string().contains("its cache has failed"), "{failed}");
    let failed = broker.state.recover(&broker.db).await.unwrap_err();
    assert!(failed.to_string().contains("its cache has failed"), "{failed}");
    // A commit that was in flight.
    let pending = site.commit(&broker, 0, &[(3, None)]).await;
    broker.apply(pending);
    fs::remove_file(site.cache()).unwrap();
    broker.state.recover(&broker.db).await.unwrap();
    site.check(&broker);
}

#[tokio::test]
async fn a_flush_without_space_keeps_the_cache_and_is_repeated() {
    let mut site = Site::new();
    let broker = site.start().await;
    // No compaction follows the second flush.
    site.fill(&broker, 1).await;
    site.fill(&broker, 2).await;
    exhaust_space(&site.cache());
    site.fill(&broker, 3).await;
    let lane = broker.state.lane(LANES[0]);
    let full = lane.wait_for_room().await.unwrap_err();
    assert!(full.to_string().starts_with("disk full"), "{full}");
    // A commit that was in flight, and is large enough for another flush.
    let set: Vec<_> = (3..30).map(|number| (number, (number > 3).then_some(4))).collect();
    let pending = site.commit(&broker, 0, &set).await;
    broker.apply(pending);
    site.check(&broker);

    broker.task.flush_due().await;
    site.check(&broker);
    broker.task.flush_due().await;
    lane.wait_for_room().await.unwrap();
    // Only the cache can replace these records.
    broker.db.log.trim(STATE, Offset(240));
    broker.state.reset(OnReset::KeepFiles).await.unwrap();
    broker.state.recover(&broker.db).await.unwrap();
    site.check(&broker);
}

#[tokio::test]
async fn a_private_state_survives_a_flush_without_space() {
    let site = Site::new();
    let broker = site.start().await;
    let state = scratch_state(&broker.db);
    let changes = |at| (0..40).map(move |number| (key(number), value(at)));
    state.restore(changes(1)).unwrap();
    state.restore(changes(2)).unwrap();
    exhaust_space(&site.cache());
    assert!(matches!(state.restore(changes(3)), Err(StateUnavailable::DiskFull)));
    state.wait_for_room().await.unwrap();
    let model: Model = changes(3).map(|(key, value)| (key, value.unwrap())).collect();
    check(&state, &model);
}

#[tokio::test]
async fn a_checkpoint_without_space_leaves_the_previous_one_and_is_written_later() {
    let disk = FaultyStorage::new();
    let objects = Arc::new(ObjectFiles::new(Arc::new(disk.clone())));
    let mut site = Site { objects, ..Site::new() };
    let broker = site.start().await;
    site.fill(&broker, 1).await;
    assert!(broker.task.write_checkpoints().await);
    let previous = site.checkpoints().await;
    let used: usize = disk.paths().iter().map(|path| disk.contents(path).unwrap().len()).sum();
    // Half of the next checkpoint fits.
    disk.set_capacity(Some(used as u64 * 3 / 2));
    site.fill(&broker, 2).await;
    assert!(!broker.task.write_checkpoints().await);
    assert_eq!(site.checkpoints().await, previous);
    site.check(&broker);

    disk.set_capacity(None);
    assert!(broker.task.write_checkpoints().await);
    // Only the new checkpoint can replace these records.
    broker.db.log.trim(STATE, Offset(120));
    broker.state.invalidate(&StateUnavailable::new("test"));
    broker.state.recover(&broker.db).await.unwrap();
    site.check(&broker);
}

#[tokio::test]
async fn a_damaged_checkpoint_is_skipped_and_withdrawn() {
    for suffix in [".0", ".3", ".manifest"] {
        let mut site = Site::new();
        let broker = site.start().await;
        site.fill(&broker, 1).await;
        assert!(broker.task.write_checkpoints().await);
        broker.crash().await;
        fs::remove_dir_all(site.cache()).unwrap();
        let name = site.checkpoints().await.into_iter().find(|name| name.ends_with(suffix));
        let (objects, name) = (site.log.objects(), format!("{DIRECTORY}/{}", name.unwrap()));
        let mut bytes = objects.get(&name).await.unwrap().unwrap().to_vec();
        *bytes.last_mut().unwrap() ^= 1;
        objects.put(&name, bytes.into()).await.unwrap();
        let broker = site.start().await;
        site.check(&broker);
        broker.task.sweep().await.unwrap();
        assert!(site.checkpoints().await.is_empty());
    }
}

#[tokio::test]
async fn the_cache_and_checkpoints_of_a_diverged_or_longer_log_are_not_used() {
    for fills in 0..3 {
        let mut other = Site::new();
        let broker = other.start().await;
        other.fill(&broker, 1).await;
        assert!(broker.task.write_checkpoints().await);
        broker.crash().await;

        let mut site = Site::new();
        let broker = site.start_with(StateBudget::new(1 << 20, 1 << 20)).await;
        for _ in 0..fills {
            // The same offsets and commit numbers, and fewer keys.
            for lane in 0..2 {
                site.commit(&broker, lane, &[(0, Some(2)); 40]).await;
            }
        }
        broker.crash().await;
        fs::rename(other.cache(), site.cache()).unwrap();
        for name in other.checkpoints().await {
            let name = format!("{DIRECTORY}/{name}");
            let bytes = other.log.objects().get(&name).await.unwrap().unwrap();
            site.log.objects().put(&name, bytes).await.unwrap();
        }
        let broker = site.start().await;
        site.check(&broker);
    }
}

#[tokio::test]
async fn a_cache_that_is_far_behind_a_checkpoint_is_replaced_by_it() {
    for (fills, is_kept) in [(1, true), (4, false)] {
        let mut site = Site::new();
        let broker = site.start().await;
        site.fill(&broker, 1).await;
        broker.crash().await;
        let database = fs::read_dir(site.cache()).unwrap().next().unwrap().unwrap().path();
        let aside = site.dir.path().join("aside");
        fs::rename(site.cache(), &aside).unwrap();

        // Another broker owns the shard.
        let broker = site.start().await;
        for at in 0..fills {
            site.fill(&broker, 2 + at).await;
        }
        assert!(broker.task.write_checkpoints().await);
        broker.crash().await;
        fs::remove_dir_all(site.cache()).unwrap();

        fs::rename(aside, site.cache()).unwrap();
        let broker = site.start().await;
        site.check(&broker);
        assert_eq!(database.exists(), is_kept);
    }
}

#[tokio::test]
async fn a_checkpoint_replaces_the_log_before_it() {
    let mut site = Site::new();
    let broker = site.start().await;
    site.fill(&broker, 1).await;
    assert!(broker.task.write_checkpoints().await);
    let before = site.models[0].clone();
    let deletion = site.commit(&broker, 0, &[(7, None)]).await;
    broker.db.log.trim(STATE, Offset(40));
    let lane = LaneId { deployment: DEPLOYMENT, source: LANES[0] };
    let (state, _) = state_before(&broker.db, lane, deletion.csn, Timestamp::ZERO).await.unwrap();
    check(&state, &before);
    broker.state.invalidate(&StateUnavailable::new("test"));
    broker.state.recover(&broker.db).await.unwrap();
    site.check(&broker);
}

#[tokio::test]
async fn written_deletions_take_the_index_along_and_a_deleted_deployment_leaves_nothing() {
    let mut site = Site::new();
    let broker = site.start().await;
    site.fill(&broker, 1).await;
    assert!(broker.task.write_checkpoints().await);
    let deletions = with_index(&site.models[0]).into_keys().map(|key| (key, None)).collect();
    broker.state.write(&broker.db, LANES[0], deletions).await.unwrap();
    site.models[0].clear();
    site.check(&broker);
    assert_eq!(broker.db.log.end_offset(STATE), Offset(120), "the index is not logged");

    let scratch = site.cache().join("scratch-1-2");
    fs::create_dir(&scratch).unwrap();
    broker.task.sweep().await.unwrap();
    assert!(!scratch.exists() && !files(&site.cache()).is_empty());
    assert!(!site.checkpoints().await.is_empty());
    broker.append(PartitionId::CATALOG, &deployment(None)).await;
    broker.task.sweep().await.unwrap();
    assert!(files(&site.cache()).is_empty() && site.checkpoints().await.is_empty());
}

#[tokio::test]
async fn a_sweep_does_not_close_the_state_of_a_deployment_that_is_no_consumer() {
    let site = Site::new();
    let broker = site.start().await;
    let catalog = broker.db.views.catalog();
    let mut record = DeploymentRecord::clone(catalog.deployments().next().unwrap().1);
    drop(catalog);
    record.world = World::Router;
    broker.append(PartitionId::CATALOG, &deployment(Some(record))).await;
    broker.task.sweep().await.unwrap();
    assert!(!broker.state.is_retired());
}

#[tokio::test]
async fn the_state_of_a_deployment_that_was_deleted_between_two_rounds_is_released() {
    async fn until(has_happened: impl Fn() -> bool) {
        let wait = async {
            while !has_happened() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), wait).await.unwrap();
    }
    let site = Site::new();
    let broker = site.start().await;
    let scratch = site.cache().join("scratch-1-2");
    fs::create_dir_all(&scratch).unwrap();
    let stop = CancellationToken::new();
    broker.task.start(&stop);
    // The first round sweeps in any case.
    until(|| !scratch.exists()).await;
    let deleted = DeploymentState::new(DeploymentId(1));
    deleted.recover(&broker.db).await.unwrap();
    until(|| deleted.is_retired()).await;
    assert!(!broker.state.is_retired());
    stop.cancel();
    broker.db.tasks.wait_for_all().await;
}

#[tokio::test]
async fn a_state_before_the_history_is_rejected_if_earlier_records_are_gone() {
    let mut site = Site { history: Duration::ZERO, ..Site::new() };
    let broker = site.start().await;
    site.commit(&broker, 0, &[(0, Some(1))]).await;
    let before = site.models[0].clone();
    let second = site.commit(&broker, 0, &[(0, Some(2))]).await;
    let lane = LaneId { deployment: DEPLOYMENT, source: LANES[0] };
    let (state, _) = state_before(&broker.db, lane, second.csn, Timestamp::ZERO).await.unwrap();
    check(&state, &before);
    broker.db.log.trim(STATE, second.logged.start);
    let rejected = state_before(&broker.db, lane, second.csn, Timestamp::ZERO).await;
    assert!(matches!(rejected, Err(Error::StateCompacted(_))));
}
