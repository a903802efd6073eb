//! What pages ask, answered by the shards that are served here.

use std::sync::Arc;

use async_trait::async_trait;
use axum::http::StatusCode;
use bytes::Bytes;
use logmill_console::{
    Broker as Pages, Event, History, ReadRecord, ReadRecords, Refusal, Visitor as Person, describe,
};
use logmill_engine::{Engine, Produce};
use logmill_model::limits::RECORD_BYTES_MAX;
use logmill_model::{
    BatchBuilder, DeadLetterEdit, Offset, Record, RecordBatch, RecordSource, Right, StartPosition,
    Timestamp, TopicName, partition_of_key,
};
use logmill_wire::{ErrorCode, Fault, Request, Response, ops};

use crate::broker::Session;
use crate::handlers::control::answer;
use crate::http::Failure;
use crate::http::client::Client;
use crate::http::records::{Scan, append};
use crate::{events, fault};

/// The broker, for somebody who is signed in.
pub(super) struct ConsoleBroker {
    client: Client,
    person: Person,
    history: Arc<History>,
    /// One for each shard that is served here.
    sessions: Vec<Arc<Session>>,
}

impl ConsoleBroker {
    pub(super) fn new(client: Client, person: Person, history: Arc<History>) -> Self {
        let session = |broker| Arc::new(Session { broker, access: client.access.clone() });
        let sessions = client.process.brokers_here().into_iter().map(session).collect();
        Self { client, person, history, sessions }
    }

    fn check_change(&self) -> Result<(), Refusal> {
        if !self.person.is_read_only {
            return Ok(());
        }
        let text = "nothing changed: this console is read-only; start the broker with --console full, or use the command line";
        Err(Refusal { status: StatusCode::FORBIDDEN, text: text.to_owned() })
    }

    /// The engine that has a topic.
    async fn engine(&self, topic: &TopicName, right: Right) -> Result<Engine, Failure> {
        self.client.access.require(right, topic)?;
        Ok(self.client.shard_of(topic).await?.engine.clone())
    }

    async fn read_up_to(
        &self,
        (topic, partition): (&TopicName, u32),
        from: StartPosition,
        max: usize,
    ) -> Result<ReadRecords, Failure> {
        let engine = self.engine(topic, Right::Consume).await?;
        let next = engine.offset_of(topic, partition, from).await?;
        let (mut scan, mut records) = (Scan::new(next, max), Vec::new());
        let take = |offset, append_ts, record: Record| {
            let bytes = BatchBuilder::encoded_bytes(&record);
            records.push(ReadRecord { offset, append_ts, record });
            Ok(bytes)
        };
        let mut memory = self.client.answers().permit();
        scan.read(&engine, (topic, partition), &mut memory, take).await?;
        engine.confirm().await?;
        Ok(ReadRecords { records, next: scan.next, start: scan.start, end: scan.end })
    }

    async fn append(
        &self,
        topic: &TopicName,
        partition: Option<u32>,
        record: Record,
    ) -> Result<RecordSource, Failure> {
        let engine = self.engine(topic, Right::Produce).await?;
        let partitions = engine.partition_count(topic).await?;
        let of_key = record.key.as_deref().map_or(0, |key| partition_of_key(key, partitions));
        let partition = partition.unwrap_or(of_key);
        let batch = RecordBatch::of([&record])?;
        batch.plain().map_or(Ok(()), |records| records.check_produced(RECORD_BYTES_MAX))?;
        let acks = append(&engine, topic, vec![Produce::new(partition, batch)]).await?;
        let offset = acks.first().map(|ack| ack.base_offset).unwrap_or_default();
        Ok(RecordSource { topic: topic.to_string(), partition, offset })
    }
}

#[async_trait]
impl Pages for ConsoleBroker {
    async fn broadcast(&self, request: Request) -> Result<Vec<Response>, Refusal> {
        Ok(vec![self.dispatch(request).await?])
    }

