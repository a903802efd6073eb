//! Translates the arguments of AMQP queues, exchanges, bindings and consumers to Logmill's
//! settings. This module performs no IO.
//!
//! An argument that RabbitMQ defines is either honored or rejected. Other arguments belong to the
//! application, and have no effect. If their names start with `x-`, they are stored for display: as
//! *annotations* of a queue's deployment, or as *labels* of an exchange's topic. Both are named
//! texts that the engine does not read.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

use amq_protocol::protocol::queue;
use amq_protocol::types::{AMQPValue, FieldTable};
use logmill_model::limits::VALUE_BYTES_MAX;
use logmill_model::{
    Annotations, Backoff, DeadLetterRoute, DeliverySpec, DeploymentSpec, Exchange, ExchangeKind,
    ExchangeRef, FailureAction, ForeignName, ModuleLimits, Overflow, RecordConditions, RouteTarget,
    TopicLabels, Update, World,
};
use logmill_service::QueueDeclaration;

use crate::error::{Code, Error, Result};
use crate::frame::check_name;
use crate::limits::EXPIRY_MS_MAX;
use crate::message::readable;
use crate::properties::{as_bytes, as_integer};

/// The prefix of the annotations that record what a client has declared for a queue or binding.
pub(crate) const PREFIX: &str = "amqp.";
/// The annotation with the client's name for a queue. Only a queue that was declared over AMQP has
/// it.
const NAME: &str = "amqp.name";
/// The annotation with the `durable` flag of a queue's declaration, which a redeclaration must
/// repeat.
const DURABLE: &str = "amqp.durable";
/// The annotation that a queue has if it was declared with `x-queue-type=quorum`. It lacks
/// [`PREFIX`], since a redeclaration need not repeat the argument.
pub(crate) const QUORUM: &str = "amqp-quorum";
/// The annotation with a queue's `x-consumer-timeout`, in milliseconds. As in RabbitMQ 3.13, a
/// redeclaration need not repeat the argument.
const CONSUMER_TIMEOUT: &str = "amqp-consumer-timeout-ms";
/// The prefix of the annotations and labels with the arguments that RabbitMQ does not define.
const UNKNOWN_PREFIX: &str = "amqp.argument.";
/// The name prefixes of the arguments of queues and consumers that RabbitMQ defines, and Logmill
/// lacks.
const UNSUPPORTED: [&str; 7] = [
    "x-credit",
    "x-delayed-retry-",
    "x-initial-cluster-size",
    "x-max-age",
    "x-max-length-bytes",
    "x-priority",
    "x-stream-",
];
/// The shortest `x-expires` that takes effect, in milliseconds; a shorter one is raised to this.
/// RabbitMQ also promises only that an unused queue lasts at least as long as requested.
const EXPIRES_MS_MIN: u64 = 1000;
/// The shortest consumer timeout, in milliseconds. RabbitMQ checks only once a minute, so consumers
/// that work there may have a timeout that no client could meet.
const CONSUMER_TIMEOUT_MS_MIN: u64 = 1000;
/// The highest `x-delivery-limit`. That argument counts redeliveries, so it is one less than the
/// number of attempts.
const DELIVERY_LIMIT_MAX: u32 = DeliverySpec::ATTEMPTS_MAX - 1;

/// Parses the type of an exchange. As in RabbitMQ, an invalid type closes the connection, and a
/// plugin's type, which starts with `x-`, closes only the channel.
pub(crate) fn exchange_kind(name: &str) -> Result<ExchangeKind> {
    let unknown = || format!("unknown exchange type '{name}'");
    match name.parse().ok() {
        Some(kind) => Ok(kind),
        None if name.starts_with("x-") => Err(Code::PreconditionFailed
            .error(format!("{}; Logmill supports direct, fanout, topic and headers", unknown()))),
        None => Err(Code::CommandInvalid.error(unknown())),
    }
}

