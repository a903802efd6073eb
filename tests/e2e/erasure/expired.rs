//! Expired data is unreadable before the cleaner has removed it, and a deadline at risk is reported.

use logmill_tests::remains::read_files;
use logmill_tests::{Broker, DataDir, Setup, kafka, metric, record, until};

use super::planted::{CONFIG, deploy_script, send};
use crate::PROGRAM;

#[tokio::test]
async fn a_deleted_value_is_shown_only_within_the_state_history() {
    let broker = Broker::start(PROGRAM).await;
    deploy_script(&broker, "s", "--on in --from earliest --event-time create-time --grace 0s")
        .await;
    let scripts = ["set address elm-street", "delete address"];
    for script in scripts {
        send(&broker.client().await, "in", [record("ada", script)]).await;
        broker.settled("s").await;
    }
    let count_shown =
        async || broker.run("timeline ada -o json").await.ok().stdout.matches("elm-street").count();
    assert!(count_shown().await > 1);

    deploy_script(&broker, "s", "--state-history 1s --yes").await;
    until("only the source record has the value", async || {
        (count_shown().await == 1).then_some(())
    })
    .await;
}

#[tokio::test]
async fn records_before_the_start_are_not_served_with_the_rest_of_their_batch() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let records = [record("ada", "elm-street"), record("bob", "oak-street")];
    let batch = logmill_client::RecordBatch::from_records(&records).unwrap();
    let producer = broker.client().await.producer("in".parse().unwrap()).await.unwrap();
    producer.send_batch(0, batch).await.unwrap().wait().await.unwrap();

    let mut connection = kafka::Connection::authenticated(&broker, "").await;
    let delete_first = kafka::fields().partition("in").i64(1).i32(30_000);
    connection.call(kafka::Api::DeleteRecords, 0, &delete_first).await;
    broker.starts_at("in", 1).await;

    let limits = kafka::fields().i32(-1).i32(0).i32(1).i32(1 << 20).raw(&[0]);
    let fetch = limits.partition("in").i64(1).i32(1 << 20);
    let response = connection.call(kafka::Api::Fetch, 4, &fetch).await;
    let response = String::from_utf8_lossy(&response);
    assert!(response.contains("oak-street") && !response.contains("elm-street"), "{response}");
}

#[tokio::test]
async fn a_pass_that_cannot_complete_fails_and_puts_the_deadline_at_risk() {
    let setup = |data: &DataDir| Setup { config: Some(CONFIG.to_owned()), ..Setup::on(data) };
    let broker = Broker::start_with(PROGRAM, setup(&DataDir::new())).await;
    broker.create_topic("in", 1).await;
    let client = broker.client().await;
    send(&client, "in", [record("ada", "elm-street")]).await;
    for _ in 0..4 {
        send(&client, "in", [record("bob", "x".repeat(700_000))]).await;
    }
    broker.run("erase ada --topic in --yes").await.ok();
    assert_eq!(metric(&broker, "logmill_deletion_deadline_at_risk").await, 0);
    let data = broker.terminate().await.2;

    for (path, mut bytes) in read_files(data.path()) {
        if let Some(at) = memchr::memmem::find(&bytes, b"elm-street") {
            bytes[at] ^= 1;
            std::fs::write(data.path().join(path), bytes).unwrap();
        }
    }
    let broker = Broker::start_with(PROGRAM, setup(&data)).await;
    broker.run("clean").await.rejected(1, "some deleted data remains");
    assert_eq!(metric(&broker, "logmill_deletion_deadline_at_risk").await, 1);
    let status = broker.run("status").await;
    assert!(status.stdout.contains("a full pass must remove the deleted data by"), "{status}");
    let erasure = broker.run("erase status 1").await.ok();
    assert!(erasure.stdout.contains("the last one has failed"), "{erasure}");
}
