//! A queue worker whose handler is in another language: it takes jobs, and settles each.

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

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    /// Leases no more records. The jobs end once all are settled durably.
    Stop,
}

/// The requests to a job.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase", deny_unknown_fields)]
pub(crate) enum Settlement {
    Done,
    Retry { reason: String, after_ms: Option<u64> },
    Reject { reason: String },
    Release,
}

pub(crate) struct Worker {
    pub(crate) jobs: Cursor,
    /// Dropping it stops the worker.
    running: Mutex<Option<oneshot::Sender<()>>>,
}

/// Dropping it releases its record.
pub(crate) struct Job(Mutex<Option<oneshot::Sender<Disposition>>>);

impl Worker {
    pub(crate) fn start(client: &Client, options: WorkerOptions) -> Value {
        let (running, stopped) = oneshot::channel();
        let (sender, receiver) = mpsc::channel(1);
        let handle = move |leased| hand_over(leased, sender.clone());
        let worker = client.worker(options);
        let task = tokio::spawn(async move {
            worker.run(handle, async { stopped.await.unwrap_or_default() }).await
        });
        let jobs = try_unfold((receiver, task), |(mut receiver, task)| async move {
            match receiver.recv().await {
                Some(job) => Ok(Some((job, (receiver, task)))),
                None => Ok(task.await.map_err(Failure::invalid)?.map(|()| None)?),
            }
        });
        let running = Mutex::new(Some(running));
        Object::Worker(Arc::new(Self { jobs: Cursor::stream(jobs), running })).into()
    }

    pub(crate) fn call(&self, Request::Stop: Request) -> Result {
        self.running.lock().take();
        Ok(Value::Nothing)
    }
}

async fn hand_over(leased: LeasedRecord, jobs: mpsc::Sender<Value>) -> Disposition {
    let LeasedRecord { topic, partition, offset, append_ts, attempt, record, .. } = leased;
    let (settle, settled) = oneshot::channel();
    let job = map! {
        record: Value::record(&topic, ConsumedRecord { partition, offset, append_ts, record }),
        attempt: attempt,
        handle: Object::Job(Arc::new(Job(Mutex::new(Some(settle))))),
    };
    // A job that cannot be sent is dropped.
    drop(jobs.send(job).await);
    settled.await.unwrap_or(Disposition::Release)
}

impl Job {
    pub(crate) fn settle(&self, settlement: Settlement) -> Result {
        let disposition = match settlement {
            Settlement::Done => Disposition::Ack,
            Settlement::Retry { reason, after_ms } => Disposition::Retry { after_ms, reason },
            Settlement::Reject { reason } => Disposition::Reject { reason },
            Settlement::Release => Disposition::Release,
        };
        if let Some(settle) = self.0.lock().take() {
            // This fails after the worker has failed, which its jobs report.
            let _ = settle.send(disposition);
        }
        Ok(Value::Nothing)
    }
}
