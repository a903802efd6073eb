//! Runs the scenarios on the SDK's test host, as their README specifies.

use std::fs;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use logmill_module::http::{HeaderValue, Request};
use logmill_module::testing::{Call, EventTime, Failure, Input, Response, TestDriver};
use serde_json::json;

use super::*;

const START_MS: u64 = 1_767_225_600_000;

#[test]
fn the_test_host_has_the_expected_results() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let dirs = fs::read_dir(root).unwrap().map(|entry| entry.unwrap().path());
    let scenarios: Vec<_> = dirs.filter(|dir| dir.join("settings.json").exists()).collect();
    assert!(!scenarios.is_empty());
    for dir in scenarios {
        let read = |name| fs::read_to_string(dir.join(name)).unwrap();
        let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
        let expected: Vec<_> = read("expected.ndjson").lines().map(parse).collect();
        let mut runner = Runner::new(parse(&read("settings.json")));
        for (line, step) in (1_u64..).zip(read("test.ndjson").lines()) {
            let expected = expected.iter().find(|result| result["line"] == line);
            let expected = comparable(expected.unwrap_or(&Value::Null));
            let found = comparable(&runner.step(&parse(step)));
            assert_eq!(found, expected, "{}, line {line}", dir.display());
        }
    }
}

struct Runner {
    settings: Value,
    driver: TestDriver<Conformance>,
    /// The number of pending requests that results have shown.
    requests: usize,
}

impl Runner {
    fn new(settings: Value) -> Self {
        let config = settings["config"].as_object().into_iter().flatten();
        let config = config.map(|(name, value)| (name.as_str(), text(value))).collect();
        let module = Conformance::init(&config).unwrap();
        let mut driver = TestDriver::new(module, texts(&settings["on"])).at_ms(START_MS);
        for (name, value) in settings.as_object().unwrap() {
            driver = match (name.as_str(), value.as_str()) {
                ("on" | "config" | "max_attempts" | "backoff" | "allow_http" | "memory", _) => {
                    driver
                }
                ("out", _) => driver.with_outputs(texts(value)),
                ("tables", _) => texts(value).fold(driver, TestDriver::with_table),
                ("event_time", Some("create-time")) => {
                    driver.with_event_time(EventTime::CreateTime)
                }
                ("event_time", Some("header:time")) => {
                    driver.with_event_time(EventTime::Header("time"))
                }
                ("event_time", Some("json:/0")) => driver.with_event_time(EventTime::Json("/0")),
                ("grace", _) => driver.with_grace(duration(value)),
                ("idle", _) => driver.with_idle(duration(value)),
                _ => panic!("unknown setting {name} = {value}"),
            };
        }
        Self { settings, driver, requests: 0 }
    }

    fn step(&mut self, step: &Value) -> Value {
        let mut result = json!({"timers": []});
        if let Some(topic) = step["topic"].as_str() {
            self.driver.send(topic, message(step, self.driver.now_ms()));
        } else if let Some(by) = step.get("advance_time") {
            self.driver.advance(duration(by));
        } else if let Some(to) = step.get("advance_watermark") {
            let by =
                || self.driver.watermark_ms() + u64::try_from(duration(to).as_millis()).unwrap();
            self.driver.advance_watermark(to.as_u64().unwrap_or_else(by));
        } else if step.get("respond").is_some() {
            result["response"] = self.respond(step);
        } else {
            let entries = self.driver.entries(content(&step["read_state"]["key"]).unwrap());
            let entry =
                |(name, value): (_, Vec<u8>)| json!({"name": name, "value": show(Some(&value))});
            result["state"] = entries.into_iter().map(entry).collect();
        }
        for call in self.driver.take_calls() {
            let input = call.input.clone();
            let (attempts, outputs) = self.settle(call);
            let Input::Timer(Timer { key, name, domain, at_ms, .. }) = input else {
                (result["attempts"], result["outputs"]) = (attempts, outputs);
                continue;
            };
            let clock = if domain == TimeDomain::Event { "event" } else { "processing" };
            result["timers"].as_array_mut().unwrap().push(json!({
                "key": show(Some(&key)), "name": name, "clock": clock, "due_ts": at_ms,
                "attempts": attempts, "outputs": outputs,
            }));
        }
        // A reply precedes the outputs of the call that handles it.
        let outputs = self.driver.take_outputs();
        if let Some(response) = result.get_mut("response") {
            let reply = outputs
                .first()
                .filter(|output| output.headers.iter().any(|header| header.name == "http-status"));
            response["outputs"] = reply.map(|reply| self.output(reply)).into_iter().collect();
        }
        result
    }

    fn respond(&mut self, step: &Value) -> Value {
        let Request { method, url, .. } = self.driver.pending_requests().next().unwrap();
        assert_eq!(format!("{method} {url}"), text(&step["respond"]));
        let status = step["status"].as_u64().unwrap().try_into().unwrap();
        let response = Response::new(status, content(&step["body"]).unwrap_or_default());
        let content_type = step["content_type"].as_str().into_iter();
        self.driver.respond(content_type.fold(response, Response::with_content_type));
        let before = std::mem::replace(&mut self.requests, self.driver.pending_requests().count());
        json!({"attempts": [{"verdict": if self.requests == before { "retry" } else { "done" }}]})
    }

