//! The unfinished charges in the golden data keep their keys. `tests/golden/effects.rs` writes them.

use std::collections::BTreeMap;

use logmill_log::FORMAT_VERSION;
use logmill_model::World;
use logmill_tests::golden::effects::{FORMAT_31, RECEIVER, finish};
use logmill_tests::{Broker, guest};

use super::unpack_format;
use crate::PROGRAM;

/// The first format whose own archive has this data.
const FIRST_FORMAT: u8 = 33;

/// Finishes the charges of an archive, and compares their keys with those of the build that wrote it.
async fn assert_same_keys(archive: impl std::fmt::Display) -> Broker {
    let golden = unpack_format(archive);
    let path = golden.path().join("effects");
    let expected = std::fs::read(path.with_extension("json")).unwrap();
    let (broker, keys) = finish(PROGRAM, &path).await;
    assert_eq!(keys, serde_json::from_slice::<BTreeMap<_, _>>(&expected).unwrap());
    broker
}

#[tokio::test]
async fn the_charges_of_golden_data_keep_their_keys_and_rules() {
    let broker = assert_same_keys(FORMAT_31).await;
    let status = broker.run("status").await.ok().stdout;
    let confirmation = format!("--http-repeat {RECEIVER}=header:idempotency-key,1d");
    assert!(status.contains(&confirmation), "{status}");
    broker.deploy("payer", World::Consumer, &guest("payer").await, &confirmation).await;
    let status = broker.run("status").await.ok().stdout;
    assert!(!status.contains("--http-repeat"), "{status}");

    for format in FIRST_FORMAT..=FORMAT_VERSION {
        let broker = assert_same_keys(format).await;
        // The record that failed before its call, and the one whose call may have arrived.
        assert_eq!(broker.describe("payer").await.counts.dead_lettered, 2);
    }
}
