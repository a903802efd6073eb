//! Human-readable diffs of a record's outcome.

use logmill_model::{Header, HttpOutput};
use logmill_wire::{BytesJson, ReplayDifference, ReplayOutput};
use serde::Serialize;
use serde_json::Value;

/// Maximum changed fields listed per value.
const PARTS_MAX: usize = 20;

/// The lines for a difference.
pub(super) fn lines(difference: &ReplayDifference) -> Vec<String> {
    let ReplayDifference { before, after, .. } = difference;
    let texts = [("before", before.to_string()), ("after", after.to_string())];
    let [old, new] = texts.each_ref().map(|(_, text)| text.lines().next().unwrap_or_default());
    let mut lines = vec![format!("{}: {old} → {new}", difference.subject())];
    // The rest of a detail is its stack trace.
    for (when, text) in &texts {
        lines.extend(text.lines().skip(1).map(|frame| format!("    {when}: {frame}")));
    }
    let all = before.outputs.len().max(after.outputs.len());
    for at in 0..all {
        match (before.outputs.get(at), after.outputs.get(at)) {
            (Some(before), Some(after)) if before == after => {}
            (Some(before), Some(after)) => changed(before, after, &mut lines),
            (before, after) => {
                lines.extend(before.map(|output| format!("    - {}", shown(output))));
                lines.extend(after.map(|output| format!("    + {}", shown(output))));
            }
        }
    }
    for (outcome, when) in [(before, "before"), (after, "after")] {
        lines.extend(outcome.missing.as_ref().map(|why| format!("    {when}: {why}")));
    }
    lines
}