/// Converts the routing `key` and the `arguments` of a binding to the conditions that select its
/// messages. `kind` is the type of its source exchange.
pub(crate) fn conditions(
    kind: ExchangeKind,
    key: &str,
    arguments: &FieldTable,
) -> Result<RecordConditions> {
    let mut conditions = RecordConditions::default();
    let has_wildcard = key.split('.').any(|word| matches!(word, "*" | "#"));
    match kind {
        ExchangeKind::Fanout => {}
        ExchangeKind::Topic if key == "#" => {}
        ExchangeKind::Topic if has_wildcard => conditions.pattern = Some(key.to_owned()),
        ExchangeKind::Direct | ExchangeKind::Topic => conditions.key = Some(key.to_owned()),
        ExchangeKind::Headers => conditions.expression = headers_expression(arguments)?,
    }
    Ok(conditions)
}

/// Converts the arguments of a binding from a headers exchange to an expression in the Common
/// Expression Language (CEL). Returns `None` if the binding matches every message.
///
/// Plain header conditions would not do, since they cannot distinguish 1 from "1", or test for
/// presence. The expression has few spaces, because its size is limited.
fn headers_expression(arguments: &FieldTable) -> Result<Option<String>> {
    let mode = arguments.inner().get("x-match").map(|value| text("x-match", value)).transpose()?;
    let mode = mode.unwrap_or("all");
    if !["all", "any", "all-with-x", "any-with-x"].contains(&mode) {
        return Err(invalid("x-match", "all, any, all-with-x or any-with-x"));
    }
    let is_any = mode.starts_with("any");
    let with_x = mode.ends_with("-with-x");

    let mut terms = Vec::new();
    for (name, value) in arguments.inner() {
        let name = name.as_str();
        if name == "x-match" || (name.starts_with("x-") && !with_x) {
            continue;
        }
        let name = quote(name);
        if matches!(value, AMQPValue::Void) {
            terms.push(format!("{name} in fields"));
            continue;
        }

        let simple = readable(value)
            .and_then(|(bytes, data_type)| Some((String::from_utf8(bytes).ok()?, data_type)));
        let Some((value, data_type)) = simple else {
            return Err(Error::unsupported(
                "bindings on arrays, tables, decimals or binary values",
            ));
        };
        let literal = match data_type {
            None => quote(&value),
            // An integer literal has only 64 bits.
            Some("Number") if !value.contains('.') && value.parse::<i64>().is_err() => value + ".0",
            Some(_) => value,
        };
        terms.push(format!("{name} in fields&&fields[{name}]=={literal}"));
    }

    Ok(match (terms.is_empty(), is_any) {
        (true, true) => Some("false".to_owned()),
        (true, false) => None,
        (false, true) => Some(terms.join("||")),
        (false, false) => Some(terms.join("&&")),
    })
}

/// Returns `text` as a CEL string literal.
fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        if character.is_control() || matches!(character, '"' | '\\') {
            quoted.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            quoted.push(character);
        }
    }
    quoted + "\""
}

/// Returns the error for the argument `name`, whose value is not what `expected` describes.
fn invalid(name: &str, expected: &str) -> Error {
    Code::PreconditionFailed.error(format!("invalid arg '{name}': must be {expected}"))
}

fn unsupported_argument(name: &str) -> Error {
    Code::PreconditionFailed.error(format!("Logmill does not support the argument {name}"))
}

/// Returns the `value` of the argument `name` as text. Fails unless it is a string or byte array
/// with valid UTF-8.
fn text<'a>(name: &str, value: &'a AMQPValue) -> Result<&'a str> {
    let text = as_bytes(value).and_then(|bytes| str::from_utf8(bytes).ok());
    text.ok_or_else(|| invalid(name, "a string"))
}

/// Returns the `value` of the argument `name` as an integer, or an error unless it is one within
/// `range`.
fn number<T>(name: &str, value: &AMQPValue, range: RangeInclusive<T>) -> Result<T>
where
    T: TryFrom<i64> + PartialOrd + Display,
{
    let number = as_integer(value).and_then(|number| T::try_from(number).ok());
    let expected =
        || invalid(name, &format!("an integer from {} to {}", range.start(), range.end()));
    number.filter(|number| range.contains(number)).ok_or_else(expected)
}

/// Whether RabbitMQ defines the queue or consumer argument `name`, and Logmill lacks its feature.
fn is_unsupported(name: &str) -> bool {
    UNSUPPORTED.iter().any(|start| name.starts_with(start))
}

