//! Lanes whose outputs and dead letters are copied by bindings.

use logmill_model::{DeploymentKind, DeploymentName, DeploymentSpec};
use logmill_state::delivery::RecordWrite;
use logmill_state::internal::VersionRecord;

use super::*;
use crate::limits::HOPS_MAX;
use crate::rules::Fit;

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
async fn a_record_is_dead_lettered_if_no_commit_can_hold_its_copies() {
    let bench = Bench::open(&MemoryStore::default());
    bench.prepare(1).await;
    let topics = u64::try_from(logmill_model::limits::APPENDS_MAX).unwrap();
    bind(&bench, topics, Vec::new()).await;
    bench.run(&module(|offset, _| Ok(Verdict::Done(vec![output(offset, 0)]))), 1).await;
    let dead_letter = DeadLetter::from_record(&bench.read(DEAD)[0]).unwrap();
    assert_eq!(dead_letter.reason, "invalid-output");
    assert!(bench.read(OUT).is_empty() && bench.read(FIRST_COPY).is_empty());
    bench.close().await;
}

#[tokio::test]
async fn the_copies_of_a_record_with_too_many_hops_fit_no_commit() {
    let bench = Bench::open(&MemoryStore::default());
    bench.prepare(0).await;
    bind(&bench, 1, Vec::new()).await;
    let rules = Rules::new(&bench.db, bench.workers.front_pool.clone());
    for (hops, fits) in [(HOPS_MAX, true), (HOPS_MAX + 1, false)] {
        let record = Record::default();
        let write = RecordWrite { topic: name("out"), record, hops, deliver_at: None };
        assert_eq!(rules.fits_copies(&write).await.unwrap() == Fit::Shared, fits, "{hops}");
    }
    bench.close().await;
}
