//! Reads the *steps* of a module test: the lines of a project's test file, or else the records of
//! its sample input.
//!
//! Each line of a test file is a JSON object that produces a record, advances a clock, prepares the
//! response to an HTTP call, or reads module state.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use logmill_build::project::Project;
use logmill_engine::TestResponse;
use logmill_model::{
    CallFailure, CallResponse, Header, Record, Timestamp, TopicName, decode_text, parse_duration,
};
use logmill_wire::BytesJson;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::Result;
use crate::input::{Line, Records};
use crate::mapping::in_line;
use crate::project::ProjectInput;

const NOT_A_STEP: &str = "a step must be a JSON object on one line, with `topic`, `advance_time`, `advance_watermark`, `respond` or `read_state`";

/// All steps of a test, and the file that they come from.
pub(super) struct Steps {
    pub(super) file: PathBuf,
    /// The topic of the project's sample input; `None` for a test file.
    pub(super) input_topic: Option<TopicName>,
    /// The steps, each with its line number in the file, from 1.
    pub(super) lines: Vec<(u64, Step)>,
}

pub(super) enum Step {
    /// Produces a record. Without `create_ts`, its create time is the current processing time.
    Record { topic: TopicName, record: Record, create_ts: Option<Timestamp> },
    /// Advances the processing time, the watermark, or both.
    Advance(Advance),
    /// Prepares the response to a later HTTP call of a module.
    Respond(TestResponse),
    /// Adds the modules' state to the results.
    ReadState(Keys),
}

/// The keys of the module state that a step reads. For a stream module, these are record keys.
pub(super) enum Keys {
    One(Bytes),
    Prefix(Bytes),
}

#[derive(Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Advance {
    #[serde(rename = "advance_time")]
    pub(super) time: Option<Target>,
    #[serde(rename = "advance_watermark")]
    pub(super) watermark: Option<Target>,
}