/// An added or removed output. An HTTP request has its method and URL in place of a topic.
fn shown(output: &ReplayOutput) -> String {
    let destination = output.destination();
    let is_request = output.topic.as_str() == HttpOutput::TOPIC;
    let is_in_destination = |header: &Header| {
        is_request
            && HttpOutput::is_reserved(header.name.as_str())
            && destination.splitn(2, ' ').any(|part| part.as_bytes() == &header.value[..])
    };
    let headers = output.headers.iter().filter(|header| !is_in_destination(header));
    let headers = headers.map(|header| (header.name.as_str(), BytesJson(header.value.clone())));
    let headers = json(&headers.collect::<Vec<_>>());
    let value = match output.value.as_deref().and_then(json_line) {
        Some(line) => line.to_owned(),
        None => json(&output.value.clone().map(BytesJson)),
    };
    if is_request {
        return format!(r#"{destination} {{"body":{value},"headers":{headers}}}"#);
    }
    let (topic, key) = (json(&destination), json(&output.key.clone().map(BytesJson)));
    format!(r#"{{"topic":{topic},"key":{key},"value":{value},"headers":{headers}}}"#)
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

/// The text of a value that is a JSON object or array on one line, and so needs no quotes.
fn json_line(value: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(value).ok()?;
    let is_line = text.starts_with(['{', '[']) && !text.contains(char::is_control);
    (is_line && serde_json::from_str::<Value>(text).is_ok()).then_some(text)
}

/// Lists the changed fields if both values are JSON, and otherwise both outputs in full.
fn changed(before: &ReplayOutput, after: &ReplayOutput, lines: &mut Vec<String>) {
    let value =
        |output: &ReplayOutput| serde_json::from_slice::<Value>(output.value.as_ref()?).ok();
    let same_metadata =
        (&before.topic, &before.key, &before.headers) == (&after.topic, &after.key, &after.headers);
    let mut parts = Vec::new();
    if let Some((old, new)) = value(before).zip(value(after)).filter(|_| same_metadata) {
        compare("", &old, &new, &mut parts);
    }
    if parts.is_empty() {
        lines.extend([format!("    - {}", shown(before)), format!("    + {}", shown(after))]);
        return;
    }
    let more = parts.len().saturating_sub(PARTS_MAX);
    parts.truncate(PARTS_MAX);
    lines.push(format!("    {}:", after.destination()));
    lines.extend(parts.into_iter().map(|part| format!("      {part}")));
    lines.extend((more > 0).then(|| format!("      and {more} more")));
}

fn compare(path: &str, old: &Value, new: &Value, parts: &mut Vec<String>) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (name, value) in old {
                let path = format!("{path}/{name}");
                match new.get(name) {
                    Some(after) => compare(&path, value, after, parts),
                    None => parts.push(format!("- {path}: {value}")),
                }
            }
            let added = new.iter().filter(|(name, _)| !old.contains_key(*name));
            parts.extend(added.map(|(name, value)| format!("+ {path}/{name}: {value}")));
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            for (at, (old, new)) in old.iter().zip(new).enumerate() {
                compare(&format!("{path}/{at}"), old, new, parts);
            }
        }
        (old, new) if old == new => {}
        (old, new) => parts.push(format!("{path}: {old} → {new}")),
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{FailureReason, Offset, TimeDomain, Timestamp, TopicName};
    use logmill_wire::{Decision, ReplayOutcome, ReplayTimer, ReplayVerdict};

    use super::*;

    fn outcome(decision: Decision, values: &[&str]) -> ReplayOutcome {
        let output = |value: &&str| ReplayOutput {
            topic: "out".parse().unwrap(),
            key: None,
            value: Some(value.to_string().into()),
            headers: Vec::new(),
        };
        let outputs = values.iter().map(output).collect();
        ReplayOutcome { verdict: decision.into(), detail: None, outputs, missing: None }
    }

    fn shown(before: ReplayOutcome, after: ReplayOutcome) -> Vec<String> {
        let topic = "in".parse().unwrap();
        let partition = 0;
        let offset = Some(Offset(7));
        lines(&ReplayDifference {
            topic,
            partition,
            offset,
            timer: None,
            on_current_state: false,
            before,
            after,
        })
    }

    #[test]
    fn a_new_timer_is_shown_by_its_key_name_and_time() {
        let at = Timestamp(60_000);
        let timer = ReplayTimer { key: "k".into(), name: "t".into(), clock: TimeDomain::Event, at };
        let after = outcome(Decision::Done, &[]);
        let difference = ReplayDifference {
            topic: "m.timers".parse().unwrap(),
            partition: 1,
            offset: None,
            timer: Some(timer),
            on_current_state: false,
            before: ReplayOutcome { verdict: ReplayVerdict::NOT_FIRED, ..after.clone() },
            after,
        };
        let at = at.to_rfc3339();
        let line =
            format!(r#"m.timers/1, timer "t" of key "k" at {at} (event time): not fired → done"#);
        assert_eq!(lines(&difference), [line]);
    }

    #[test]
    fn the_failure_of_an_earlier_attempt_is_labeled() {
        let detailed =
            |decision| ReplayOutcome { detail: Some("busy".into()), ..outcome(decision, &[]) };
        let failed = detailed(Decision::DeadLettered(FailureReason::Trap));
        for (decision, verdict) in [(Decision::Done, "done"), (Decision::Dropped, "drop")] {
            let after = format!("{verdict}, after an earlier attempt failed: busy");
            let line = format!("in/0@7: dead-letter (trap): busy → {after}");
            assert_eq!(shown(failed.clone(), detailed(decision)), [line]);
        }
    }

    #[test]
    fn json_values_are_not_escaped_and_requests_have_no_topic() {
        let mut after = outcome(Decision::Done, &[r#"{"a":"b"}"#, "{", "[1]"]);
        let (method, url) = ("POST".to_owned(), "http://a/".to_owned());
        let request = HttpOutput { method, url, ..HttpOutput::default() };
        after.outputs[2].topic = TopicName::requests();
        after.outputs[2].headers = request.into_output().headers;
        assert_eq!(
            shown(outcome(Decision::Done, &[]), after)[1..],
            [
                r#"    + {"topic":"out","key":null,"value":{"a":"b"},"headers":[]}"#,
                r#"    + {"topic":"out","key":null,"value":"{","headers":[]}"#,
                r#"    + POST http://a/ {"body":[1],"headers":[]}"#,
            ]
        );
    }

    #[test]
    fn only_the_parts_of_a_json_value_that_differ_are_shown() {
        let done = |values: &[&str]| outcome(Decision::Done, values);
        assert_eq!(
            shown(
                done(&[r#"{"a":1,"b":{"c":[1,2]},"old":0}"#]),
                done(&[r#"{"a":1,"b":{"c":[1,3]},"new":true}"#])
            ),
            [
                "in/0@7: done → done",
                "    out:",
                "      /b/c/1: 2 → 3",
                "      - /old: 0",
                "      + /new: true",
            ]
        );
        let failed = outcome(Decision::DeadLettered(FailureReason::Trap), &[]);
        assert_eq!(
            shown(failed, done(&["x"])),
            [
                "in/0@7: dead-letter (trap) → done",
                r#"    + {"topic":"out","key":null,"value":"x","headers":[]}"#,
            ]
        );
    }
}
