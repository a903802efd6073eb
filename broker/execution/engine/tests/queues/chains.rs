//! The sources of dead letters: other dead letters, and deleted topics.

use logmill_model::{DeadLetter, DeploymentName, DeploymentPatch, Offset, Record, TopicPolicy};
use logmill_wire::{DeployRequest, QueuePoll};

use super::{Bench, LEASE_MS, queue, retry, settings};
use crate::harness::changes::Changes;
use crate::harness::topic;

/// Receives one record and fails both of its attempts.
async fn fail(bench: &Bench, name: &DeploymentName) -> Record {
    let poll = async |max, answers| {
        let poll = QueuePoll { max, answers, ..QueuePoll::new(name.clone()) };
        bench.send(poll).await.unwrap()
    };
    let (id, first) = poll(1, Vec::new()).await.records.remove(0);
    poll(0, vec![(id, retry())]).await;
    let (id, _) = poll(1, Vec::new()).await.records.remove(0);
    poll(0, vec![(id, retry())]).await;
    first.record
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_of_a_dead_letter_belongs_to_the_queue_that_failed() {
    let bench = Bench::new(settings()).await;
    let second: DeploymentName = "second".parse().unwrap();
    let patch = DeploymentPatch { on: Some(vec!["q.dlq".parse().unwrap()]), ..settings().patch };
    let request = DeployRequest::queue(second.clone(), Some(LEASE_MS), patch);
    bench.engine.deploy(request).await.unwrap();
    bench.produce(&["a"]).await;
    let original = fail(&bench, &queue()).await;
    let seen = fail(&bench, &second).await;
    assert_eq!(DeadLetter::from_record(&seen).unwrap().deployment, "q");
    // The second round is the dead letter of a redriven record.
    for offset in [Offset(0), Offset(1)] {
        let dead_letters = bench.engine.dead_letters();
        let page = dead_letters.list(&second, 0, offset..offset.next(), 10).await.unwrap();
        let [listed] = &page.dead_letters[..] else { panic!("one is listed") };
        assert_eq!((listed.source.topic.as_str(), listed.source.offset), ("q.dlq", Offset(0)));
        assert_eq!(
            dead_letters.redrive(&second, 0, &[offset], &Default::default()).await.unwrap().marked,
            1
        );
        assert_eq!(fail(&bench, &second).await, original);
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_is_not_redriven_into_a_later_topic_of_the_same_name() {
    let bench = Bench::new(settings()).await;
    let engine = &bench.engine;
    bench.produce(&["old"]).await;
    fail(&bench, &queue()).await;
    engine.delete(&queue()).await.unwrap();
    engine.delete_topic(&topic()).await.unwrap();
    engine.topics().create(&topic(), 1, TopicPolicy::default()).await.unwrap();
    engine.deploy(settings()).await.unwrap();
    let redrive = async |offset| {
        engine
            .dead_letters()
            .redrive(&queue(), 0, &[Offset(offset)], &Default::default())
            .await
            .unwrap()
    };
    let on_empty_topic = redrive(0).await;
    assert!(on_empty_topic.skipped[0].why.contains("dlq show q"), "{on_empty_topic:?}");
    bench.produce(&["new"]).await;
    assert_eq!(redrive(0).await.skipped, on_empty_topic.skipped);
    fail(&bench, &queue()).await;
    assert_eq!(redrive(0).await.skipped, on_empty_topic.skipped);
    assert_eq!(redrive(1).await.marked, 1);
    engine.shutdown().await.unwrap();
}
