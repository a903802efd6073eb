//! Checks the object store log against the reference model.

use std::sync::Arc;
use std::time::Duration;

use crate::harness::faulty_store::FaultyStore;
use crate::log::reference::{Subject, check_panic_of_writer, wait};
use logmill_cluster::{Bucket, Ownership, Sizes, SlateStore};
use logmill_log::{ExpectedState, LogStore as _, OpenLog};
use logmill_model::ShardId;
use object_store::memory::InMemory;
use object_store::path::Path;

fn in_a_bucket(seed: u64) -> Subject {
    let store = FaultyStore::new(Arc::new(InMemory::new()), seed);
    let bucket = Bucket::in_store(Arc::clone(&store) as _, Path::default(), "memory:", false);
    let bucket = Arc::new(wait(bucket).unwrap().with_write_interval(Duration::ZERO));
    let shard = SlateStore::new(bucket, ShardId(0), Arc::new(Ownership::alone("memory:")));
    let small = Sizes {
        tail_bytes: 4 << 10,
        chunk_bytes: 2 << 10,
        slice_bytes: 16 << 10,
        keys_bytes: 1 << 20,
    };
    let opened = wait(shard.with_sizes(small).open(ExpectedState::default(), Arc::new(|_| {})));
    let OpenLog { log, writer, .. } = opened.unwrap();
    Subject::new(log, writer, Box::new(move |hold| store.hold(hold)))
}

#[test]
fn bucket_log_matches_the_reference_model() {
    crate::log::seeds(20).for_each(|seed| in_a_bucket(seed).run(seed));
}

#[test]
fn a_panic_of_the_writer_is_fatal() {
    let bucket = Bucket::in_store(Arc::new(InMemory::new()), Path::default(), "memory:", false);
    let bucket = Arc::new(wait(bucket).unwrap());
    let ownership = Arc::new(Ownership::alone("memory:"));
    check_panic_of_writer(&SlateStore::new(bucket, ShardId(0), ownership));
}
