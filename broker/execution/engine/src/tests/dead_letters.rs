//! Tests that dead letters do not change while a repair closes them.

use logmill_model::{Offset, PartitionId, RecordBatch, TopicPolicy};
use logmill_state::internal::RepairPhase;
use logmill_state::{Append, Commit, testing};
use logmill_wire::{DeadLetterEdit, Disposition, QueuePoll};

use super::Machine;
use super::processed::{add_queue, poll, receive, start_with};
use crate::{Error, StateError};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_change_only_once_an_interrupted_swap_is_complete() {
    let machine = Machine::new();
    let engine = start_with(&machine, TopicPolicy::default()).await;
    let name = add_queue(&engine, "q").await;
    let reject = |lease| (lease, Disposition::Reject { reason: String::new() });
    let answers = receive(&engine, &name).await.into_iter().map(reject).collect();
    poll(&engine, QueuePoll { max: 0, answers, ..QueuePoll::new(name.clone()) }).await;
    let (db, letters) = (&engine.topics().db, engine.dead_letters());
    let id = db.views.catalog().existing(&name).unwrap().id;
    let edit = DeadLetterEdit { name: name.clone(), partition: 0, offset: Offset(0) };
    for phase in [RepairPhase::Swapping, RepairPhase::Complete] {
        let batch = RecordBatch::from_records([&testing::repair(id, Offset(1), phase)]).unwrap();
        let appends = vec![Append::new(PartitionId::REPLAYS, batch)];
        db.committer.commit(Commit { appends, ..Commit::default() }).await.unwrap();
        for result in [
            letters.edit(&edit, "y".into()).await.map(drop),
            letters.purge(&name, 0, &[Offset(1)]).await.map(drop),
            letters.redrive(&name, 0, &[Offset(2)], &Default::default()).await.map(drop),
        ] {
            match phase {
                RepairPhase::Complete => result.unwrap(),
                _ => assert!(matches!(result, Err(Error::State(StateError::StateNotReady(_))))),
            }
        }
    }
    engine.shutdown().await.unwrap();
}