/// Returns the name and the value of the annotation or label that stores an application's own
/// argument, or `None` unless its name starts with `x-`. A value that has no text form, such as a
/// table, is stored as empty.
fn stored_argument(name: &str, value: &AMQPValue) -> Option<(String, String)> {
    if !name.starts_with("x-") {
        return None;
    }
    let text = readable(value).map(|(bytes, _)| String::from_utf8_lossy(&bytes).into_owned());
    Some((format!("{UNKNOWN_PREFIX}{name}"), text.unwrap_or_default()))
}

/// Returns the `alternate-exchange` among the arguments of an exchange, if any. RabbitMQ defines no
/// other argument for the supported exchange types.
pub(crate) fn alternate_exchange(arguments: &FieldTable) -> Result<Option<&str>> {
    const NAME: &str = "alternate-exchange";
    match arguments.inner().get(NAME).map(|value| text(NAME, value)).transpose()? {
        Some("") => Err(invalid(NAME, "an exchange other than the default one")),
        alternate => Ok(alternate),
    }
}

/// Returns the labels that store the `x-` arguments of an exchange, which have no effect.
pub(crate) fn exchange_labels(arguments: &FieldTable) -> TopicLabels {
    let all = arguments.inner().iter();
    TopicLabels(all.filter_map(|(name, value)| stored_argument(name.as_str(), value)).collect())
}

/// Converts an `x-consumer-timeout` to a duration, limited to the range that the broker supports.
fn consumer_timeout_from_ms(ms: u64) -> Duration {
    Duration::from_millis(ms.clamp(CONSUMER_TIMEOUT_MS_MIN, EXPIRY_MS_MAX))
}

/// Returns how long a delivery of the queue with these annotations may stay unacknowledged, or
/// `None` for no limit.
pub(crate) fn queue_consumer_timeout(annotations: &Annotations) -> Option<Duration> {
    annotations.get(CONSUMER_TIMEOUT)?.parse().ok().map(consumer_timeout_from_ms)
}

/// Validates the arguments of `basic.consume`, and returns the consumer's `x-consumer-timeout`, if
/// any. That replaces the timeout of its queue.
pub(crate) fn consumer_timeout(arguments: &FieldTable) -> Result<Option<Duration>> {
    let mut timeout = None;
    for (name, value) in arguments.inner() {
        match name.as_str() {
            "x-priority" if as_integer(value) == Some(0) => {}
            name @ "x-consumer-timeout" => {
                timeout = Some(consumer_timeout_from_ms(number(name, value, 0..=u64::MAX)?));
            }
            name if is_unsupported(name) => return Err(unsupported_argument(name)),
            _ => {}
        }
    }
    Ok(timeout)
}

