//! Sequences that a language iterates over: subscriptions, dead letters, state and jobs.

use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use logmill_client::{Subscriber, TopicName};
use serde::Deserialize;
use tokio::sync::{Mutex, MutexGuard, SetOnce};

use crate::handle::Object;
use crate::operation::process;
use crate::value::map;
use crate::{Failure, Result, Value};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    Commit,
    Omitted,
    Close,
}

/// Dropping it closes it.
pub(crate) struct Cursor(pub(crate) Arc<Reading>);

pub(crate) struct Reading {
    /// None once it is closed.
    source: Mutex<Option<Source>>,
    /// Ends a call of `next` that is waiting.
    is_closed: SetOnce<()>,
}

enum Source {
    Records {
        topic: TopicName,
        subscriber: Box<Subscriber>,
        /// A member reads one record at a time, because that marks the previous one as processed.
        is_member: bool,
    },
    /// A stream keeps its work in progress if `next` is canceled.
    Stream(BoxStream<'static, Result>),
}

impl From<Cursor> for Value {
    fn from(cursor: Cursor) -> Self {
        Object::Cursor(Arc::new(cursor)).into()
    }
}

impl Cursor {
    pub(crate) fn records(topic: TopicName, subscriber: Subscriber, is_member: bool) -> Self {
        Self::new(Source::Records { topic, subscriber: Box::new(subscriber), is_member })
    }

    /// Each result is a list of one item.
    pub(crate) fn items(items: impl Stream<Item = Result> + Send + 'static) -> Self {
        Self::stream(items.map_ok(|item| Value::List(vec![item])))
    }

    pub(crate) fn stream(stream: impl Stream<Item = Result> + Send + 'static) -> Self {
        Self::new(Source::Stream(stream.fuse().boxed()))
    }

    fn new(source: Source) -> Self {
        Self(Arc::new(Reading { source: Mutex::new(Some(source)), is_closed: SetOnce::new() }))
    }

    pub(crate) async fn next(&self) -> Result {
        if self.0.is_closed.initialized() {
            return Ok(Value::Nothing);
        }
        let mut source = self.lock()?;
        let next = async {
            match source.as_mut()? {
                Source::Records { topic, subscriber, is_member } => {
                    let convert = |record| Value::record(topic.as_str(), record);
                    let records = match is_member {
                        true => subscriber.next().await?.map(|record| vec![convert(record)]),
                        false => subscriber
                            .next_batch()
                            .await?
                            .map(|batch| batch.records().map(convert).collect()),
                    };
                    Some(records.map(Value::List).map_err(Failure::from))
                }
                Source::Stream(stream) => stream.next().await,
            }
        };
        tokio::select! {
            biased;
            next = next => Ok(next.transpose()?.into()),
            _ = self.0.is_closed.wait() => Ok(Value::Nothing),
        }
    }

    pub(crate) async fn call(&self, request: Request) -> Result {
        match request {
            Request::Commit => Ok(subscriber(&mut *self.lock()?)?.commit().await?.into()),
            Request::Omitted => {
                let mut source = self.lock()?;
                let subscriber = subscriber(&mut source)?;
                let unevaluated = subscriber.unevaluated();
                Ok(map! {
                    removed: subscriber.skipped(),
                    unevaluated: unevaluated.map_or(0, |records| records.count),
                    first_error: unevaluated.map(|records| records.first_error.as_str()),
                })
            }
            Request::Close => {
                self.0.close().await;
                Ok(().into())
            }
        }
    }

    /// A second call could mark the record of the first as processed, or wait for it without end.
    fn lock(&self) -> Result<MutexGuard<'_, Option<Source>>> {
        let busy = "another call is in progress; read and commit in one thread or task";
        self.0.source.try_lock().map_err(|_| Failure::invalid(busy))
    }
}

impl Drop for Cursor {
    fn drop(&mut self) {
        // Without a runtime, there would be no cursor.
        if let Ok(process) = process() {
            let reading = Arc::clone(&self.0);
            process.runtime.spawn(async move { reading.close().await });
        }
    }
}

impl Reading {
    /// A member of a group commits and leaves. A concurrent call waits for that too.
    pub(crate) async fn close(&self) {
        // This fails if it was closed before.
        let _ = self.is_closed.set(());
        let mut source = self.source.lock().await;
        // The language may be closing it because the last record has raised an exception.
        if let Some(Source::Records { subscriber, .. }) = source.take() {
            subscriber.abandon().await;
        }
    }
}

fn subscriber(source: &mut Option<Source>) -> Result<&mut Subscriber> {
    match source {
        Some(Source::Records { subscriber, .. }) => Ok(subscriber),
        _ => Err(Failure::invalid("the subscription is closed")),
    }
}
