//! Runs the scenarios on the SDK's test host, as their README specifies.

use std::fs;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use logmill_module::http::{CallError, HeaderValue, Request, Response};
use logmill_module::testing::{Call, EventTime, Failure, Fetch, Input, TestDriver};
use serde_json::json;

use super::*;

const START_MS: u64 = 1_767_225_600_000;
/// The reasons of the failures that the broker does not retry.
const PERMANENT_FAILURES: [&str; 3] = ["call-changed", "invalid-record", "missing-key"];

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
    /// The number of requests that results have shown.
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
                (
                    "on" | "config" | "backoff" | "allow_http" | "http_repeat"
                    | "http_max_attempts" | "memory" | "idempotency_keys",
                    _,
                ) => driver,
                ("max_attempts", _) => {
                    driver.with_max_attempts(value.as_u64().unwrap().try_into().unwrap())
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
            self.driver.respond(text(&step["respond"]), call_result(step));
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
        result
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
                    let requests = self.driver.host().requests();
                    outputs.extend(requests[self.requests..].iter().map(request));
                    self.requests = requests.len();
                    ("done", None, None)
                }
                Ok(Verdict::Drop(reason)) => ("drop", Some(reason.as_str()), None),
                Ok(Verdict::DeadLetter(reason)) => ("dead-letter", Some(reason.as_str()), None),
                Ok(Verdict::Retry(Retry { after, reason })) => {
                    (retry, Some(reason.as_str()), *after)
                }
                Err(Failure { reason, .. }) if PERMANENT_FAILURES.contains(reason) => {
                    ("dead-letter", Some(*reason), None)
                }
                Err(Failure { reason, .. }) => (retry, Some(*reason), None),
            };
            let after_ms = after.map(|after| after.as_millis());
            let calls: Value = call.fetches.iter().map(fetch).collect();
            attempts.push(
                json!({"verdict": verdict, "reason": reason, "after_ms": after_ms, "calls": calls}),
            );
            if verdict != "retry" {
                break;
            }
            self.driver.retry(call.input);
            [call] = self.driver.take_calls().try_into().unwrap();
        }
        (attempts.into(), outputs.into())
    }

    fn output(&self, output: &Output) -> Value {
        let Output { topic, key, value, .. } = output;
        let mut grants =
            texts(&self.settings["out"]).map(|out| out.split_once('=').unwrap_or((out, out)));
        let (_, topic) =
            grants.find(|grant| topic.as_ref().is_none_or(|name| name == grant.0)).unwrap();
        let mut headers = output.headers.clone();
        headers.extend(output.ttl_ms.map(|ms| Header::new("ttl", ms.to_string())));
        headers
            .extend(output.idempotency_key.clone().map(|key| Header::new("idempotency-key", key)));
        let header = |header: &Header| json!([header.name, show(header.value.as_deref())]);
        let headers: Value = headers.iter().map(header).collect();
        json!({"topic": topic, "key": show(key.as_deref()), "value": show(value.as_deref()), "headers": headers})
    }
}

fn message(step: &Value, now_ms: u64) -> Message {
    let header = |pair: &Value| Header { name: text(&pair[0]).into(), value: content(&pair[1]) };
    Message {
        key: content(&step["key"]),
        value: content(&step["value"]),
        headers: items(&step["headers"]).map(header).collect(),
        create_time_ms: step["create_ts"].as_u64().unwrap_or(now_ms),
        ..Message::new("")
    }
}

/// The result that a step `respond` supplies.
fn call_result(step: &Value) -> Result<Response, CallError> {
    if let Some(reason) = step["error"].as_str() {
        let may_have_arrived = step["may_have_arrived"].as_bool().unwrap_or(true);
        return Err(CallError { reason: reason.to_owned(), status: None, may_have_arrived });
    }
    let status = step["status"].as_u64().unwrap_or(200).try_into().unwrap();
    let mut response = Response::new(status, content(&step["body"]).unwrap_or_default());
    for pair in items(&step["headers"]) {
        response = response.with_header(text(&pair[0]), content(&pair[1]).unwrap());
    }
    Ok(response)
}

fn request(request: &Request) -> Value {
    let mut headers =
        vec![json!(["http-method", request.method]), json!(["http-url", request.url])];
    headers.extend(request_headers(request));
    json!({"topic": "_requests", "value": show(Some(&request.body)), "headers": headers})
}

fn fetch(Fetch { name, request }: &Fetch) -> Value {
    json!({
        "name": name, "method": request.method, "url": request.url,
        "headers": request_headers(request), "body": show(Some(&request.body)), "safe": request.is_safe,
    })
}

fn request_headers(request: &Request) -> Vec<Value> {
    let pair = |(name, value): &(String, HeaderValue)| match value {
        HeaderValue::Text(value) => json!([name, value]),
        HeaderValue::Secret { .. } => panic!("{name} is a secret"),
    };
    request.headers.iter().map(pair).collect()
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
    json!({
        "attempts": attempts(result), "outputs": outputs(result), "timers": timers.collect::<Value>(),
        "state": state.collect::<Value>(),
    })
}

fn attempts(result: &Value) -> Value {
    let attempt = |attempt: &Value| {
        let reason = attempt["reason"].as_str();
        let reason =
            reason.map(|reason| if reason.starts_with("error: ") { "error" } else { reason });
        let call = |call: &Value| {
            let fields = ["name", "method", "url", "headers", "body", "safe"];
            fields.map(|field| call[field].clone()).into_iter().collect::<Value>()
        };
        let calls: Value = items(&attempt["calls"]).map(call).collect();
        json!([attempt["verdict"], reason, attempt["after_ms"], calls])
    };
    items(&result["attempts"]).map(attempt).collect()
}

fn outputs(result: &Value) -> Value {
    let output = |output: &Value| {
        let key = output.get("key").filter(|_| output["topic"] != "_requests");
        let headers: Value = items(&output["headers"]).cloned().collect();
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
