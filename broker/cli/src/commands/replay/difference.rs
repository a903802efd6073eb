//! Formats the differences that a replay has found as lines of text: the old and the new outcome of
//! a record, and the old and the new value of a state key.

use logmill_model::{Header, HttpOutput, format_entry_name};
use logmill_wire::{
    BytesJson, OutputPair, ReplayDifference, ReplayOutput, StateDifference, StateValue,
};
use serde::Serialize;
use serde_json::Value;

use crate::commands::module::state::due_text;
use crate::json_diff::changed_fields;
use crate::record_text;

/// The headers of a W3C trace context, which the broker passes from a record to its outputs.
const TRACE_HEADERS: [&str; 2] = ["traceparent", "tracestate"];

/// Formats the difference of one record or timer: a line with its old and new verdict, followed by
/// any stack traces and by its changed, removed and added outputs.
pub(super) fn lines(difference: &ReplayDifference) -> Vec<String> {
    let ReplayDifference { before, after, .. } = difference;
    let texts = [("before", before.to_string()), ("after", after.to_string())];
    let [old, new] = texts.each_ref().map(|(_, text)| text.lines().next().unwrap_or_default());
    let mut lines = vec![format!("{}: {old} → {new}", difference.subject())];
    // The further lines of a failure's text are its stack trace.
    for (when, text) in &texts {
        lines.extend(text.lines().skip(1).map(|frame| format!("    {when}: {frame}")));
    }

    let old_outputs: Vec<_> = before.outputs.iter().map(without_broker_headers).collect();
    let new_outputs: Vec<_> = after.outputs.iter().map(without_broker_headers).collect();
    for pair in OutputPair::find_all(&old_outputs, &new_outputs) {
        match pair {
            OutputPair::Both(old, new) => {
                lines.extend(output_changes(&old_outputs[old], &new_outputs[new]));
            }
            OutputPair::Removed(old) => lines.push(format!("    - {}", shown(&old_outputs[old]))),
            OutputPair::Added(new) => lines.push(format!("    + {}", shown(&new_outputs[new]))),
        }
    }

    for (outcome, when) in [(before, "before"), (after, "after")] {
        lines.extend(outcome.missing.as_ref().map(|why| format!("    {when}: {why}")));
    }
    lines
}

/// Formats the difference of one key or entry of the state. JSON values get one line for each
/// changed field, and other values one line with the old and the new value.
pub(super) fn state_lines(StateDifference { before, after, .. }: &StateDifference) -> Vec<String> {
    let Some(StateValue { lane, key, name, .. }) = before.as_ref().or(after.as_ref()) else {
        return Vec::new();
    };
    let name = name.as_deref().map(format_entry_name);
    let name = name.map(|name| format!(", entry {name}")).unwrap_or_default();
    let subject = format!("state of {lane}, key {}{name}", record_text::text(key));

    if let (Some(old), Some(new)) = (before, after)
        && let Some(fields) = changed_fields(&old.value, &new.value)
    {
        let mut lines = vec![format!("{subject}:")];
        lines.extend(fields.iter().map(|field| format!("    {field}")));
        if old.due != new.due {
            let [old_due, new_due] = [old.due, new.due]
                .map(|due| due.map_or_else(|| "(no due time)".to_owned(), due_text));
            lines.push(format!("    {old_due} → {new_due}"));
        }
        return lines;
    }

    let [before, after] = [before, after].map(|side| match side {
        None => "(none)".to_owned(),
        Some(StateValue { value, due: None, .. }) => record_text::excerpt_of(value),
        Some(StateValue { value, due: Some(due), .. }) => {
            format!("{} {}", record_text::excerpt_of(value), due_text(*due))
        }
    });
    vec![format!("{subject}: {before} → {after}")]
}

/// Copies an output without the headers that the broker adds, which differ between runs of the same
/// module.
fn without_broker_headers(output: &ReplayOutput) -> ReplayOutput {
    let mut output = output.clone();
    output.headers.retain(|header| {
        let is_trace = TRACE_HEADERS.iter().any(|name| header.name.eq_ignore_ascii_case(name));
        !is_trace && !header.is_reserved()
    });
    output
}