/// Converts a `queue.declare` of the queue `name` to the declaration of a Logmill queue.
/// `namespace` is the part that the client's virtual host adds to Logmill names. Fails for an
/// invalid or unsupported argument.
pub(crate) fn queue_declaration(
    namespace: &str,
    name: &str,
    declare: &queue::Declare,
) -> Result<QueueDeclaration> {
    check_name("the name of a queue", name)?;
    let mut queue = QueueDeclaration::new(ForeignName::Queue(name).deployment(namespace));
    let is_durable = declare.durable && !declare.exclusive;
    queue.is_exclusive = declare.exclusive;
    queue.policy.max_record_bytes = Some(VALUE_BYTES_MAX as u64);

    let patch = &mut queue.patch;
    patch.auto_delete = Some(declare.auto_delete);
    // As in RabbitMQ, a durable queue forgets its consumers in a restart, and so keeps its records.
    patch.survives_restart = Some(declare.auto_delete && is_durable);
    let mut annotate =
        |name: &str, value: String| patch.annotations.insert(name.to_owned(), Some(value));
    annotate(NAME, name.to_owned());
    annotate(DURABLE, is_durable.to_string());

    let mut max_attempts = DeliverySpec::UNLIMITED;
    let mut exchange = None;
    let mut key = None;
    for (argument, value) in declare.arguments.inner() {
        let argument = argument.as_str();
        match argument {
            "x-message-ttl" => {
                patch.ttl_ms = Some(Update::Set(number(argument, value, 0..=EXPIRY_MS_MAX)?));
            }
            "x-expires" => {
                let ms = number(argument, value, 1..=EXPIRY_MS_MAX)?;
                patch.expires_ms = Some(Update::Set(ms.max(EXPIRES_MS_MIN)));
            }
            "x-delivery-limit" if as_integer(value).is_some_and(|limit| limit < 0) => {}
            "x-delivery-limit" => {
                let limit = number(argument, value, 0..=DELIVERY_LIMIT_MAX)?;
                max_attempts = limit + 1;
            }
            "x-consumer-timeout" => {
                let ms = number(argument, value, 0..=u64::MAX)?.to_string();
                annotate(CONSUMER_TIMEOUT, ms);
            }
            "x-dead-letter-exchange" => exchange = Some(text(argument, value)?),
            "x-dead-letter-routing-key" => key = Some(text(argument, value)?),
            "x-queue-type" if text(argument, value)? == "quorum" => {
                annotate(QUORUM, "true".to_owned());
            }
            "x-max-priority" => patch.max_priority = Some(number(argument, value, 0..=u8::MAX)?),
            "x-max-length" => {
                patch.max_length = Some(Update::Set(number(argument, value, 0..=u64::MAX)?));
            }
            "x-overflow" => {
                let modes = || invalid(argument, "drop-head, reject-publish or reject-publish-dlx");
                patch.overflow = Some(text(argument, value)?.parse().map_err(|_| modes())?);
            }
            "x-single-active-consumer" => {
                let flag = value.as_bool().ok_or_else(|| invalid(argument, "a boolean"))?;
                patch.single_active_consumer = Some(flag);
            }
            _ if is_always_met(argument, value)? => {}
            _ => {
                if let Some((name, text)) = stored_argument(argument, value) {
                    annotate(&name, text);
                }
            }
        }
    }

    match (exchange, key) {
        (Some(exchange), key) => {
            check_name("the name of an exchange", exchange)?;
            check_name("a routing key", key.unwrap_or_default())?;
            let route = DeadLetterRoute::for_exchange(namespace, name, exchange, key);
            patch.route = Some(Update::Set(route.into()));
        }
        (None, None) => patch.on_failure = Some(FailureAction::Drop),
        (None, Some(_)) => {
            return Err(invalid("x-dead-letter-routing-key", "used with x-dead-letter-exchange"));
        }
    }
    patch.max_attempts = Some(max_attempts);
    patch.backoff = Some(Backoff::Fixed(0));
    Ok(queue)
}

/// Whether the queue argument `name` is one of RabbitMQ's that needs no setting, since every queue
/// already behaves as requested. False for an argument that RabbitMQ does not define for queues.
/// Fails for an invalid or unsupported one.
fn is_always_met(name: &str, value: &AMQPValue) -> Result<bool> {
    let allowed: &[&str] = match name {
        "x-queue-type" if text(name, value)? == "stream" => {
            return Err(unsupported_argument("x-queue-type=stream"));
        }
        "x-queue-type" => &["classic", "quorum"],
        "x-dead-letter-strategy" => &["at-most-once", "at-least-once"],
        "x-queue-mode" => &["default", "lazy"],
        // These tune RabbitMQ's storage and replication.
        "x-queue-version" => return number(name, value, 1..=2_i64).map(|_| true),
        "x-quorum-initial-group-size" | "x-quorum-target-group-size" => {
            return number(name, value, 1..=i64::MAX).map(|_| true);
        }
        "x-max-in-memory-length" | "x-max-in-memory-bytes" => {
            return number(name, value, 0..=i64::MAX).map(|_| true);
        }
        "x-queue-master-locator" | "x-queue-leader-locator" => {
            return text(name, value).map(|_| true);
        }
        // This is an argument of consumers, so on a queue it is the application's own.
        "x-priority" => return Ok(false),
        _ if is_unsupported(name) => return Err(unsupported_argument(name)),
        _ => return Ok(false),
    };
    if allowed.contains(&text(name, value)?) {
        return Ok(true);
    }
    Err(invalid(name, &allowed.join(" or ")))
}

/// Returns the settings that a new queue with this declaration would have.
pub(crate) fn declared_settings(queue: &QueueDeclaration) -> DeploymentSpec {
    let mut settings = DeploymentSpec::new(&queue.name, World::Queue);
    let applied = queue.patch.apply(&queue.name, &mut settings, &mut ModuleLimits::default());
    applied.expect("a declaration has only settings of a queue");
    settings
}

