//! The forms of single values in a project file, such as durations, sizes and names.
//!
//! A [`Form`] defines how one kind of value is read, written and described in the JSON Schema.
//! These forms use the same parsers as the flags of the `logmill` command.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use logmill_model::{
    Backoff, CronName, DedupeScope, DedupeWindow, DeliverySpec, DeploymentName, EventTime,
    ExchangeKind, FailureAction, FanOutSubscriber, FilterPolicyScope, Grant, Idempotency,
    IdempotencyKeys, IdempotencyScope, KafkaChange, KafkaSettings, MisplacedKeys, MissedRuns,
    OnExpired, OnFull, OnUnprocessed, Order, OutputGrant, Overflow, Pointer, ProjectName, Rate,
    RecordSize, RepeatRule, RetentionLimit, StartPosition, TokenName, TopicName, Unrouted,
    WebhookScheme, World, format_duration, limits,
};
use serde_json::{Value as Json, json};
use toml_edit::Item;

use super::form::{Context, Definitions, Form, inline_table, or};
use super::syntax::{Invalid, Node, as_table, check_keys, has_variables};
use super::variables::{escape, substitute};
use crate::values::{self, SecretSource, WebhookHeaderValue};
use crate::{EntryPoint, format_size, parse_bytes, parse_ms};

// Each of these constants lists the JSON Schema types in which a kind of value may be written. All
// include `string`, because only a string can hold a variable.
const TEXT: &[&str] = &["string"];
const INTEGER: &[&str] = &["integer", "string"];
const BOOLEAN: &[&str] = &["boolean", "string"];
const ANY: &[&str] = &["string", "integer", "number", "boolean"];