/// The time to which a step advances a clock.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "Value")]
pub(super) enum Target {
    /// A duration after the clock's current time, in milliseconds.
    By(u64),
    To(Timestamp),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RecordLine {
    topic: TopicName,
    key: Option<Content>,
    /// The record's value. The field is required, so a tombstone must be an explicit null.
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<Content>,
    #[serde(default)]
    headers: Vec<(String, Content)>,
    create_ts: Option<Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RespondLine {
    /// The name of the HTTP call to respond to.
    respond: String,
    key: Option<Content>,
    status: Option<u16>,
    #[serde(default)]
    headers: Vec<(String, Content)>,
    body: Option<Content>,
    /// The reason why the call fails without a response.
    error: Option<String>,
    may_have_arrived: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadStateLine {
    read_state: KeySelection,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `key`, `prefix` or neither")]
struct KeySelection {
    key: Option<Content>,
    prefix: Option<Content>,
}

/// The bytes of a key, value, header or body in a test file: the text of a JSON string, the bytes
/// of `{"base64":"…"}`, or the source text of any other JSON value.
#[derive(Deserialize)]
#[serde(try_from = "Box<RawValue>")]
struct Content(Bytes);

/// The field names of a JSON object, without their values.
type Fields = BTreeMap<String, IgnoredAny>;

impl Steps {
    /// Reads the project's test file, or else its sample input. Returns `None` if it has neither.
    pub(super) async fn read(project: &Project) -> Result<Option<Self>> {
        match Self::read_test(project)? {
            Some(steps) => Ok(Some(steps)),
            None => Self::read_input(project, u64::MAX).await,
        }
    }

    /// Reads the project's test file, if it has one.
    pub(super) fn read_test(project: &Project) -> Result<Option<Self>> {
        let Some(file) = &project.test else { return Ok(None) };
        let text = std::fs::read(file).and_then(decode_text);
        let text = text.with_context(|| format!("cannot read {}", file.display()))?;
        let mut lines = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            if !line.trim().is_empty() {
                let place = || format!("{}, line {number}", file.display());
                lines.push((number, Step::parse(line).with_context(place)?));
            }
        }
        Ok(Some(Self { file: file.clone(), input_topic: None, lines }))
    }

    /// Reads the project's sample input, if it has one, at least up to the line `last`.
    pub(super) async fn read_input(project: &Project, last: u64) -> Result<Option<Self>> {
        let Some(input) = &project.input else { return Ok(None) };
        let ProjectInput { topic, file, mapping } = ProjectInput::new(input)?;
        let mut records = Records::open(&file, mapping)?;
        let mut lines = Vec::<Line>::new();
        while lines.last().is_none_or(|line| line.number < last)
            && let Some(group) = records.next().await
        {
            lines.extend(group.with_context(|| file.display().to_string())?);
        }
        let step = |Line { number, record }| {
            let create_ts = Some(record.create_ts);
            (number, Step::Record { topic: topic.clone(), record, create_ts })
        };
        let lines = lines.into_iter().map(step).collect();
        Ok(Some(Self { file, input_topic: Some(topic), lines }))
    }
}

impl Step {
    /// Parses a line of a test file. Its field names determine the kind of step.
    fn parse(line: &str) -> Result<Self> {
        ensure!(line.trim_start().starts_with('{'), NOT_A_STEP);
        let fields: Fields = from_json(line)?;
        if fields.contains_key("topic") {
            let RecordLine { topic, key, value, headers, create_ts } = from_json(line)?;
            let headers = headers.into_iter().map(|(name, value)| Header::new(name, value.0));
            let record = Record {
                key: key.map(|key| key.0),
                value: value.map(|value| value.0),
                headers: headers.collect(),
                ..Record::default()
            };
            let invalid = "`create_ts` must be milliseconds since 1970, or RFC 3339";
            let create_ts = create_ts.map(|time| parse_time(&time).context(invalid)).transpose()?;
            return Ok(Self::Record { topic, record, create_ts });
        }
        if fields.contains_key("respond") {
            return Ok(Self::Respond(from_json::<RespondLine>(line)?.try_into()?));
        }
        if fields.contains_key("read_state") {
            let ReadStateLine { read_state: KeySelection { key, prefix } } = from_json(line)?;
            return Ok(Self::ReadState(match (key, prefix) {
                (Some(_), Some(_)) => bail!("`key` and `prefix` are mutually exclusive"),
                (Some(key), None) => Keys::One(key.0),
                (None, prefix) => Keys::Prefix(prefix.map(|prefix| prefix.0).unwrap_or_default()),
            }));
        }
        ensure!(fields.keys().any(|name| name.starts_with("advance_")), NOT_A_STEP);
        match from_json(line)? {
            Advance { time: None, watermark: None } => bail!("a clock cannot advance to null"),
            advance => Ok(Self::Advance(advance)),
        }
    }
}

impl TryFrom<RespondLine> for TestResponse {
    type Error = anyhow::Error;

    fn try_from(line: RespondLine) -> Result<Self> {
        let RespondLine { respond, key, status, headers, body, error, may_have_arrived } = line;
        let result = if let Some(reason) = error {
            let has_response = status.is_some() || !headers.is_empty() || body.is_some();
            ensure!(!has_response, "a call with an `error` has no `status`, `headers` or `body`");
            let may_have_arrived = may_have_arrived.unwrap_or(true);
            Err(CallFailure { reason, status: None, may_have_arrived })
        } else {
            ensure!(may_have_arrived.is_none(), "`may_have_arrived` needs an `error`");
            let status = status.unwrap_or(200);
            ensure!((200..600).contains(&status), "status must be 200 to 599, got {status}");
            let headers = headers.into_iter().map(|(name, value)| (name.to_lowercase(), value.0));
            let body = body.map(|body| body.0).unwrap_or_default();
            Ok(CallResponse { status, headers: headers.collect(), body })
        };
        let response = Self { name: respond, key: key.map(|key| key.0), result };
        ensure!(
            !response.is_compressed(),
            "the broker decompresses a response before the handler gets it; supply the plain body, without content-encoding"
        );
        Ok(response)
    }
}

fn from_json<T: DeserializeOwned>(line: &str) -> Result<T> {
    serde_json::from_str(line).map_err(|error| {
        let hint = if error.is_eof() { "; write each step on one line" } else { "" };
        anyhow!("{}{hint}", in_line(&error))
    })
}

fn parse_time(value: &Value) -> Option<Timestamp> {
    value.as_u64().map(Timestamp).or_else(|| Timestamp::from_rfc3339(value.as_str()?))
}

impl Keys {
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(one) => *key == one[..],
            Self::Prefix(prefix) => key.starts_with(prefix),
        }
    }
}

impl Target {
    /// Returns the time to which this target moves a clock that is at `from`.
    pub(super) fn time(self, from: Timestamp) -> Timestamp {
        match self {
            Self::By(ms) => from.plus_ms(ms),
            Self::To(time) => time,
        }
    }
}

impl TryFrom<Value> for Target {
    type Error = anyhow::Error;

