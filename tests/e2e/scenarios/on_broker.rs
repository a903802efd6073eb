//! Runs a scenario on a broker, and compares what it has recorded with the expected results after each step.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use logmill_client::{
    Client, DecisionQuery, FailureReason, Header, Record, StartPosition, Timestamp, TracedDecision,
};
use logmill_model::{Timer, parse_duration};
use logmill_tests::{DEADLINE, Receiver, Reply, read_all, until, within};
use logmill_wire::{BytesJson, TracedVerdict};
use serde_json::{Value, json};

use super::component::{Component, Deployment};
use super::scenario::Scenario;

const NAME: &str = "conformance";
const TIMERS: &str = "conformance.timers";
const REQUESTS: &str = "_requests";
/// The setting `url` of the scenarios, for which the broker gets that of a local receiver.
const URL: &str = "https://api.example.com";

/// All that has happened so far, as lists in the order of events.
#[derive(Debug, Default, PartialEq)]
struct History {
    /// The attempts at each record, by topic.
    records: BTreeMap<String, Vec<Value>>,
    timers: Vec<Value>,
    /// The records of each output topic.
    outputs: BTreeMap<String, Vec<Value>>,
    /// Each attempt to send a request.
    requests: Vec<Value>,
}

struct Run<'a> {
    scenario: &'a Scenario,
    client: Client,
    deployment: Deployment,
    receiver: Receiver,
    expected: History,
}

pub(super) async fn run(component: &Component, scenario: &Scenario) {
    let receiver = start_receiver(scenario).await;
    let mut settings = scenario.settings.clone();
    if settings.get("allow_http").is_some() {
        settings["allow_http"] = json!([receiver.address]);
        settings["http_repeat"] =
            json!({receiver.address.to_string(): "header:Idempotency-Key,24h"});
        settings["allow_private"] = true.into();
        settings["config"]["url"] = receiver.url("").into();
    }
    let deployment = Deployment::start(component, &settings).await;
    let client = deployment.broker.client().await;
    let mut run = Run { scenario, client, deployment, receiver, expected: History::default() };
    for (line, step) in (1..).zip(&scenario.steps) {
        let result = scenario.expected.iter().find(|result| result["line"] == line);
        let result = result.unwrap_or(&Value::Null);
        run.step(line, step, result).await;
        let is_waiting = items(&result["attempts"]).any(|attempt| attempt["after_ms"].is_u64());
        run.compare(line, is_waiting).await;
    }
}

/// Starts a receiver that gives each call the responses that the scenario has for its name. The
/// header `x-test` has that name.
async fn start_receiver(scenario: &Scenario) -> Receiver {
    // The driver and the broker send the same calls, so each gets the response that it got there.
    let mut unused = BTreeMap::<&str, VecDeque<&Value>>::new();
    let mut last = BTreeMap::new();
    let mut replies = VecDeque::new();
    for (line, step) in (1..).zip(&scenario.steps) {
        if let Some(name) = step["respond"].as_str() {
            unused.entry(name).or_default().push_back(step);
        }
        let Some(result) = scenario.expected.iter().find(|result| result["line"] == line) else {
            continue;
        };
        let inputs = [result].into_iter().chain(items(&result["timers"]));
        let attempts = inputs.flat_map(|input| items(&input["attempts"]));
        for call in attempts.flat_map(|attempt| items(&attempt["calls"])) {
            let name = call["name"].as_str().unwrap();
            last.extend(
                unused.get_mut(name).and_then(VecDeque::pop_front).map(|step| (name, step)),
            );
            replies.push_back(reply(last[name]));
        }
    }
    let replies = parking_lot::Mutex::new(replies);
    Receiver::start(move |request, _| match request.headers["x-test"].as_str() {
        "yes" => Reply::Status(200, "", String::new()),
        _ => replies.lock().pop_front().unwrap_or(Reply::Hang),
    })
    .await
}

