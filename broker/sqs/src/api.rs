//! The operations, by name.

use std::sync::Arc;

use logmill_engine::{Engine, Error as EngineError};
use logmill_model::{DeploymentName, Right, TopicName};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;

use crate::attempts::Attempts;
use crate::requests::moves::Moves;
use crate::requests::{moves, queues, receive, send, settle, tags};
use crate::settings::{ACCOUNT, Queue, name_of};
use crate::{Error, Kind};

/// The most values in a request; a full batch has about 500. A decoded value can take a hundred times
/// its encoded size.
const VALUES_MAX: usize = 4096;

/// Whether a client has a right on a topic.
type Allows = dyn Fn(Right, &TopicName) -> bool + Send + Sync;

/// Who asks, and what it may reach.
#[derive(Clone)]
pub struct Caller {
    /// The engines of the shards that are here.
    pub engines: Vec<Engine>,
    /// Whether it has a right on a topic.
    pub allows: Arc<Allows>,
    /// Where it reaches this API, such as `http://127.0.0.1:7461/sqs`.
    pub url: String,
    /// The region that it believes to talk to.
    pub region: String,
}

/// Answers requests. It has the move tasks and recent receive attempts; everything else is in the engine.
#[derive(Default)]
pub struct Api {
    moves: Arc<Moves>,
    attempts: parking_lot::Mutex<Attempts>,
    /// Locked while a queue is changed, since that replaces all its attributes.
    changes: Mutex<()>,
}

impl Api {
    /// Answers a request: `operation` is such as `SendMessage`, and both bodies are JSON.
    ///
    /// # Errors
    /// What the client gets instead.
    pub async fn answer(
        &self,
        caller: &Caller,
        operation: &str,
        body: &[u8],
    ) -> Result<Vec<u8>, Error> {
        let _change = match operation {
            "CreateQueue" | "SetQueueAttributes" | "TagQueue" | "UntagQueue" => {
                Some(self.changes.lock().await)
            }
            _ => None,
        };
        match operation {
            "SendMessage" => json(&send::one(caller, parse(body)?).await?),
            "SendMessageBatch" => json(&send::batch(caller, parse(body)?).await?),
            "ReceiveMessage" => receive::receive(&self.attempts, caller, parse(body)?).await,
            "DeleteMessage" => done(settle::delete(caller, parse(body)?).await),
            "DeleteMessageBatch" => json(&settle::delete_batch(caller, parse(body)?).await?),
            "ChangeMessageVisibility" => done(settle::change(caller, parse(body)?).await),
            "ChangeMessageVisibilityBatch" => {
                json(&settle::change_batch(caller, parse(body)?).await?)
            }
            "CreateQueue" => json(&queues::create(caller, parse(body)?).await?),
            "DeleteQueue" => done(queues::delete(caller, parse(body)?).await),
            "PurgeQueue" => done(queues::purge(caller, parse(body)?).await),
            "GetQueueUrl" => json(&queues::url(caller, parse(body)?)?),
            "ListQueues" => json(&queues::list(caller, parse(body)?)?),
            "ListDeadLetterSourceQueues" => json(&queues::list_sources(caller, parse(body)?)?),
            "GetQueueAttributes" => json(&queues::attributes(caller, parse(body)?)?),
            "SetQueueAttributes" => done(queues::set_attributes(caller, parse(body)?).await),
            "ListQueueTags" => json(&tags::list(caller, parse(body)?)?),
            "TagQueue" => done(tags::add(caller, parse(body)?).await),
            "UntagQueue" => done(tags::remove(caller, parse(body)?).await),
            "StartMessageMoveTask" => json(&moves::start(&self.moves, caller, parse(body)?)?),
            "ListMessageMoveTasks" => json(&moves::list(&self.moves, caller, parse(body)?)?),
            "CancelMessageMoveTask" => json(&moves::cancel(&self.moves, caller, parse(body)?)?),
            "AddPermission" | "RemovePermission" => {
                let text = "the rights of tokens replace permissions; see `logmill token create`";
                Err(Error::new(Kind::Unsupported, text))
            }
            _ => {
                let text = format!("unknown operation {operation}; SQS has no such one");
                Err(Error::new(Kind::NoOperation, text))
            }
        }
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    if body.len() > VALUES_MAX && separators(body) > VALUES_MAX {
        let text = format!("bad request: it has more than {VALUES_MAX} JSON values");
        return Err(Error::new(Kind::BadJson, text));
    }
    let bad = |error| Error::new(Kind::BadJson, format!("bad request: {error}"));
    serde_json::from_slice(if body.is_empty() { b"{}" } else { body }).map_err(bad)
}

/// Counts the commas outside strings.
fn separators(json: &[u8]) -> usize {
    let mut bytes = json.iter();
    let mut is_string = false;
    let mut count = 0;
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'"' => is_string = !is_string,
            b',' if !is_string => count += 1,
            _ => {}
        }
    }
    count
}