/// Removes from a queue's settings the annotations that record its declaration. Clients can then
/// redeclare it without its arguments, like a queue that was not created over AMQP.
pub(crate) fn forget_declaration(settings: &mut DeploymentSpec) {
    settings.annotations.retain(|name, _| name != NAME && name != DURABLE);
}

/// Fails unless the settings that a client has `received` in a redeclaration match the `current`
/// ones of the queue, which `resource` names in the error.
///
/// If the queue was not created over AMQP, the declaration may omit arguments, and have either
/// value of `durable`.
pub(crate) fn check_queue(
    resource: &str,
    namespace: &str,
    received: &DeploymentSpec,
    current: &DeploymentSpec,
) -> Result<()> {
    let is_foreign = !current.annotations.contains_key(NAME);
    let exchange = received.dead_letter_route().map(DeadLetterRoute::target_name);
    let arguments = |settings: &DeploymentSpec| {
        let route = settings.dead_letter_route();
        let lifetime = settings.queue_lifetime();
        let attempts = settings.delivery().map(|delivery| delivery.max_attempts);
        let attempts = attempts.filter(|max| *max != DeliverySpec::UNLIMITED);
        let queue = settings.queue();
        let priority = queue.map(|queue| queue.max_priority).filter(|max| *max > 0);
        let overflow = queue.map(|queue| queue.overflow).filter(|mode| *mode != Overflow::DropHead);
        let is_single = queue.is_some_and(|queue| queue.single_active_consumer);
        let durable = if is_foreign { None } else { settings.annotations.get(DURABLE).cloned() };
        [
            ("durable", durable),
            ("auto_delete", lifetime.auto_delete.then(|| "true".to_owned())),
            ("x-message-ttl", settings.queue_ttl_ms().map(|ms| ms.to_string())),
            ("x-expires", lifetime.expires_ms.map(|ms| ms.to_string())),
            ("x-delivery-limit", attempts.map(|max| max.saturating_sub(1).to_string())),
            ("x-max-priority", priority.map(|max| max.to_string())),
            ("x-max-length", queue.and_then(|queue| queue.max_length).map(|max| max.to_string())),
            ("x-overflow", overflow.map(|mode| mode.to_string())),
            ("x-single-active-consumer", is_single.then(|| "true".to_owned())),
            (
                "x-dead-letter-exchange",
                route.map(|route| exchange_name(namespace, route, exchange)),
            ),
            ("x-dead-letter-routing-key", route.and_then(|route| route.key.clone())),
        ]
    };

    let pairs = arguments(received).into_iter().zip(arguments(current));
    check_equivalent(resource, pairs.filter(|((_, received), _)| !is_foreign || received.is_some()))
}

/// Fails unless the settings that a client has `received` in a redeclaration match the `current`
/// ones of the exchange, which `resource` names in the error. `current` is `None` for a topic that
/// is no declared exchange, and then never matches.
pub(crate) fn check_exchange(
    resource: &str,
    received: &Exchange,
    current: Option<&Exchange>,
) -> Result<()> {
    let arguments = |exchange: Option<&Exchange>| {
        [
            ("type", exchange.map(|found| found.kind.to_string())),
            ("durable", exchange.map(|found| found.durable.to_string())),
            ("auto_delete", exchange.map(|found| found.auto_delete.to_string())),
            ("internal", exchange.map(|found| found.internal.to_string())),
            ("alternate-exchange", exchange.and_then(|found| Some(found.alternate.clone()?.name))),
        ]
    };
    check_equivalent(resource, arguments(Some(received)).into_iter().zip(arguments(current)))
}

/// Returns the `x-dead-letter-exchange` that corresponds to a queue's dead-letter `route`, for the
/// virtual host with this `namespace`. If no exchange there does, returns a description of the
/// route's target. A route to a topic yields the `expected` exchange if that topic can act as it.
fn exchange_name(namespace: &str, route: &DeadLetterRoute, expected: Option<&str>) -> String {
    match &route.target {
        RouteTarget::Topic(topic) => match expected {
            Some(name)
                if ExchangeRef::new(namespace, name).candidates().any(|own| own == *topic) =>
            {
                name.to_owned()
            }
            _ => format!("topic {topic}"),
        },
        RouteTarget::Exchange(ExchangeRef { namespace: other, .. })
        | RouteTarget::QueueByKey { namespace: other }
            if other != namespace =>
        {
            format!("{} in {other:?}", route.target_name())
        }
        _ => route.target_name().to_owned(),
    }
}