/// The reply that a step `respond` describes.
fn reply(step: &Value) -> Reply {
    if step.get("error").is_some() {
        return Reply::Reset;
    }
    let status = step["status"].as_u64().unwrap_or(200).try_into().unwrap();
    let line =
        |pair: &Value| format!("{}: {}\r\n", pair[0].as_str().unwrap(), pair[1].as_str().unwrap());
    let headers: String = items(&step["headers"]).map(line).collect();
    Reply::Status(status, headers.leak(), step["body"].as_str().unwrap_or_default().to_owned())
}

impl Run<'_> {
    /// Takes a step, and adds its result to the expected history.
    async fn step(&mut self, line: usize, step: &Value, result: &Value) {
        let now = self.deployment.clock.now();
        let source = &step["topic"];
        if let Some(topic) = source.as_str() {
            let producer = self.client.producer(topic.parse().unwrap()).await.unwrap();
            let delivery = producer.send(record(step, now)).await.unwrap();
            within("an ack", delivery.wait()).await.unwrap();
        } else if let Some(key) = step["read_state"]["key"].as_str() {
            let entries = self.client.admin().state(NAME.parse().unwrap(), key).await.unwrap();
            let found =
                entries.into_iter().map(|entry| json!([entry.name, BytesJson(entry.value)]));
            let expected =
                items(&result["state"]).map(|entry| json!([entry["name"], entry["value"]]));
            assert_eq!(
                found.collect::<Value>(),
                expected.collect::<Value>(),
                "{}",
                self.place(line)
            );
        }
        if items(&result["attempts"]).next().is_some() {
            let records = self.expected.records.entry(source.as_str().unwrap().to_owned());
            records.or_default().push(expected_attempts(result));
        }
        self.expect_outputs(result);
        let by_ms = step["advance_time"].as_str().map(|by| parse_duration(by).unwrap());
        let mut timers = items(&result["timers"]).peekable();
        while let Some(timer) = timers.next() {
            let Value::Object(fields) = timer else { panic!("{timer} is not a timer") };
            let id = ["key", "name", "clock", "due_ts"].map(|name| &fields[name]);
            self.expected.timers.push(json!([id, expected_attempts(timer)]));
            self.expect_outputs(timer);
            // As in a module test, time stops as soon as a timer is due, so that it sees that time.
            let follows_time = timer["clock"] == "processing"
                || self.scenario.settings.get("event_time").is_none();
            let is_last_at_time =
                timers.peek().is_none_or(|next| next["due_ts"] != timer["due_ts"]);
            if by_ms.is_some() && follows_time && is_last_at_time {
                self.deployment.clock.advance_to(Timestamp(timer["due_ts"].as_u64().unwrap() + 1));
                self.compare(line, false).await;
            }
        }
        self.deployment.clock.advance_to(now.plus_ms(by_ms.unwrap_or(0)));
    }

    /// Expects the calls of a record or timer, and then its outputs and requests.
    fn expect_outputs(&mut self, result: &Value) {
        for call in items(&result["attempts"]).flat_map(|attempt| items(&attempt["calls"])) {
            let path = call["url"].as_str().unwrap().strip_prefix(URL).unwrap();
            let target = format!("{} {path}", call["method"].as_str().unwrap());
            self.expected.requests.push(json!([target, call["name"], call["body"]]));
        }
        for output in items(&result["outputs"]) {
            let topic = output["topic"].as_str().unwrap();
            if topic == REQUESTS {
                let header = |name| {
                    items(&output["headers"]).find(|pair| pair[0] == name).unwrap()[1]
                        .as_str()
                        .unwrap()
                };
                let path = header("http-url").strip_prefix(URL).unwrap();
                let target = format!("{} {path}", header("http-method"));
                self.expected.requests.push(json!([target, header("x-test"), output["value"]]));
            } else {
                let output = json!([output["key"], output["value"], output["headers"]]);
                self.expected.outputs.entry(topic.to_owned()).or_default().push(output);
            }
        }
    }

    /// Waits until the broker's history is the expected one. If a retry `is_waiting`, time passes meanwhile.
    async fn compare(&mut self, line: usize, is_waiting: bool) {
        let mut found = History::default();
        let agree = until("the expected history", async || {
            found = self.history().await;
            if is_waiting {
                let clock = &mut self.deployment.clock;
                clock.advance_to(clock.now().plus_ms(1000));
            }
            (found == self.expected).then_some(())
        });
        // Gives up before `until` does, in order to show the difference.
        let _ = tokio::time::timeout(DEADLINE / 2, Box::pin(agree)).await;
        assert_eq!(found, self.expected, "{}", self.place(line));
    }

    async fn history(&self) -> History {
        let mut history = History::default();
        let mut attempts = BTreeMap::<_, Vec<Value>>::new();
        for TracedDecision { topic, offset, verdict, reason, .. } in self.decisions().await {
            if verdict != TracedVerdict::Waiting {
                let attempt = json!([verdict, failure(reason)]);
                attempts.entry((topic, offset)).or_default().push(attempt);
            }
        }
        for fired in read_all(&self.client, TIMERS).await {
            let Timer { key, entry, domain, at, .. } = Timer::try_from(&fired.record).unwrap();
            let attempts = attempts.remove(&(TIMERS.to_owned(), fired.offset));
            history.timers.push(json!([[BytesJson(key), entry.name, domain, at], attempts]));
        }
        for ((topic, _), attempts) in attempts {
            if items(&self.scenario.settings["on"]).any(|source| *source == topic) {
                history.records.entry(topic).or_default().push(attempts.into());
            }
        }
        for grant in items(&self.scenario.settings["out"]) {
            let topic = grant.as_str().unwrap().rsplit('=').next().unwrap();
            for read in read_all(&self.client, topic).await {
                let Record { key, value, headers, .. } = read.record;
                let headers =
                    headers.into_iter().map(|header| json!([header.name, BytesJson(header.value)]));
                let headers: Value = headers.collect();
                let output = json!([key.map(BytesJson), value.map(BytesJson), headers]);
                history.outputs.entry(topic.to_owned()).or_default().push(output);
            }
        }
        for request in self.receiver.received(0).await {
            history.requests.push(json!([
                request.target,
                request.headers.get("x-test"),
                request.body
            ]));
        }
        history
    }

    async fn decisions(&self) -> Vec<TracedDecision> {
        let name = NAME.parse().unwrap();
        let from = StartPosition::Earliest;
        let mut query =
            DecisionQuery { name, version: None, reason: None, from, next: None, shard: None };
        let mut decisions = Vec::new();
        for _page in 0..100 {
            let page = self.client.admin().decisions(query.clone()).await.unwrap();
            decisions.extend(page.decisions);
            query.next = page.next;
            if query.next.is_none() {
                return decisions;
            }
        }
        panic!("the decisions have too many pages");
    }

    fn place(&self, line: usize) -> String {
        format!("{} on a broker, line {line}", self.scenario.name())
    }
}

fn expected_attempts(result: &Value) -> Value {
    let attempt = |attempt: &Value| {
        let reason = attempt["reason"].as_str().and_then(|reason| reason.parse().ok());
        json!([attempt["verdict"], failure(reason)])
    };
    items(&result["attempts"]).map(attempt).collect()
}

/// None for a module's own verdict, because a decision does not have the reason that the module gave.
fn failure(reason: Option<FailureReason>) -> Option<FailureReason> {
    reason.filter(|reason| !matches!(reason, FailureReason::Retry | FailureReason::Rejected))
}

fn record(step: &Value, now: Timestamp) -> Record {
    let header = |pair: &Value| Header::new(pair[0].as_str().unwrap(), content(&pair[1]).unwrap());
    Record {
        key: content(&step["key"]),
        value: content(&step["value"]),
        headers: items(&step["headers"]).map(header).collect(),
        create_ts: step["create_ts"].as_u64().map_or(now, Timestamp),
    }
}

fn content(value: &Value) -> Option<Bytes> {
    if value.is_array() {
        return Some(value.to_string().into());
    }
    serde_json::from_value::<Option<BytesJson>>(value.clone()).unwrap().map(|bytes| bytes.0)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
