//! Each lane copies the tables of its deployment.

use logmill_client::DeploymentDescription;
use logmill_model::partition_of_key;
use logmill_tests::record;

use super::fixture::{Fixture, find_key, of_key, tombstone};

fn state_bytes(deployment: &DeploymentDescription) -> Vec<Option<u64>> {
    deployment.stream_lanes.iter().map(|lane| lane.state_bytes).collect()
}

#[tokio::test]
async fn a_table_is_complete_before_the_first_record_and_follows_its_topic() {
    let fixture = Fixture::start(&[("in", 2), ("rates", 3)]).await;
    let keys = [0, 1].map(|index| find_key(|key| partition_of_key(key, 2) == index));
    let look_up = || keys.iter().map(|key| record(key, "lookup rates eur; lookup rates gone"));
    let check = async |round: usize, expected: [&str; 2]| {
        let outputs = fixture.outputs(4 * (round + 1)).await;
        for key in &keys {
            assert_eq!(of_key(&outputs, key)[2 * round..], expected, "round {round}");
        }
    };
    fixture.send_all("in", look_up()).await;
    fixture.send_all("rates", [record("eur", "0"), record("gone", "0")]).await;
    // More than a run reads.
    let filler = (0..300).map(|index| record(&format!("r{index}"), "x".repeat(10_000)));
    fixture.send_all("rates", filler).await;
    fixture.send_all("rates", [record("eur", "1"), tombstone("gone")]).await;
    fixture.deploy_script("--on in --table rates --from earliest --max-attempts 1").await;
    check(0, ["eur=1", "gone=-"]).await;

    // A record finds the rows that were written before it.
    fixture.send_all("rates", [tombstone("eur"), record("gone", "2")]).await;
    fixture.send_all("in", look_up()).await;
    check(1, ["eur=-", "gone=2"]).await;
    let sizes = state_bytes(&fixture.describe("s").await);
    assert!(sizes.iter().all(|bytes| *bytes > Some(3_000_000)), "{sizes:?}");
    let listed = fixture.client.admin().state_prefix("s".parse().unwrap(), "").await.unwrap();
    assert!(listed.is_empty(), "rows are not entries: {listed:?}");

    fixture.deploy_script("--table other").await;
    fixture.described("s", |found| state_bytes(found) == [Some(0), Some(0)]).await;
    fixture.send("in", record("k", "lookup rates eur")).await;
    let (letters, details) = fixture.dead_letters(1).await;
    assert_eq!(letters, ["not-granted: lookup rates eur"]);
    assert!(details[0].contains("--table"), "{details:?}");

    fixture.send("rates", record("eur", "3")).await;
    fixture.deploy_script("--table rates").await;
    fixture.send_all("in", look_up()).await;
    check(2, ["eur=3", "gone=2"]).await;
}

#[tokio::test]
async fn a_table_has_the_latest_rows_although_its_topic_has_grown() {
    let fixture = Fixture::start(&[("in", 1), ("rates", 2)]).await;
    let moved = find_key(|key| partition_of_key(key, 3) < partition_of_key(key, 2));
    fixture.send("rates", record(&moved, "old")).await;
    fixture.run("topic alter rates --partitions 3 --yes").await.ok();
    fixture.run(&format!("produce rates new --key {moved}")).await.ok();
    fixture.deploy_script("--on in --table rates").await;
    fixture.send("in", record("k", format!("lookup rates {moved}"))).await;
    assert_eq!(fixture.outputs(1).await, [format!("k {moved}=new")]);
}