/// Formats an added or removed output as one line of JSON. An HTTP request has its method and URL
/// in place of a topic.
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
    let topic = json(&destination);
    let key = json(&output.key.clone().map(BytesJson));
    format!(r#"{{"topic":{topic},"key":{key},"value":{value},"headers":{headers}}}"#)
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

/// Returns a value as text if it is a JSON object or array on one line, which can be embedded
/// without quotes.
fn json_line(value: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(value).ok()?;
    let is_line = text.starts_with(['{', '[']) && !text.contains(char::is_control);
    if is_line && serde_json::from_str::<Value>(text).is_ok() { Some(text) } else { None }
}

/// Formats the change between two outputs with the same destination and key: the changed fields and
/// headers if the values are JSON, and otherwise both outputs in full.
fn output_changes(before: &ReplayOutput, after: &ReplayOutput) -> Vec<String> {
    if before == after {
        return Vec::new();
    }
    let old_value = before.value.as_deref().unwrap_or_default();
    let new_value = after.value.as_deref().unwrap_or_default();
    let Some(fields) = changed_fields(old_value, new_value) else {
        return vec![format!("    - {}", shown(before)), format!("    + {}", shown(after))];
    };

    let destination = after.destination();
    // The key of a request is set by the broker, and means nothing to the user.
    let is_request = after.topic.as_str() == HttpOutput::TOPIC;
    let mut lines = vec![match &after.key {
        Some(key) if !is_request => format!("    {destination}, key {}:", record_text::text(key)),
        _ => format!("    {destination}:"),
    }];
    lines.extend(fields.iter().map(|field| format!("      {field}")));

    for (sign, output, other) in [('-', before, after), ('+', after, before)] {
        for header in output.headers.iter().filter(|header| !other.headers.contains(header)) {
            let value = record_text::excerpt_of(&header.value);
            lines.push(format!("      {sign} header {}: {value}", header.name));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use logmill_model::{FailureReason, Offset, TimeDomain, Timestamp, TopicName};
    use logmill_wire::{Decision, ReplayOutcome, ReplayTimer, ReplayVerdict, StateLane};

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
        let name = "t/00000001485752400000".to_owned();
        let timer = ReplayTimer { key: "k".into(), name, clock: TimeDomain::Event, at };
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
        let timer = r#"timer "t/2017-01-30T05:00:00Z" of key "k""#;
        let line = format!("m.timers/1, {timer} at {at} (event time): not fired → done");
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
    fn a_request_shows_its_changed_fields_and_no_header_of_the_broker() {
        let request = |body: &str| {
            let mut done = outcome(Decision::Done, &[body]);
            let method = "POST".to_owned();
            let url = "http://a/charges".to_owned();
            done.outputs[0].topic = TopicName::requests();
            done.outputs[0].key = Some("a".into());
            done.outputs[0].headers =
                HttpOutput { method, url, ..HttpOutput::default() }.into_output().headers;
            done
        };
        let mut before = request(r#"{"cents":1494}"#);
        for name in ["traceparent", "Tracestate", "logmill-mark"] {
            before.outputs[0].headers.push(Header::new(name, "x"));
        }

        assert_eq!(
            shown(before.clone(), request(r#"{"cents":1254}"#))[1..],
            ["    POST http://a/charges:", "      /cents: 1494 → 1254"]
        );
        assert_eq!(shown(before.clone(), request(r#"{"cents":1494}"#)).len(), 1);
        assert_eq!(
            shown(before, outcome(Decision::Done, &[]))[1..],
            [r#"    - POST http://a/charges {"body":{"cents":1494},"headers":[]}"#]
        );
    }

    #[test]
    fn outputs_are_paired_by_destination_and_key() {
        let keyed = |outputs: &[(&'static str, &str)]| {
            let values: Vec<_> = outputs.iter().map(|(_, value)| *value).collect();
            let mut done = outcome(Decision::Done, &values);
            for (output, (key, _)) in done.outputs.iter_mut().zip(outputs) {
                output.key = Some((*key).into());
            }
            done
        };
        let before = keyed(&[("a", "[1]"), ("b", "[2]"), ("b", "[3]")]);
        let mut after = keyed(&[("a", "[0]"), ("b", "[3]"), ("a", "[1,4]")]);
        after.outputs[0].topic = "other".parse().unwrap();
        after.outputs[2].headers.push(Header::new("unit", "cents"));

        assert_eq!(
            shown(before, after)[1..],
            [
                "    out, key a:",
                "      + /1: 4",
                "      + header unit: cents",
                r#"    - {"topic":"out","key":"b","value":[2],"headers":[]}"#,
                r#"    + {"topic":"other","key":"a","value":[0],"headers":[]}"#,
            ]
        );
    }

    #[test]
    fn state_shows_changed_fields_only_for_objects_and_arrays() {
        let lines = |before: Option<&'static str>, after: &'static str| {
            let state = |value: &'static str| StateValue {
                lane: StateLane::Partition { topic: "in".parse().unwrap(), partition: 0 },
                key: "a".into(),
                name: None,
                value: value.into(),
                due: None,
            };
            let before = before.map(state);
            state_lines(&StateDifference { before, after: Some(state(after)), truncated: false })
        };

        assert_eq!(
            lines(Some(r#"{"cents":1494,"n":1}"#), r#"{"cents":1254,"n":1}"#),
            ["state of in/0, key a:", "    /cents: 1494 → 1254"]
        );
        assert_eq!(lines(Some("20"), "2"), ["state of in/0, key a: 20 → 2"]);
        assert_eq!(lines(Some("[1,"), "[2]"), ["state of in/0, key a: [1, → [2]"]);
        assert_eq!(lines(None, "[2]"), ["state of in/0, key a: (none) → [2]"]);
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
