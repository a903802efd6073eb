//! Makes the calls of the scenarios with the Rust client.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use logmill_client::{
    Bytes, Client, DeadLetterEntry, DeployRequest, DeploymentName, DeploymentPatch, Disposition,
    Error, Header, Idempotency, LeasedRecord, Producer, Record, RepairChoices, ReplayDescription,
    ReplayId, ReplayRequest, ReplayState, SourceOffset, StartPosition, SubscribeOptions,
    Subscriber, TopicName, TopicPolicy, WorkerOptions,
};
use logmill_tests::{text, until};
use logmill_wire::{ErasureRequest, Mode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::watch;

pub(super) struct Calls {
    client: Client,
    producers: BTreeMap<TopicName, Producer>,
    subscriber: Option<Subscriber>,
    last_sent: Option<SourceOffset>,
}

fn get<T: DeserializeOwned>(request: &Value, name: &str) -> T {
    serde_json::from_value(request[name].clone()).unwrap()
}

fn bytes(request: &Value, name: &str) -> Option<Bytes> {
    get::<Option<String>>(request, name).map(Bytes::from)
}

impl Calls {
    pub(super) fn new(client: Client) -> Self {
        Self { client, producers: BTreeMap::new(), subscriber: None, last_sent: None }
    }

    pub(super) async fn call(&mut self, request: &Value) -> Value {
        Box::pin(self.try_call(request)).await.unwrap_or_else(|error| {
            json!({"code": error.code().map(|code| code.name()), "retryable": error.is_retryable()})
        })
    }

    async fn try_call(&mut self, request: &Value) -> Result<Value, Error> {
        let admin = self.client.admin();
        let name = || get::<DeploymentName>(request, "name");
        Ok(match request["call"].as_str().unwrap() {
            "createTopic" => {
                let dedupe_window_ms = get(request, "dedupeWindowMs");
                let policy = TopicPolicy { dedupe_window_ms, ..TopicPolicy::default() };
                let partitions = get::<Option<u32>>(request, "partitions").unwrap_or(1);
                let topic =
                    admin.create_topic_with(get(request, "name"), partitions, policy).await?;
                json!(topic.partitions.len())
            }
            "createQueue" => {
                let (on, from) = (get(request, "on"), Some(StartPosition::Earliest));
                let patch = DeploymentPatch { on, from, ..DeploymentPatch::default() };
                json!(admin.deploy(DeployRequest::queue(name(), None, patch)).await?.version)
            }
            "send" => self.send(request).await?,
            "enqueue" => {
                let producer = self.producer(request).await?;
                for value in get::<Vec<String>>(request, "values") {
                    drop(
                        producer
                            .send(Record { value: Some(value.into()), ..Record::default() })
                            .await?,
                    );
                }
                Value::Null
            }
            "flush" => json!(self.producer(request).await?.flush().await?),
            "subscribe" => {
                self.subscriber = Some(self.client.subscribe(subscribe_options(request)).await?);
                Value::Null
            }
            "read" => self.read(get(request, "count")).await?,
            "commit" => json!(self.subscriber.as_ref().unwrap().commit().await?),
            "close" => json!(self.subscriber.take().unwrap().abandon().await),
            "work" => self.work(get(request, "queue"), get(request, "count")).await?,
            "deploy" => self.deploy(request).await?,
            "state" => {
                let (record, wait) = (self.last_sent.clone().unwrap(), Duration::from_secs(30));
                admin.wait_until_processed(name(), record, wait).await?;
                let values = admin.state(name(), bytes(request, "key").unwrap()).await?;
                values
                    .iter()
                    .map(|found| serde_json::from_slice::<Value>(&found.value).unwrap())
                    .collect()
            }
            "scanState" => {
                let values = admin.state_prefix(name(), bytes(request, "prefix").unwrap()).await?;
                values.iter().map(|found| String::from_utf8_lossy(&found.key)).collect()
            }
            "deadLetters" => {
                let describe = |DeadLetterEntry { consumed, cause, status }| {
                    format!("{}: {}, {status}", text(&consumed.record), cause.reason)
                };
                self.dead_letters(name()).await?.into_iter().map(describe).collect()
            }
            "redrive" => {
                let letters = self.dead_letters(name()).await?;
                let offsets = letters.iter().map(|letter| letter.consumed.offset).collect();
                json!(admin.redrive(name(), 0, offsets, false).await?.marked)
            }
            "previewErasure" => {
                let report = admin.erase(erasure(request, Mode::DryRun)).await?;
                let records: u64 = report.topics.iter().filter_map(|topic| topic.records).sum();
                json!({"records": records, "unprocessed": report.unprocessed})
            }
            "erase" => {
                let mode = if get(request, "confirm") { Mode::Force } else { Mode::default() };
                let id = admin.erase(erasure(request, mode)).await?.erasure.unwrap().id;
                json!(admin.erasure(id).await?.phase)
            }
            "replay" => self.replay(request).await?,
            other => panic!("there is no call {other}"),
        })
    }

    async fn producer(&mut self, request: &Value) -> Result<Producer, Error> {
        let topic: TopicName = get(request, "topic");
        if !self.producers.contains_key(&topic) {
            self.producers.insert(topic.clone(), self.client.producer(topic.clone()).await?);
        }
        Ok(self.producers[&topic].clone())
    }

    async fn send(&mut self, request: &Value) -> Result<Value, Error> {
        let producer = self.producer(request).await?;
        let headers =
            get::<Option<BTreeMap<String, String>>>(request, "headers").unwrap_or_default();
        let headers = headers.into_iter().map(|(name, value)| Header::new(name, value));
        let once =
            bytes(request, "idempotencyKey").map(|key| Header::new(Idempotency::HEADER, key));
        let (key, value) = (bytes(request, "key"), bytes(request, "value"));
        let record =
            Record { key, value, headers: headers.chain(once).collect(), ..Record::default() };
        let delivery = match get(request, "partition") {
            Some(partition) => producer.send_to(partition, record).await?,
            None => producer.send(record).await?,
        };
        let ack = delivery.wait().await?;
        let (topic, partition, offset) = (producer.topic().clone(), ack.partition, ack.offset);
        self.last_sent = Some(SourceOffset { topic, partition, offset });
        Ok(json!({"partition": partition, "offset": offset, "duplicate": ack.duplicate}))
    }

    async fn read(&mut self, count: usize) -> Result<Value, Error> {
        let mut lines = Vec::new();
        while lines.len() < count
            && let Some(consumed) = self.subscriber.as_mut().unwrap().next().await
        {
            let Record { key, value, headers, .. } = consumed?.record;
            let headers =
                headers.iter().map(|header| [header.name.as_bytes(), b"=", &header.value].concat());
            let words = key.into_iter().chain(value.or_else(|| Some("null".into()))).map(Vec::from);
            lines
                .push(String::from_utf8(Vec::from_iter(words.chain(headers)).join(&b' ')).unwrap());
        }
        Ok(json!(lines))
    }

    async fn work(&self, queue: DeploymentName, count: usize) -> Result<Value, Error> {
        let attempts = Arc::new(watch::Sender::new(Vec::new()));
        let handle = |job: LeasedRecord| {
            let attempt = format!("{} {}", text(&job.record), job.attempt);
            attempts.send_modify(|all| all.push(attempt.clone()));
            async move {
                match attempt.as_str() {
                    "reject 1" => Disposition::Reject { reason: "unwanted".into() },
                    "retry 1" => Disposition::Retry { after_ms: Some(1), reason: "later".into() },
                    "throw 1" => Err::<(), _>("broken").into(),
                    _ => Disposition::Ack,
                }
            }
        };
        let stop = async { drop(attempts.subscribe().wait_for(|all| all.len() >= count).await) };
        let options = WorkerOptions::new(queue).concurrency(4).lease(Duration::from_secs(2));
        self.client.worker(options).run(handle, stop).await?;
        let mut attempts = attempts.borrow().clone();
        attempts.sort();
        Ok(json!(attempts))
    }

    async fn deploy(&self, request: &Value) -> Result<Value, Error> {
        let admin = self.client.admin();
        let module =
            admin.upload(std::fs::read(get::<String>(request, "file")).unwrap().into()).await?;
        let out = get::<Option<Vec<String>>>(request, "out");
        let patch = DeploymentPatch {
            on: get(request, "on"),
            out: out.map(|all| all.iter().map(|topic| topic.parse().unwrap()).collect()),
            config: Some(Vec::from_iter(get::<BTreeMap<String, String>>(request, "config"))),
            ..DeploymentPatch::default()
        };
        let deploy =
            DeployRequest { patch, ..DeployRequest::new(get(request, "name"), module.digest) };
        Ok(json!(admin.deploy(deploy).await?.version))
    }

    async fn dead_letters(&self, name: DeploymentName) -> Result<Vec<DeadLetterEntry>, Error> {
        let deployment = self.client.admin().deployment(name).await?;
        let (mut reader, mut letters) = (self.client.dead_letters(&deployment).await?, Vec::new());
        while let Some(letter) = reader.next().await? {
            letters.push(letter);
        }
        Ok(letters)
    }

    async fn replay(&self, request: &Value) -> Result<Value, Error> {
        let all = ReplayRequest::new(get(request, "name"), StartPosition::Earliest);
        let admin = self.client.admin();
        let id = admin.replay(ReplayRequest { mode: get(request, "mode"), ..all }).await?.replay;
        if self.stopped(id).await.state == ReplayState::Ready {
            admin.confirm_repair(id, RepairChoices::default()).await?;
        }
        let ReplayDescription { state, counts, .. } = self.stopped(id).await;
        Ok(json!({"state": state, "records": counts.records, "differences": counts.differences}))
    }

    async fn stopped(&self, id: ReplayId) -> ReplayDescription {
        until("the replay stops", async || {
            let replay = self.client.admin().describe_replay(id, false).await.unwrap();
            (replay.state.has_ended() || replay.state == ReplayState::Ready).then_some(replay)
        })
        .await
    }
}

fn erasure(request: &Value, mode: Mode) -> ErasureRequest {
    ErasureRequest {
        keys: Vec::from_iter(bytes(request, "key")),
        topics: get(request, "topics"),
        drop_unprocessed: request["drop"] == true,
        mode,
    }
}

fn subscribe_options(request: &Value) -> SubscribeOptions {
    let fields = request.as_object().unwrap().keys();
    fields.fold(SubscribeOptions::new(get(request, "topic")), |options, name| match name.as_str() {
        "untilEnd" => options.until_end(),
        "corrected" => options.corrected(),
        "group" => options.group(get(request, name)),
        "where" => options.matching(get::<String>(request, name)),
        "filter" => options.filter(get(request, name)),
        "start" => options.from(StartPosition::Offset(get(request, name))),
        "end" => options.to(get(request, name)),
        _ => options,
    })
}