/// The name of an argument or flag in a declaration, and its value as text; `None` if it is absent
/// or has its default.
type Argument = (&'static str, Option<String>);

/// Fails with RabbitMQ's "inequivalent arg" error for the first of the `pairs` whose received
/// argument differs from the current one.
fn check_equivalent(
    resource: &str,
    mut pairs: impl Iterator<Item = (Argument, Argument)>,
) -> Result<()> {
    let Some(((argument, received), (_, current))) =
        pairs.find(|(received, current)| received != current)
    else {
        return Ok(());
    };
    let [received, current] = [received, current]
        .map(|value| value.map_or_else(|| "none".to_owned(), |value| format!("'{value}'")));
    Err(Code::PreconditionFailed.error(format!(
        "inequivalent arg '{argument}' for {resource}: received {received} but current is {current}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::properties::text as string;

    fn table(entries: &[(&str, AMQPValue)]) -> FieldTable {
        let mut table = FieldTable::default();
        for (name, value) in entries {
            table.insert((*name).into(), value.clone());
        }
        table
    }

    fn declare(arguments: &[(&str, AMQPValue)]) -> Result<QueueDeclaration> {
        let declare = queue::Declare { arguments: table(arguments), ..Default::default() };
        queue_declaration("", "q", &declare)
    }

    #[test]
    fn a_predeclared_exchange_has_a_type_and_a_predeclared_topic() {
        for (name, kind) in [
            ("amq.direct", Some(ExchangeKind::Direct)),
            ("amq.fanout", Some(ExchangeKind::Fanout)),
            ("amq.headers", Some(ExchangeKind::Headers)),
            ("amq.match", Some(ExchangeKind::Headers)),
            ("amq.topic", Some(ExchangeKind::Topic)),
            ("amq.other", None),
            ("topic", None),
        ] {
            assert_eq!(ForeignName::predeclared_type(name), kind, "{name}");
            for namespace in ["", "eu"] {
                let topic = ForeignName::Exchange(name).topic(namespace);
                assert_eq!(ForeignName::is_predeclared(&topic), kind.is_some(), "{topic}");
            }
        }
    }

    #[test]
    fn wildcards_are_literal_in_a_direct_exchange() {
        let conditions = |kind| conditions(kind, "a.*", &table(&[])).unwrap();
        assert_eq!(conditions(ExchangeKind::Direct).key.as_deref(), Some("a.*"));
        assert_eq!(conditions(ExchangeKind::Topic).pattern.as_deref(), Some("a.*"));
        assert_eq!(conditions(ExchangeKind::Fanout), RecordConditions::default());
    }

    #[test]
    fn a_headers_binding_compares_types_and_escapes_its_texts() {
        let expression = |value| headers_expression(&table(&[("a", value)])).unwrap().unwrap();
        assert_eq!(expression(AMQPValue::LongInt(1)), expression(AMQPValue::ShortInt(1)));
        assert_ne!(expression(AMQPValue::LongInt(1)), expression(string("1")));
        assert_eq!(expression(string("\"")), r#""a" in fields&&fields["a"]=="\u0022""#);
        assert!(headers_expression(&table(&[("x-match", string("some"))])).is_err());
    }

    #[test]
    fn unsupported_arguments_are_rejected_by_name() {
        for name in ["x-max-length-bytes", "x-max-age", "x-stream-max-segment-size-bytes"] {
            let error = declare(&[(name, AMQPValue::LongInt(1))]).unwrap_err();
            assert!(error.to_string().contains(name), "{error}");
        }
        assert!(declare(&[("x-queue-type", string("stream"))]).is_err());
        assert!(declare(&[("x-queue-type", string("quorum")), ("note", string(""))]).is_ok());
        assert!(alternate_exchange(&table(&[("alternate-exchange", string(""))])).is_err());
    }

    #[test]
    fn unknown_arguments_are_kept() {
        let arguments =
            [("x-team", string("shop")), ("x-n", AMQPValue::LongInt(1)), ("y", string(""))];
        let expected = [("amqp.argument.x-n", "1"), ("amqp.argument.x-team", "shop")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()));
        let mut annotations = declared_settings(&declare(&arguments).unwrap()).annotations;
        annotations.retain(|name, _| ![NAME, DURABLE].contains(&name.as_str()));
        assert_eq!(annotations, expected.clone().into());
        assert_eq!(exchange_labels(&table(&arguments)).0, expected.into());
        assert_eq!(consumer_timeout(&table(&arguments)), Ok(None));
    }

    #[test]
    fn names_that_cannot_be_sent_back_are_rejected() {
        assert!(queue_declaration("", "q\0", &queue::Declare::default()).is_err());
        let key = ("x-dead-letter-routing-key", string("k\0"));
        assert!(declare(&[("x-dead-letter-exchange", string("")), key]).is_err());
        assert!(declare(&[("x-dead-letter-exchange", string("x\0"))]).is_err());
    }

    #[test]
    fn numbers_out_of_range_are_rejected_by_name() {
        let with = |name: &str, number: i64| declare(&[(name, AMQPValue::LongLongInt(number))]);
        for (name, max) in [
            ("x-max-priority", 255),
            ("x-message-ttl", 315_360_000_000),
            ("x-expires", 315_360_000_000),
            ("x-queue-version", 2),
        ] {
            assert!(with(name, max).is_ok(), "{name}");
            for number in [-1, max + 1, i64::MAX] {
                let error = with(name, number).unwrap_err();
                assert!(error.to_string().contains(name), "{error}");
            }
        }
        assert_eq!(with("x-delivery-limit", 9999).unwrap().patch.max_attempts, Some(10_000));
        assert!(with("x-delivery-limit", 10_000).is_err());
        let unlimited = with("x-delivery-limit", -1).unwrap().patch.max_attempts;
        assert_eq!(unlimited, Some(DeliverySpec::UNLIMITED));
        // With the first attempt, this is the value for unlimited attempts.
        assert!(with("x-delivery-limit", i64::from(u32::MAX) - 1).is_err());
        assert!(with("x-queue-master-locator", 1).is_err());
        assert!(declare(&[("x-max-in-memory-length", string("1"))]).is_err());
    }

    #[test]
    fn a_queue_and_a_consumer_accept_a_valid_consumer_timeout() {
        for (value, ms) in [
            (AMQPValue::LongInt(3_600_000), Some(3_600_000)),
            (AMQPValue::LongInt(0), Some(1000)),
            (AMQPValue::LongLongInt(i64::MAX), Some(EXPIRY_MS_MAX)),
            (AMQPValue::LongInt(-1), None),
            (string("1h"), None),
        ] {
            let arguments = [("x-consumer-timeout", value)];
            let expected = ms.map(|ms| Some(Duration::from_millis(ms)));
            let annotations =
                declare(&arguments).ok().map(|queue| declared_settings(&queue).annotations);
            assert_eq!(annotations.as_ref().map(queue_consumer_timeout), expected, "{arguments:?}");
            assert_eq!(consumer_timeout(&table(&arguments)).ok(), expected, "{arguments:?}");
        }
    }

    #[test]
    fn a_redeclaration_must_repeat_the_arguments() {
        let config =
            |arguments: &[(&str, AMQPValue)]| declared_settings(&declare(arguments).unwrap());
        let plain = config(&[]);
        let ttl = config(&[("x-message-ttl", AMQPValue::LongInt(5))]);
        let wide = config(&[("x-message-ttl", AMQPValue::LongLongInt(5))]);
        let foreign = DeploymentSpec::new(&"q".parse().unwrap(), World::Queue);
        assert_eq!(check_queue("q", "", &ttl, &wide), Ok(()));
        assert!(check_queue("q", "", &plain, &ttl).is_err());
        assert!(check_queue("q", "", &ttl, &plain).is_err());
        assert_eq!(check_queue("q", "", &plain, &foreign), Ok(()));
        assert!(check_queue("q", "", &ttl, &foreign).is_err());
    }
}