pub(crate) fn json(answer: &impl Serialize) -> Result<Vec<u8>, Error> {
    serde_json::to_vec(answer).map_err(|error| Error::new(Kind::Internal, error.to_string()))
}

/// An answer without content.
fn done(done: Result<(), Error>) -> Result<Vec<u8>, Error> {
    done.map(|()| b"{}".to_vec())
}

impl Caller {
    /// The queue with this address, if the caller has the right on all its topics.
    pub(crate) fn queue(&self, address: &str, right: Right) -> Result<(&Engine, Queue), Error> {
        if address.is_empty() {
            return Err(Error::new(Kind::NoParameter, "the request needs a QueueUrl"));
        }
        let (engine, queue) = self.find(name_of(address)?)?;
        self.require(right, &queue.settings.on)?;
        Ok((engine, queue))
    }

    pub(crate) fn find(&self, name: DeploymentName) -> Result<(&Engine, Queue), Error> {
        for engine in &self.engines {
            match engine.queue_settings(&name) {
                Ok(settings) => return Ok((engine, Queue::new(name, settings))),
                Err(EngineError::UnknownDeployment(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let unknown = EngineError::UnknownDeployment(name.clone());
        let located = self.engines.first().map(|engine| engine.located(unknown));
        match located {
            Some(error @ EngineError::OtherShard { .. }) => Err(error.into()),
            Some(_) => {
                let text = format!("queue {name} does not exist; CreateQueue creates it");
                Err(Error::new(Kind::NoQueue, text))
            }
            None => Err(Error::new(Kind::Unavailable, "no log is here at the moment; try again")),
        }
    }

    pub(crate) fn require<'a>(
        &self,
        right: Right,
        topics: impl IntoIterator<Item = &'a TopicName>,
    ) -> Result<(), Error> {
        match topics.into_iter().find(|topic| !(self.allows)(right, topic)) {
            Some(topic) => {
                let text = format!(
                    "this access key has no right to {right} on topic {topic}; `logmill token ls` lists what tokens allow"
                );
                Err(Error::new(Kind::Denied, text))
            }
            None => Ok(()),
        }
    }

    /// The engine for a new queue on this topic.
    pub(crate) fn engine_for(&self, topic: &TopicName) -> Result<&Engine, Error> {
        let has_topic = self.engines.iter().find(|engine| engine.topic_id(topic).is_ok());
        let none = || Error::new(Kind::Unavailable, "no log is here at the moment; try again");
        has_topic.or_else(|| self.engines.first()).ok_or_else(none)
    }

    /// All queues that are here.
    pub(crate) fn queues(&self) -> Vec<(&Engine, Queue)> {
        let of = |engine: &Engine| engine.queues();
        let all = self.engines.iter().flat_map(|engine| {
            of(engine).into_iter().map(move |(name, settings)| (engine, Queue::new(name, settings)))
        });
        let mut all: Vec<_> = all.collect();
        all.sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));
        all
    }

    pub(crate) fn url_of(&self, queue: &DeploymentName) -> String {
        format!("{}/{ACCOUNT}/{queue}", self.url)
    }
}
