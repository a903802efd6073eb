//! Cursors: the sequences that Python or JavaScript code iterates over, such as subscriptions, dead
//! letters, state values and jobs.
//!
//! A *member* is a subscription that belongs to a consumer group.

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

/// A method of a cursor, other than reading its next items.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    /// Commits the offsets of a member.
    Commit,
    /// Reports how many records a subscription has omitted: those that retention removed before a
    /// member read them, and those for which its filter expression cannot be decided.
    Omitted,
    Close,
}

/// A sequence of items for the calling language. Dropping the cursor closes it.
pub(crate) struct Cursor(pub(crate) Arc<Reading>);

/// The state of a cursor. It is shared, so that a client can close its members.
pub(crate) struct Reading {
    /// The source of the items, or `None` once the cursor is closed.
    source: Mutex<Option<Source>>,
    /// Set when the cursor is closed, which ends a waiting call of [`Cursor::next`].
    is_closed: SetOnce<()>,
}

/// The origin of a cursor's items.
enum Source {
    /// The records of a subscription.
    Records {
        topic: TopicName,
        subscriber: Box<Subscriber>,
        /// Whether the subscription belongs to a group. A member reads one record at a time,
        /// because each read counts the previous record as processed.
        is_member: bool,
    },
    /// Any other sequence. The stream keeps its work in progress if [`Cursor::next`] is canceled.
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

    /// Creates a cursor that returns each item of a stream as a list of one item.
    pub(crate) fn items(items: impl Stream<Item = Result> + Send + 'static) -> Self {
        Self::stream(items.map_ok(|item| Value::List(vec![item])))
    }

    /// Creates a cursor that returns the values of a stream as they are.
    pub(crate) fn stream(stream: impl Stream<Item = Result> + Send + 'static) -> Self {
        Self::new(Source::Stream(stream.fuse().boxed()))
    }

    fn new(source: Source) -> Self {
        Self(Arc::new(Reading { source: Mutex::new(Some(source)), is_closed: SetOnce::new() }))
    }

    /// Waits for the cursor's next value, which is [`Value::Nothing`] at the end or once the cursor
    /// is closed.
    pub(crate) async fn next(&self) -> Result {
        if self.0.is_closed.initialized() {
            return Ok(Value::Nothing);
        }

        let mut source = self.lock()?;
        let next = async {
            match source.as_mut()? {
                Source::Records { topic, subscriber, is_member } => {
                    let convert = |record| Value::record(topic.as_str(), record);
                    let records = if *is_member {
                        let record = subscriber.next().await?;
                        record.map(|record| vec![convert(record)])
                    } else {
                        let batch = subscriber.next_batch().await?;
                        batch.map(|batch| batch.records().map(convert).collect())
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

    /// Locks the source, or fails if another call is in progress. A second call could count the
    /// record of the first as processed, or wait for that call without end.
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
    /// Closes the cursor. A member commits its offsets, unless it commits manually, and leaves its
    /// group; the last record that it returned does not count as processed. A concurrent call of
    /// `close` waits for that too.
    pub(crate) async fn close(&self) {
        // This fails if the cursor was closed before.
        let _ = self.is_closed.set(());
        let mut source = self.source.lock().await;
        // The last record may have raised an exception, so it does not count as processed.
        if let Some(Source::Records { subscriber, .. }) = source.take() {
            subscriber.abandon().await;
        }
    }
}

/// Returns the subscriber of a cursor, or an error if the cursor is closed or is not a
/// subscription.
fn subscriber(source: &mut Option<Source>) -> Result<&mut Subscriber> {
    match source {
        Some(Source::Records { subscriber, .. }) => Ok(subscriber),
        _ => Err(Failure::invalid("the subscription is closed")),
    }
}