/// Implements [`Form`] for single values. A row is `Form [=> Value], TYPES, "what is expected" [,
/// parse [, format]];`.
///
/// With `=> Value`, the macro also defines the marker type `Form`; otherwise `Form` is the value's
/// own type. `parse` and `format` default to `FromStr` and `Display`.
macro_rules! scalars {
    ($(
        $form:ident $(=> $value:ty)?, $types:ident, $expected:literal $(, $parse:expr $(, $format:expr)?)?;
    )*) => {$(
        $(#[doc = concat!("The form of a `", stringify!($value), "` that is written as ", $expected, ".")] pub(super) enum $form {})?

        impl Form for $form {
            type Value = or!([$($value)?] Self);

            fn read(node: &Node<'_>, context: Context<'_>) -> Result<Self::Value, Invalid> {
                read_scalar::<Self::Value, _>(node, context, $types, $expected, or!([$($parse)?] str::parse))
            }

            fn write(value: &Self::Value) -> Item {
                let format: fn(&Self::Value) -> String = or!([$($($format)?)?] ToString::to_string);
                write_scalar(&format(value), $types)
            }

            fn schema(_: &mut Definitions) -> Json {
                scalar_schema($types)
            }
        }
    )*};
}

scalars! {
    String, TEXT, "text";
    PathBuf, TEXT, "a path", str::parse, |path| path.display().to_string();
    EntryPoint, TEXT, "a file such as app.py or src/index.ts, optionally followed by :NAME";
    bool, BOOLEAN, "true or false";
    u32, INTEGER, "a whole number", |text| number(text, 0, u32::MAX);
    u64, INTEGER, "a whole number", |text| number(text, 0, u64::MAX);
    u16, INTEGER, "a whole number", |text| number(text, 0, u16::MAX);
    u8, INTEGER, "a whole number", |text| number(text, 0, u8::MAX);
    TopicName, TEXT, "a topic name";
    DeploymentName, TEXT, "a deployment name";
    CronName, TEXT, "the name of a cron entry";
    TokenName, TEXT, "a token name";
    World, TEXT, "consumer, router or filter";
    Order, TEXT, "partition, key or none";
    OnFull, TEXT, "drop-oldest or reject";
    MissedRuns, TEXT, "all or latest";
    OnUnprocessed, TEXT, "wait or drop";
    OnExpired, TEXT, "drop or dead-letter";
    Overflow, TEXT, "drop-head, reject-publish or reject-publish-dlx";
    DedupeScope, TEXT, "queue or key";
    ExchangeKind, TEXT, "direct, fanout, topic or headers";
    SubscriptionArn => FanOutSubscriber, TEXT, "the ARN of a subscription",
        |arn| FanOutSubscriber::parse(&format!("sns sqs envelope {arn}")).ok_or("expected arn:aws:sns:REGION:ACCOUNT:TOPIC:ID"),
        FanOutSubscriber::arn;
    FailureAction, TEXT, "dead-letter or drop";
    FilterPolicyScope, TEXT, "MessageAttributes or MessageBody";
    Unrouted, TEXT, "keep or refuse", values::parse_unrouted;
    Backoff, TEXT, "a backoff such as fixed:1s", str::parse, |backoff| format!("{backoff:#}");
    Rate, TEXT, "a rate such as 100/m";
    RepeatRule, TEXT, "a rule such as header:Idempotency-Key,24h";
    Grant, TEXT, "RIGHT:KIND:PATTERN";
    Idempotency, TEXT, "header:NAME, key, json:/pointer or none";
    IdempotencyKeys, TEXT, "per-topic or shared";
    IdempotencyScope, TEXT, "topic or key";
    EventTime, TEXT, "create-time, header:NAME, json:/pointer, upstream or none";
    MisplacedKeys, TEXT, "halt, dead-letter or allow";
    StartPosition, INTEGER, "earliest, latest, an offset, @TIME or -DURATION";
    OutputGrant, TEXT, "[ALIAS=]TOPIC", str::parse, format_output;
    ConfigValue => String, ANY, "text, a number or a boolean";
    ProjectText => String, TEXT, "a project name", checked::<ProjectName>;
    TopicText => String, TEXT, "a topic name", checked::<TopicName>;
    PointerText => String, TEXT, "a JSON pointer such as /id", checked::<Pointer>;
    Partitions => u32, INTEGER, "a number of partitions", |text| number(text, 1, limits::PARTITIONS_MAX);
    Count => u32, INTEGER, "a whole number, or unlimited",
        values::parse_count, |count| DeliverySpec::format_count(*count);
    Millis => u64, TEXT, "a duration such as 30s", parse_ms, |ms| format_duration(*ms);
    Size => u64, INTEGER, "a size such as 64MiB", parse_bytes, |bytes| format_size(*bytes);
    ByteRate => NonZeroU64, INTEGER, "a positive size such as 10MiB",
        values::parse_byte_rate, |bytes| format_size(bytes.get());
    TimeLimit => RetentionLimit, TEXT, "a duration such as 7d, or unlimited", values::parse_time_limit,
        |limit| limit.value().map_or_else(|| "unlimited".to_owned(), format_duration);
    SizeLimit => RetentionLimit, INTEGER, "a size such as 1GiB, or unlimited", values::parse_size_limit,
        |limit| limit.value().map_or_else(|| "unlimited".to_owned(), format_size);
    Window => DedupeWindow, TEXT, "a duration such as 5m, or off", values::parse_window,
        |window| window.value().map_or_else(|| "off".to_owned(), format_duration);
    MaxRecordSize => RecordSize, INTEGER, "a size such as 64MiB", |text| parse_bytes(text).map(RecordSize::Of),
        |size| format_size(size.value().unwrap_or(limits::VALUE_BYTES_DEFAULT as u64));
    Idle => u64, TEXT, "a duration such as 1m, or never", values::parse_idle,
        |ms| if *ms == 0 { "never".to_owned() } else { format_duration(*ms) };
    WebhookKey => Option<Pointer>, TEXT, "a JSON pointer such as /id, or off",
        |text| values::parse_webhook_key(text).map(Option::<Pointer>::from),
        |pointer| pointer.as_ref().map_or_else(|| "off".to_owned(), Pointer::to_string);
    WebhookOrder => Order, TEXT, "partition or key", values::parse_webhook_order;
}

/// The form of a topic's `webhook_secret`: `SCHEME:env:VARIABLE`, `SCHEME:file:PATH` or `off`.
pub(super) enum WebhookSecret {}

impl Form for WebhookSecret {
    type Value = Option<(WebhookScheme, SecretSource)>;

    fn read(node: &Node<'_>, context: Context<'_>) -> Result<Self::Value, Invalid> {
        let expected = "SCHEME:env:VARIABLE, SCHEME:file:PATH or off";
        let source = |secret: Self::Value| Some(secret?.1);
        read_with_source(node, context, expected, values::parse_webhook_secret, source)
    }

    fn write(secret: &Self::Value) -> Item {
        let text = secret.as_ref().map(|(scheme, source)| format!("{scheme}:{source}"));
        write_scalar(text.as_deref().unwrap_or("off"), TEXT)
    }
}

impl Form for KafkaSettings {
    type Value = Self;

    fn read(table: &Node<'_>, context: Context<'_>) -> Result<Self, Invalid> {
        let mut settings = Self::default();
        for (spanned_key, node) in as_table(table)? {
            let key: &str = spanned_key.get_ref();
            if node.get_ref().is_table() {
                let what = "put the name of a Kafka setting in quotes, as in \"segment.ms\"";
                return Err(Invalid::at(spanned_key, what));
            }
            let change = |value: Option<String>| KafkaChange::from([(key.to_owned(), value)]);
            // Resetting the setting checks only its name, so that an unknown name is reported at the key.
            settings.changed(&change(None)).map_err(|error| Invalid::at(spanned_key, error))?;

            let value = ConfigValue::read(node, context)?;
            settings = match settings.changed(&change(Some(value))) {
                Ok(changed) => changed,
                // The error quotes the value, and a variable may hold a secret.
                Err(_) if has_variables(node) => {
                    let message =
                        format!("invalid value of {key} after its variables are replaced");
                    return Err(Invalid::at(node, message));
                }
                Err(error) => return Err(Invalid::at(node, error)),
            };
        }
        Ok(settings)
    }

    fn write(settings: &Self) -> Item {
        <BTreeMap<String, ConfigValue> as Form>::write(&settings.0)
    }

    fn schema(definitions: &mut Definitions) -> Json {
        <BTreeMap<String, ConfigValue> as Form>::schema(definitions)
    }
}

/// The form of a module's secret: `env:VARIABLE` or `file:PATH` on the broker's machine.
pub(super) enum ModuleSecret {}

impl Form for ModuleSecret {
    type Value = String;

    fn read(node: &Node<'_>, context: Context<'_>) -> Result<String, Invalid> {
        let source = |text: String| SecretSource::parse(&text).ok()?;
        read_with_source(node, context, "env:VARIABLE or file:PATH", str::parse, source)
    }

    fn write(text: &String) -> Item {
        write_scalar(text, TEXT)
    }
}

impl Form for WebhookHeaderValue {
    type Value = Self;

    fn read(node: &Node<'_>, context: Context<'_>) -> Result<Self, Invalid> {
        let expected = "text, which may end with env:VARIABLE or file:PATH";
        read_with_source(node, context, expected, str::parse, |value: Self| value.secret)
    }

    fn write(value: &Self) -> Item {
        write_scalar(&value.to_string(), TEXT)
    }
}

/// Reads a value that may name the source of a secret, which `source` extracts.
///
/// Only the file itself may say whether the source is an environment variable or a file, since a
/// `${VARIABLE}` may hold untrusted text. So the value is read a second time with a harmless text
/// for every variable, and is rejected if that changes the kind of source.
fn read_with_source<T: Clone, E: Display>(
    node: &Node<'_>,
    context: Context<'_>,
    expected: &str,
    parse: fn(&str) -> Result<T, E>,
    source: fn(T) -> Option<SecretSource>,
) -> Result<T, Invalid> {
    let value = read_scalar(node, context, TEXT, expected, parse)?;
    let placeholders = Context { variables: &|_| Some("X".to_owned()), ..context };
    let literal = read_scalar(node, placeholders, TEXT, expected, parse);
    let kind = |value: T| source(value).as_ref().map(std::mem::discriminant);
    if literal.ok().and_then(kind) != kind(value.clone()) {
        let what = "a variable changes the source of a secret; write env: or file: in the file";
        return Err(Invalid::at(node, what));
    }
    Ok(value)
}

/// Reads a single value: checks that it has one of the JSON Schema `types`, replaces its variables,
/// and parses it. `expected` describes a valid value in errors.
fn read_scalar<T, E: Display>(
    node: &Node<'_>,
    context: Context<'_>,
    types: &[&str],
    expected: &str,
    parse: fn(&str) -> Result<T, E>,
) -> Result<T, Invalid> {
    let written = written(node, context, types, expected)?;
    let text = substitute(&written, context.variables).map_err(|error| Invalid::at(node, error))?;
    match parse(&text) {
        Ok(value) => Ok(value),
        // Parsers quote their input, and a variable may hold a secret.
        Err(_) if has_variables(node) => {
            let message =
                format!("invalid value after its variables are replaced; expected {expected}");
            Err(Invalid::at(node, message))
        }
        Err(error) => Err(Invalid::at(node, error)),
    }
}

/// Returns the text of a single value, with its variables not yet replaced. The value must have one of the JSON
/// Schema `types`; `expected` describes it in the error.
fn written<'a>(
    node: &'a Node<'_>,
    context: Context<'_>,
    types: &[&str],
    expected: &str,
) -> Result<Cow<'a, str>, Invalid> {
    match context.file.scalar(node) {
        Some(scalar) if types.contains(&scalar.json_type) => Ok(scalar.text),
        Some(_) if types == TEXT => {
            Err(Invalid::at(node, format!("expected {expected}, in quotes")))
        }
        _ => Err(Invalid::at(node, format!("expected {expected}"))),
    }
}

