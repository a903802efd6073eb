//! A queue worker whose handler is in Python or JavaScript.
//!
//! Each leased record becomes a *job*. The language takes jobs from a *cursor* (a sequence that it
//! iterates over), runs its handler, and *settles* each job with the outcome.

use std::sync::Arc;

use futures::stream::try_unfold;
use logmill_client::{Client, ConsumedRecord, Disposition, LeasedRecord, WorkerOptions};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::{mpsc, oneshot};

use crate::cursor::Cursor;
use crate::handle::Object;
use crate::value::map;
use crate::{Failure, Result, Value};

/// A method of a worker, other than taking its next job.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    /// Stops leasing records. The cursor of jobs ends once all jobs are settled durably.
    Stop,
}

/// The outcome with which the language settles a job.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase", deny_unknown_fields)]
pub(crate) enum Settlement {
    /// The record was processed.
    Done,
    /// The attempt has failed, and the record is to be tried again, after `after_ms` if that is
    /// given.
    Retry { reason: String, after_ms: Option<u64> },
    /// The record can never succeed, and becomes a dead letter.
    Reject { reason: String },
    /// The record was not processed, and returns to the queue.
    Release,
}

/// A running queue worker.
pub(crate) struct Worker {
    pub(crate) jobs: Cursor,
    /// Keeps the worker running: dropping this sender stops it.
    running: Mutex<Option<oneshot::Sender<()>>>,
}

/// A leased record that waits to be settled. Dropping the job unsettled releases the record.
pub(crate) struct Job(Mutex<Option<oneshot::Sender<Disposition>>>);

impl Worker {
    /// Starts a worker in a background task, and returns its handle.
    pub(crate) fn start(client: &Client, options: WorkerOptions) -> Value {
        let (running, stopped) = oneshot::channel();
        let (sender, receiver) = mpsc::channel(1);
        let handle = move |leased| hand_over(leased, sender.clone());
        let worker = client.worker(options);
        let task = tokio::spawn(async move {
            worker.run(handle, async { stopped.await.unwrap_or_default() }).await
        });

        let jobs = try_unfold((receiver, task), |(mut receiver, task)| async move {
            if let Some(job) = receiver.recv().await {
                return Ok(Some((job, (receiver, task))));
            }

            // The worker has ended, and its error, if any, ends the cursor.
            task.await.map_err(Failure::invalid)??;
            Ok::<_, Failure>(None)
        });
        let running = Mutex::new(Some(running));
        Object::Worker(Arc::new(Self { jobs: Cursor::stream(jobs), running })).into()
    }

    pub(crate) fn call(&self, Request::Stop: Request) -> Result {
        self.running.lock().take();
        Ok(Value::Nothing)
    }
}

/// Passes a leased record to the language as a job, and waits until that is settled.
async fn hand_over(leased: LeasedRecord, jobs: mpsc::Sender<Value>) -> Disposition {
    let LeasedRecord { topic, partition, offset, append_ts, attempt, record, .. } = leased;
    let (settle, settled) = oneshot::channel();
    let job = map! {
        record: Value::record(&topic, ConsumedRecord { partition, offset, append_ts, record }),
        attempt: attempt,
        handle: Object::Job(Arc::new(Job(Mutex::new(Some(settle))))),
    };
    // A job that cannot be sent is dropped, which releases its record.
    drop(jobs.send(job).await);
    settled.await.unwrap_or(Disposition::Release)
}

impl Job {
    /// Settles the job. Only the first call has an effect.
    pub(crate) fn settle(&self, settlement: Settlement) -> Result {
        let disposition = match settlement {
            Settlement::Done => Disposition::Ack,
            Settlement::Retry { reason, after_ms } => Disposition::Retry { after_ms, reason },
            Settlement::Reject { reason } => Disposition::Reject { reason },
            Settlement::Release => Disposition::Release,
        };
        if let Some(settle) = self.0.lock().take() {
            // This fails if the worker has failed, which its cursor of jobs reports.
            let _ = settle.send(disposition);
        }
        Ok(Value::Nothing)
    }
}