    /// Retries a call until it is settled, and returns its attempts and outputs.
    fn settle(&mut self, mut call: Call) -> (Value, Value) {
        let attempts_max = self.settings["max_attempts"].as_u64().unwrap();
        let mut attempts = Vec::new();
        let mut outputs = Vec::new();
        for number in 1..=attempts_max {
            let retry = if number == attempts_max { "dead-letter" } else { "retry" };
            let (verdict, reason, after) = match &call.result {
                Ok(Verdict::Done(done)) => {
                    outputs.extend(done.iter().map(|output| self.output(output)));
                    outputs.extend(self.driver.pending_requests().skip(self.requests).map(request));
                    self.requests = self.driver.pending_requests().count();
                    ("done", None, None)
                }
                Ok(Verdict::Drop(reason)) => ("drop", Some(reason.as_str()), None),
                Ok(Verdict::DeadLetter(reason)) => ("dead-letter", Some(reason.as_str()), None),
                Ok(Verdict::Retry(Retry { after, reason })) => {
                    (retry, Some(reason.as_str()), *after)
                }
                Err(Failure { reason, .. }) => (retry, Some(*reason), None),
            };
            let after_ms = after.map(|after| after.as_millis());
            attempts.push(json!({"verdict": verdict, "reason": reason, "after_ms": after_ms}));
            if verdict != "retry" {
                break;
            }
            self.driver.retry(call.input);
            [call] = self.driver.take_calls().try_into().unwrap();
        }
        (attempts.into(), outputs.into())
    }

    fn output(&self, Output { topic, key, value, headers }: &Output) -> Value {
        let mut grants =
            texts(&self.settings["out"]).map(|out| out.split_once('=').unwrap_or((out, out)));
        let (_, topic) =
            grants.find(|grant| topic.as_ref().is_none_or(|name| name == grant.0)).unwrap();
        let headers = headers.iter().map(|header| json!([header.name, show(Some(&header.value))]));
        let headers: Value = headers.collect();
        json!({"topic": topic, "key": show(key.as_deref()), "value": show(value.as_deref()), "headers": headers})
    }
}

fn message(step: &Value, now_ms: u64) -> Message {
    let header = |pair: &Value| Header::new(text(&pair[0]), content(&pair[1]).unwrap());
    Message {
        key: content(&step["key"]),
        value: content(&step["value"]),
        headers: items(&step["headers"]).map(header).collect(),
        create_time_ms: step["create_ts"].as_u64().unwrap_or(now_ms),
        ..Message::new("")
    }
}

fn request(Request { method, url, headers, body, reply_to }: &Request) -> Value {
    let mut all = vec![json!(["http-method", method]), json!(["http-url", url])];
    all.extend(reply_to.iter().map(|topic| json!(["http-reply-to", topic])));
    for (name, value) in headers {
        let HeaderValue::Text(value) = value else { panic!("{name} is a secret") };
        all.push(json!([name, value]));
    }
    json!({"topic": "_requests", "value": show(Some(body)), "headers": all})
}

/// The parts of a step's result that are compared.
fn comparable(result: &Value) -> Value {
    let timers = items(&result["timers"]).map(|timer| {
        json!([
            timer["key"],
            timer["name"],
            timer["clock"],
            timer["due_ts"],
            attempts(timer),
            outputs(timer)
        ])
    });
    let state = items(&result["state"]).map(|entry| json!([entry["name"], entry["value"]]));
    let response = &result["response"];
    json!({
        "attempts": attempts(result), "outputs": outputs(result), "timers": timers.collect::<Value>(),
        "is_pending": response["attempts"][0]["verdict"] == "retry", "replies": outputs(response),
        "state": state.collect::<Value>(),
    })
}

fn attempts(result: &Value) -> Value {
    let attempt = |attempt: &Value| {
        let reason = attempt["reason"].as_str();
        let reason =
            reason.map(|reason| if reason.starts_with("error: ") { "error" } else { reason });
        json!([attempt["verdict"], reason, attempt["after_ms"]])
    };
    items(&result["attempts"]).map(attempt).collect()
}

fn outputs(result: &Value) -> Value {
    let header =
        |pair: &Value| if pair[0] == "idempotency-key" { pair[0].clone() } else { pair.clone() };
    let output = |output: &Value| {
        let key = output.get("key").filter(|_| output["topic"] != "_requests");
        let headers: Value = items(&output["headers"]).map(header).collect();
        json!([output["topic"], key, output["value"], headers])
    };
    items(&result["outputs"]).map(output).collect()
}

fn content(value: &Value) -> Option<Vec<u8>> {
    match value {
        Value::Null => None,
        Value::String(text) => Some(text.clone().into()),
        Value::Object(fields) => Some(BASE64_STANDARD.decode(text(&fields["base64"])).unwrap()),
        _ => Some(value.to_string().into()),
    }
}

fn show(bytes: Option<&[u8]>) -> Value {
    let Some(bytes) = bytes else { return Value::Null };
    str::from_utf8(bytes)
        .map_or_else(|_| json!({"base64": BASE64_STANDARD.encode(bytes)}), Value::from)
}

fn duration(value: &Value) -> Duration {
    let units = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000)];
    let parse =
        |(unit, ms): (&str, u64)| Some(text(value).strip_suffix(unit)?.parse::<u64>().ok()? * ms);
    Duration::from_millis(units.into_iter().find_map(parse).unwrap())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    items(list).map(text)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}
