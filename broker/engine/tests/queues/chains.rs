//! Queues that read dead letters.

use logmill_engine::Principal;
use logmill_model::{DeadLetter, DeploymentName, DeploymentPatch, Offset, Record};
use logmill_wire::{DeployRequest, QueuePoll};

use super::{Bench, LEASE_MS, queue, retry, settings};

/// Receives one record and fails both of its attempts.
async fn fail(bench: &Bench, name: &DeploymentName) -> Record {
    let poll = async |max, answers| {
        let poll = QueuePoll { max, answers, ..QueuePoll::new(name.clone()) };
        bench.engine.queues().poll(&Principal::Operator, poll).await.unwrap()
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
    bench.engine.deployments().deploy(&Principal::Operator, request).await.unwrap();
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
        assert_eq!(dead_letters.redrive(&second, 0, &[offset], false).await.unwrap().marked, 1);
        assert_eq!(fail(&bench, &second).await, original);
    }
    bench.engine.shutdown().await.unwrap();
}