    async fn dispatch(&self, request: Request) -> Result<Response, Refusal> {
        if describe(&request).is_some() {
            self.check_change()?;
        }
        let mut answers = Vec::new();
        for session in &self.sessions {
            match answer(session, request.clone()).await {
                // Another shard has what it is about.
                Err(fault) if fault.code == ErrorCode::OtherShard && self.sessions.len() > 1 => {}
                answered => answers.push(answered.map_err(refusal)?),
            }
            if !is_list(&request) && !answers.is_empty() {
                break;
            }
        }
        let all = answers.into_iter().reduce(merged);
        all.ok_or_else(|| {
            let text = "the broker that has this is another one; the page Cluster shows them all";
            refusal(Fault::new(ErrorCode::NotOwner, text))
        })
    }

    async fn read(
        &self,
        topic: &TopicName,
        partition: u32,
        from: StartPosition,
        max: usize,
    ) -> Result<ReadRecords, Refusal> {
        self.read_up_to((topic, partition), from, max).await.map_err(Failure::into_refusal)
    }

    async fn produce(
        &self,
        topic: &TopicName,
        partition: Option<u32>,
        record: Record,
    ) -> Result<RecordSource, Refusal> {
        self.check_change()?;
        self.append(topic, partition, record).await.map_err(Failure::into_refusal)
    }

    async fn edit(&self, edit: DeadLetterEdit, value: Bytes) -> Result<Offset, Refusal> {
        self.check_change()?;
        let mut result = Err(refusal(fault::shutting_down()));
        for Session { broker, access } in self.sessions.iter().map(|it| &**it) {
            let engine = &broker.engine;
            access.require_deploy(&engine.topics_with_dlq(&edit.name)).map_err(refusal)?;
            let edited = engine.edit_letter(&edit, value.clone()).await;
            result = edited.map_err(|error| refusal(fault::of_engine(&engine.located(error))));
            if result.is_ok() {
                events::add(Some(access.name()), format!("a dead letter of {} edited", edit.name));
                break;
            }
        }
        result
    }

    fn events(&self) -> Vec<Event> {
        let mut events = events::newest_first();
        // The names of tokens are for those who may list them.
        if self.client.access.require_everywhere(Right::Admin).is_err() {
            let own = self.client.access.name();
            events.retain(|it| it.who.as_deref().is_none_or(|who| who == own));
        }
        events
    }

    fn history(&self) -> Arc<History> {
        Arc::clone(&self.history)
    }

    fn now(&self) -> Timestamp {
        self.sessions.first().map(|it| it.engine().now()).unwrap_or_default()
    }

    fn visitor(&self) -> &Person {
        &self.person
    }
}

fn refusal(fault: Fault) -> Refusal {
    Failure::from(fault).into_refusal()
}

/// Whether each shard has a part of the answer.
fn is_list(request: &Request) -> bool {
    matches!(
        request,
        Request::Status(ops::Status)
            | Request::TopicLs(ops::TopicLs)
            | Request::ModuleLs(ops::ModuleLs)
            | Request::ReplayLs(ops::ReplayLs)
    )
}

/// The answers of two shards to the same request.
fn merged(first: Response, second: Response) -> Response {
    use Response as A;
    match (first, second) {
        (A::Topics(mut all), A::Topics(more)) => {
            all.extend(more);
            A::Topics(all)
        }
        (A::Deployments(mut all), A::Deployments(more)) => {
            all.extend(more);
            A::Deployments(all)
        }
        (A::Replays(mut all), A::Replays(more)) => {
            all.extend(more);
            A::Replays(all)
        }
        (A::Status(mut all), A::Status(more)) => {
            all.topics.extend(more.topics);
            all.deployments.extend(more.deployments);
            all.corrupt.extend(more.corrupt);
            all.open_dead_letters += more.open_dead_letters;
            all.journal_bytes += more.journal_bytes;
            A::Status(all)
        }
        (first, _) => first,
    }
}