/// Writes `text` as a TOML integer or boolean if `types` prefers that and the text is one.
/// Otherwise it becomes a string, with any `${` escaped.
fn write_scalar(text: &str, types: &[&str]) -> Item {
    match (text.parse::<i64>(), text.parse::<bool>()) {
        (Ok(number), _) if types == INTEGER => toml_edit::value(number),
        (_, Ok(boolean)) if types == BOOLEAN => toml_edit::value(boolean),
        _ => toml_edit::value(escape(text)),
    }
}

/// Returns the JSON Schema of a value that may have any of these `types`.
fn scalar_schema(types: &[&str]) -> Json {
    match types {
        [only] => json!({"type": only}),
        _ => json!({"type": types}),
    }
}

/// Parses a whole number between `min` and `max`, including both.
fn number<T: FromStr + PartialOrd + Display + Copy>(
    text: &str,
    min: T,
    max: T,
) -> Result<T, String> {
    let number = text.parse::<T>().ok().filter(|number| (min..=max).contains(number));
    number.ok_or_else(|| format!("must be a whole number between {min} and {max}, got {text:?}"))
}

/// Checks that `text` parses as a `T`, and returns the text itself.
fn checked<T: FromStr>(text: &str) -> Result<String, T::Err> {
    text.parse::<T>().map(|_| text.to_owned())
}