    fn try_from(value: Value) -> Result<Self> {
        let duration = value.as_str().and_then(parse_duration).map(Self::By);
        duration.or_else(|| parse_time(&value).map(Self::To)).with_context(|| {
            format!(
                "expected a duration such as \"90s\", a time in RFC 3339, or milliseconds since 1970, got {value}"
            )
        })
    }
}

impl TryFrom<Box<RawValue>> for Content {
    type Error = anyhow::Error;

    fn try_from(raw: Box<RawValue>) -> Result<Self> {
        let source = raw.get();
        let fields = serde_json::from_str::<Fields>(source);
        if source.starts_with('"') || fields.is_ok_and(|fields| fields.keys().eq(["base64"])) {
            return Ok(Self(serde_json::from_value::<BytesJson>(source.parse()?)?.0));
        }
        Ok(Self(Bytes::copy_from_slice(source.as_bytes())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_text_bytes_or_json() {
        for (json, expected) in [
            (r#""a\n""#, Some(&b"a\n"[..])),
            (r#"{"base64":"/w=="}"#, Some(&[0xff][..])),
            (r#"{"b": 1.0, "base64": 2}"#, Some(&br#"{"b": 1.0, "base64": 2}"#[..])),
            ("null", None),
        ] {
            let step = Step::parse(&format!(r#"{{"topic":"t","value":{json}}}"#)).unwrap();
            let Step::Record { record, .. } = step else { panic!("{json} is not a record") };
            assert_eq!(record.value.as_deref(), expected, "{json}");
        }
    }

    #[test]
    fn an_invalid_step_is_rejected() {
        for (line, expected) in [
            ("[]", "a step must be"),
            (r#"{"user":"ada"}"#, "a step must be"),
            (r#"{"topic":"t""#, "at column 12; write each step on one line"),
            (r#"{"topic":"t"}"#, "missing field `value`"),
            (r#"{"topic":"t","value":1,"advance_time":"1s"}"#, "unknown field `advance_time`"),
            (r#"{"topic":"t","value":1,"create_ts":"1s"}"#, "`create_ts` must be"),
            (r#"{"topic":"t","value":{"base64":"?"}}"#, "invalid base64"),
            (r#"{"advance_time":"soon"}"#, "got \"soon\""),
            (r#"{"advance_time":null}"#, "cannot advance to null"),
            (r#"{"respond":"*","status":42}"#, "got 42"),
            (r#"{"respond":"*","status":500,"error":"x"}"#, "has no `status`"),
            (r#"{"respond":"*","may_have_arrived":false}"#, "needs an `error`"),
            (
                r#"{"respond":"*","headers":[["Content-Encoding","br"]],"body":"x"}"#,
                "the plain body",
            ),
            (r#"{"read_state":"k"}"#, "an object with `key`"),
            (r#"{"read_state":{"name":"k"}}"#, "unknown field `name`"),
            (r#"{"read_state":{"key":"k","prefix":""}}"#, "mutually exclusive"),
        ] {
            let error = Step::parse(line).err().unwrap().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
