//! Tests which records the view of `_erasures` takes for erased.

use logmill_model::{Header, RecordBatch};

use super::*;
use crate::internal::ErasureScope;
use crate::testing::stored_batch;

const ERASED: PartitionId = PartitionId::new(TopicId(32), 0);
const OTHER: PartitionId = PartitionId::new(TopicId(33), 0);
const READER: DeploymentId = DeploymentId(7);
const ID: ErasureId = ErasureId(1);
/// The commit at which [`closed`] sets the cutoff.
const CUTOFF: u64 = 10;

fn fold(view: &mut Erasures, csn: u64, record: &ErasuresRecord) {
    let encoded = record.encode();
    let decoded = ErasuresRecord::decode(encoded.key.as_deref(), encoded.value.as_deref());
    view.fold(AppendPoint { csn: Csn(csn), ..AppendPoint::default() }, decoded.unwrap());
}

/// Returns the record of an erasure from [`ERASED`], which [`READER`] reads.
fn erasure(id: ErasureId, keys: ErasedKeys) -> ErasuresRecord {
    let scope = ErasureScope {
        topics: [ERASED.topic].into(),
        readers: [READER].into(),
        writers_and_table_users: BTreeSet::new(),
    };
    let record = ErasureRecord { created_ts: Timestamp(1), scope, key_count: 1, keys };
    ErasuresRecord::Erasure(id, Some(Box::new(record)))
}

fn plain() -> ErasedKeys {
    ErasedKeys::Plain(vec!["ada".into()])
}

fn hashed() -> ErasedKeys {
    ErasedKeys::Hashed { salt: 5, hashes: vec![ErasedKeys::hash(5, b"ada")] }
}

/// Returns a view in which the key `ada` is erased before the commit [`CUTOFF`].
fn closed() -> Erasures {
    let mut view = Erasures::default();
    fold(&mut view, 5, &erasure(ID, plain()));
    fold(&mut view, CUTOFF, &ErasuresRecord::Cutoff { id: ID, is_set: true });
    view
}

fn keyed(key: &str) -> Record {
    Record { key: Some(key.to_owned().into()), ..Record::default() }
}

/// Whether a reader omits a record of this partition and commit.
fn is_hidden(
    view: &Erasures,
    shown: ShowErased,
    (partition, csn): (PartitionId, u64),
    record: Record,
) -> bool {
    let batch = RecordBatch::from_records([&record, &keyed("kept")]).unwrap();
    let mut stored = StoredBatch { partition, ..stored_batch(Offset(3), batch) };
    stored.envelope.csn = Csn(csn);

    let rest = view.remove_from(&stored, |erasure| shown.hides(erasure)).unwrap();
    if let Some(rest) = &rest {
        assert_eq!((rest.envelope.records, rest.envelope.end_offset()), (1, Offset(5)));
    }
    rest.is_some()
}

#[test]
fn an_erasure_applies_to_its_key_in_its_topics_before_its_cutoff() {
    let mut with_hashes = closed();
    fold(&mut with_hashes, 20, &erasure(ID, hashed()));
    for view in [closed(), with_hashes] {
        let is_erased = |place, key| is_hidden(&view, ShowErased::None, place, keyed(key));
        assert!(is_erased((ERASED, CUTOFF - 1), "ada"));
        assert!(!is_erased((ERASED, CUTOFF + 1), "ada"));
        assert!(!is_erased((OTHER, 1), "ada"));
        assert!(!is_erased((ERASED, 1), "adam"));
    }
}

#[test]
fn an_open_erasure_also_hides_the_records_that_follow_it() {
    let mut view = Erasures::default();
    fold(&mut view, 5, &erasure(ID, plain()));
    assert!(is_hidden(&view, ShowErased::None, (ERASED, 1000), keyed("ada")));
    assert!(!is_hidden(&view, ShowErased::OfOpen, (ERASED, 1000), keyed("ada")));
    assert_eq!(view.open().len(), 1);
}

#[test]
fn requests_and_their_corrections_are_erased_by_the_key_of_their_cause() {
    let view = closed();
    let is_erased = |partition, record| is_hidden(&view, ShowErased::None, (partition, 1), record);
    let with_header = |name: &str, value: &str| Record {
        headers: vec![Header::new(name.to_owned(), value.to_owned())],
        ..keyed("example.com ada")
    };

    assert!(is_erased(PartitionId::requests_of(READER).unwrap(), keyed("example.com ada")));
    assert!(!is_erased(
        PartitionId::requests_of(DeploymentId(8)).unwrap(),
        keyed("example.com ada")
    ));
    assert!(is_erased(ERASED, with_header(HttpOutput::ORIGIN_HEADER, "any")));
    assert!(is_erased(ERASED, with_header(RequestCorrection::SOURCE_KEY_HEADER, "ada")));
    assert!(!is_erased(ERASED, keyed("example.com ada")), "a user's key may have a space");
}

#[test]
fn only_affected_replays_read_erased_records_and_only_until_their_removal_begins() {
    let mut view = closed();
    let hides_from = |view: &Erasures, deployment| {
        is_hidden(view, ShowErased::ToReplayOf(deployment), (ERASED, 1), keyed("ada"))
    };
    assert!(!hides_from(&view, READER));
    assert!(hides_from(&view, DeploymentId(8)));

    fold(&mut view, 20, &erasure(ID, hashed()));
    assert!(hides_from(&view, READER));
}

#[test]
fn a_cutoff_applies_although_compaction_has_left_it_before_its_erasure() {
    let mut view = Erasures::default();
    fold(&mut view, CUTOFF, &ErasuresRecord::Cutoff { id: ID, is_set: true });
    fold(&mut view, 20, &erasure(ID, hashed()));
    assert!(is_hidden(&view, ShowErased::None, (ERASED, CUTOFF - 1), keyed("ada")));
    assert!(!is_hidden(&view, ShowErased::None, (ERASED, CUTOFF + 1), keyed("ada")));
}

#[test]
fn a_removed_erasure_leaves_nothing_in_the_indexes_and_spares_a_later_one() {
    let later = ErasureId(2);
    let mut view = closed();
    fold(&mut view, 20, &erasure(ID, hashed()));
    fold(&mut view, 21, &erasure(later, plain()));
    fold(&mut view, 22, &ErasuresRecord::Cutoff { id: later, is_set: true });
    assert_eq!(view.pending(), PendingErasures { erasures: 2, keys: 2, key_bytes: 3 });

    fold(&mut view, 30, &erasure(ID, ErasedKeys::Removed(Timestamp(30))));
    assert!(is_hidden(&view, ShowErased::None, (ERASED, 21), keyed("ada")));

    fold(&mut view, 31, &erasure(later, ErasedKeys::Removed(Timestamp(31))));
    assert_eq!(view.pending(), PendingErasures::default());
    assert!(view.by_key.is_empty() && view.by_hash.is_empty() && view.by_topic.is_empty());
    assert_eq!(view.last_id(), later);
}
