//! Sequences that a language iterates over: subscriptions, dead letters, state and jobs.

use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use logmill_client::{Subscriber, TopicName};
use serde::Deserialize;
use tokio::sync::{Mutex, MutexGuard, SetOnce};

use crate::handle::Object;
use crate::value::map;
use crate::{Failure, Result, Value};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    Commit,
    Omitted,
    Close,
}

pub(crate) struct Cursor {
    /// None once it is closed.
    source: Mutex<Option<Source>>,
    /// Ends a call of `next` that is waiting.
    is_closed: SetOnce<()>,
}

enum Source {
    Records(TopicName, Box<Subscriber>),
    /// A stream keeps its work in progress if `next` is canceled.
    Stream(BoxStream<'static, Result>),
}

impl From<Cursor> for Value {
    fn from(cursor: Cursor) -> Self {
        Object::Cursor(Arc::new(cursor)).into()
    }
}

impl Cursor {
    pub(crate) fn records(topic: TopicName, subscriber: Subscriber) -> Self {
        Self::new(Source::Records(topic, Box::new(subscriber)))
    }

    pub(crate) fn stream(stream: impl Stream<Item = Result> + Send + 'static) -> Self {
        Self::new(Source::Stream(stream.fuse().boxed()))
    }

    fn new(source: Source) -> Self {
        Self { source: Mutex::new(Some(source)), is_closed: SetOnce::new() }
    }

    pub(crate) async fn next(&self) -> Result {
        if self.is_closed.initialized() {
            return Ok(Value::Nothing);
        }
        let mut source = self.lock()?;
        let next = async {
            match source.as_mut()? {
                Source::Records(topic, subscriber) => {
                    let next = subscriber.next().await?.map_err(Failure::from);
                    Some(next.map(|record| Value::record(topic.as_str(), record)))
                }
                Source::Stream(stream) => stream.next().await,
            }
        };
        tokio::select! {
            biased;
            next = next => Ok(next.transpose()?.into()),
            _ = self.is_closed.wait() => Ok(Value::Nothing),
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
                // This fails if it was closed before.
                let _ = self.is_closed.set(());
                let mut source = self.source.lock().await;
                // The language may be closing it because the last record has raised an exception.
                if let Some(Source::Records(_, subscriber)) = source.take() {
                    subscriber.abandon().await;
                }
                Ok(Value::Nothing)
            }
        }
    }

    /// A second call could mark the record of the first as processed, or wait for it without end.
    fn lock(&self) -> Result<MutexGuard<'_, Option<Source>>> {
        let busy = "another call is in progress; read and commit in one thread or task";
        self.source.try_lock().map_err(|_| Failure::invalid(busy))
    }
}

fn subscriber(source: &mut Option<Source>) -> Result<&mut Subscriber> {
    match source {
        Some(Source::Records(_, subscriber)) => Ok(subscriber),
        _ => Err(Failure::invalid("the subscription is closed")),
    }
}