/// Formats an output topic as `[ALIAS=]TOPIC`.
fn format_output(OutputGrant { alias, topic }: &OutputGrant) -> String {
    alias.as_ref().map_or_else(|| topic.to_string(), |alias| format!("{alias}={topic}"))
}

/// The form of a shell command. Its variables are left for the shell to replace.
pub(super) enum Command {}

impl Form for Command {
    type Value = String;

    fn read(node: &Node<'_>, context: Context<'_>) -> Result<String, Invalid> {
        written(node, context, TEXT, "a command").map(Cow::into_owned)
    }

    fn write(command: &String) -> Item {
        toml_edit::value(command)
    }
}

/// The form of arbitrary bytes: text, or `{ base64 = "…" }`.
pub(super) enum Binary {}

impl Form for Binary {
    type Value = Vec<u8>;

    fn read(node: &Node<'_>, context: Context<'_>) -> Result<Vec<u8>, Invalid> {
        let Some(encoded) = node.get_ref().get("base64") else {
            let expected = "text or { base64 = \"…\" }";
            return read_scalar(node, context, TEXT, expected, str::parse::<String>)
                .map(String::into_bytes);
        };
        check_keys(node, &["base64"])?;
        read_scalar(encoded, context, TEXT, "base64", |text| {
            BASE64_STANDARD.decode(text).map_err(|_| "invalid base64")
        })
    }

    fn write(bytes: &Vec<u8>) -> Item {
        match std::str::from_utf8(bytes) {
            Ok(text) => write_scalar(text, TEXT),
            Err(_) => inline_table([("base64", toml_edit::value(BASE64_STANDARD.encode(bytes)))]),
        }
    }

    fn schema(_: &mut Definitions) -> Json {
        json!({
            "type": ["string", "object"],
            "properties": {
                "base64": {"type": "string", "description": "The bytes in standard base64, with padding."}
            },
            "required": ["base64"],
            "additionalProperties": false
        })
    }
}
