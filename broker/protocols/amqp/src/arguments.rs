//! Translates the arguments of queues, exchanges, bindings and consumers. Pure.
//!
//! An argument whose name starts with `x-` is either honored or rejected. Other arguments belong to the
//! application, and have no effect.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

use amq_protocol::protocol::queue;
use amq_protocol::types::{AMQPValue, FieldTable};
use logmill_model::{
    Backoff, DeadLetterRoute, DeliverySpec, DeploymentSpec, FailureAction, ForeignName,
    RecordConditions, RouteTarget,
};
use logmill_service::QueueDeclaration;

use crate::error::{Code, Error, Result};
use crate::frame::check_name;
use crate::limits::EXPIRY_MS_MAX;
use crate::message::readable;
use crate::properties::{as_bytes, as_integer};

/// The prefix of the config entries and labels that record a declaration.
pub(crate) const PREFIX: &str = "amqp.";
/// The entry with the client's name for a queue or exchange.
pub(crate) const NAME: &str = DeploymentSpec::QUEUE_DECLARED_NAME;
const DURABLE: &str = DeploymentSpec::QUEUE_DECLARED_DURABLE;
/// The entry of a quorum queue. It lacks the prefix, since a redeclaration need not repeat it.
pub(crate) const QUORUM: &str = "amqp-quorum";
/// The entry with a queue's `x-consumer-timeout`. As in RabbitMQ 3.13, a redeclaration need not repeat it.
const CONSUMER_TIMEOUT: &str = "amqp-consumer-timeout-ms";
/// The name prefixes of RabbitMQ's queue arguments.
const QUEUE_ARGUMENTS: [&str; 16] = [
    "x-consumer-timeout",
    "x-dead-letter-",
    "x-delivery-limit",
    "x-expires",
    "x-ha-policy",
    "x-initial-cluster-size",
    "x-max-age",
    "x-max-in-memory-",
    "x-max-length",
    "x-max-priority",
    "x-message-ttl",
    "x-overflow",
    "x-queue-",
    "x-quorum-",
    "x-single-active-consumer",
    "x-stream-",
];
/// The shortest idle time that a queue can have, in milliseconds. RabbitMQ also promises only a minimum.
const EXPIRES_MS_MIN: u64 = 1000;
/// The shortest consumer timeout, in milliseconds. RabbitMQ checks only once a minute, so consumers that
/// work there may have a timeout that no client could meet.
const CONSUMER_TIMEOUT_MS_MIN: u64 = 1000;
/// The limit counts redeliveries, so it omits the first attempt.
const DELIVERY_LIMIT_MAX: u32 = DeliverySpec::ATTEMPTS_MAX - 1;

/// The type of an exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExchangeType {
    Direct,
    Fanout,
    Topic,
    Headers,
}

impl ExchangeType {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Fanout => "fanout",
            Self::Topic => "topic",
            Self::Headers => "headers",
        }
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        let all = [Self::Direct, Self::Fanout, Self::Topic, Self::Headers];
        all.into_iter().find(|kind| kind.name() == name)
    }

    /// The type that a client declares. As in RabbitMQ, an invalid one closes the connection; that of a
    /// plugin closes only the channel.
    pub(crate) fn declared(name: &str) -> Result<Self> {
        let unknown = || format!("unknown exchange type '{name}'");
        match Self::parse(name) {
            Some(kind) => Ok(kind),
            None if name.starts_with("x-") => Err(Code::PreconditionFailed.error(format!(
                "{}; Logmill supports direct, fanout, topic and headers",
                unknown()
            ))),
            None => Err(Code::CommandInvalid.error(unknown())),
        }
    }

    /// The type of an exchange that every virtual host has.
    pub(crate) fn from_predeclared_name(exchange: &str) -> Option<Self> {
        ForeignName::predeclared_type(exchange).and_then(Self::parse)
    }

    /// The conditions of a binding from an exchange of this type.
    pub(crate) fn conditions(self, key: &str, arguments: &FieldTable) -> Result<RecordConditions> {
        let mut conditions = RecordConditions::default();
        let has_wildcard = key.split('.').any(|word| matches!(word, "*" | "#"));
        match self {
            Self::Fanout => {}
            Self::Topic if key == "#" => {}
            Self::Topic if has_wildcard => conditions.pattern = Some(key.to_owned()),
            Self::Direct | Self::Topic => conditions.key = Some(key.to_owned()),
            Self::Headers => conditions.expression = headers_expression(arguments)?,
        }
        Ok(conditions)
    }
}

/// The CEL expression of a headers binding; None if it matches every message. Plain header conditions cannot
/// distinguish 1 from "1", or test for presence. Spaces are omitted, because the size of an expression is
/// limited.
fn headers_expression(arguments: &FieldTable) -> Result<Option<String>> {
    let mode = arguments.inner().get("x-match").map(|value| text("x-match", value)).transpose()?;
    let (is_any, with_x) = match mode.unwrap_or("all") {
        "all" => (false, false),
        "any" => (true, false),
        "all-with-x" => (false, true),
        "any-with-x" => (true, true),
        _ => return Err(invalid("x-match", "all, any, all-with-x or any-with-x")),
    };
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

/// A string literal of CEL.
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

fn invalid(name: &str, expected: &str) -> Error {
    Code::PreconditionFailed.error(format!("invalid arg '{name}': must be {expected}"))
}

fn unsupported_argument(name: &str) -> Error {
    Code::PreconditionFailed.error(format!("Logmill does not support the argument {name}"))
}

fn text<'a>(name: &str, value: &'a AMQPValue) -> Result<&'a str> {
    let text = as_bytes(value).and_then(|bytes| str::from_utf8(bytes).ok());
    text.ok_or_else(|| invalid(name, "a string"))
}

fn number<T>(name: &str, value: &AMQPValue, range: RangeInclusive<T>) -> Result<T>
where
    T: TryFrom<i64> + PartialOrd + Display,
{
    let number = as_integer(value).and_then(|number| T::try_from(number).ok());
    let expected =
        || invalid(name, &format!("an integer from {} to {}", range.start(), range.end()));
    number.filter(|number| range.contains(number)).ok_or_else(expected)
}

/// Checks the arguments of an exchange, and returns the name of its alternate exchange.
pub(crate) fn alternate_exchange(arguments: &FieldTable) -> Result<Option<&str>> {
    let mut alternate = None;
    for (name, value) in arguments.inner() {
        match name.as_str() {
            name @ "alternate-exchange" => match text(name, value)? {
                "" => return Err(invalid(name, "an exchange other than the default one")),
                exchange => alternate = Some(exchange),
            },
            // They have no effect on an exchange in RabbitMQ either. MassTransit sends them.
            name if QUEUE_ARGUMENTS.iter().any(|start| name.starts_with(start)) => {}
            name if name.starts_with("x-") => return Err(unsupported_argument(name)),
            _ => {}
        }
    }
    Ok(alternate)
}

fn consumer_timeout_from_ms(ms: u64) -> Duration {
    Duration::from_millis(ms.clamp(CONSUMER_TIMEOUT_MS_MIN, EXPIRY_MS_MAX))
}

/// How long a delivery of the queue with this config may be unacknowledged.
pub(crate) fn queue_consumer_timeout(config: &[(String, String)]) -> Option<Duration> {
    find(config, CONSUMER_TIMEOUT)?.parse().ok().map(consumer_timeout_from_ms)
}

/// Checks the arguments of a consumer, and returns its timeout, which replaces that of its queue.
pub(crate) fn consumer_timeout(arguments: &FieldTable) -> Result<Option<Duration>> {
    let mut timeout = None;
    for (name, value) in arguments.inner() {
        match name.as_str() {
            "x-priority" if as_integer(value) == Some(0) => {}
            // A failover closes the connection.
            "x-cancel-on-ha-failover" => {}
            name @ "x-consumer-timeout" => {
                timeout = Some(consumer_timeout_from_ms(number(name, value, 0..=u64::MAX)?));
            }
            name if name.starts_with("x-") => return Err(unsupported_argument(name)),
            _ => {}
        }
    }
    Ok(timeout)
}

/// The queue that a client declares under `name`.
pub(crate) fn queue_declaration(
    namespace: &str,
    name: &str,
    declare: &queue::Declare,
) -> Result<QueueDeclaration> {
    check_name("the name of a queue", name)?;
    let mut queue = QueueDeclaration::new(ForeignName::Queue(name).deployment(namespace));
    queue.is_held = declare.exclusive;
    queue.auto_delete = declare.auto_delete;
    let mut config = vec![
        (NAME.to_owned(), name.to_owned()),
        (DURABLE.to_owned(), (declare.durable && !declare.exclusive).to_string()),
    ];
    if declare.auto_delete {
        config.push((format!("{PREFIX}auto_delete"), "true".to_owned()));
    }
    let mut max_attempts = DeliverySpec::UNLIMITED_ATTEMPTS;
    let mut exchange = None;
    let mut key = None;
    for (argument, value) in declare.arguments.inner() {
        let argument = argument.as_str();
        match argument {
            "x-message-ttl" => {
                let ms = number(argument, value, 0..=EXPIRY_MS_MAX)?.to_string();
                config.push((DeploymentSpec::QUEUE_TTL.to_owned(), ms));
            }
            "x-expires" => {
                let ms = number(argument, value, 1..=EXPIRY_MS_MAX)?;
                queue.expires_ms = Some(ms.max(EXPIRES_MS_MIN));
            }
            "x-delivery-limit" => {
                let limit = number(argument, value, 0..=DELIVERY_LIMIT_MAX)?;
                max_attempts = limit + 1;
            }
            "x-consumer-timeout" => {
                let ms = number(argument, value, 0..=u64::MAX)?.to_string();
                config.push((CONSUMER_TIMEOUT.to_owned(), ms));
            }
            "x-dead-letter-exchange" => exchange = Some(text(argument, value)?),
            "x-dead-letter-routing-key" => key = Some(text(argument, value)?),
            "x-queue-type" if text(argument, value)? == "quorum" => {
                config.push((QUORUM.to_owned(), "true".to_owned()));
            }
            _ => check_without_effect(argument, value)?,
        }
    }
    match (exchange, key) {
        (Some(exchange), key) => {
            check_name("the name of an exchange", exchange)?;
            check_name("a routing key", key.unwrap_or_default())?;
            config
                .extend(DeadLetterRoute::for_exchange(namespace, name, exchange, key).to_config());
        }
        (None, None) => queue.patch.on_failure = Some(FailureAction::Drop),
        (None, Some(_)) => {
            return Err(invalid("x-dead-letter-routing-key", "used with x-dead-letter-exchange"));
        }
    }
    queue.patch.config = Some(config);
    queue.patch.max_attempts = Some(max_attempts);
    queue.patch.backoff = Some(Backoff::Fixed(0));
    Ok(queue)
}

/// Accepts a queue argument that requests behavior which every queue already has.
fn check_without_effect(name: &str, value: &AMQPValue) -> Result<()> {
    let allowed: &[&str] = match name {
        "x-queue-type" if text(name, value)? == "stream" => {
            return Err(unsupported_argument("x-queue-type=stream"));
        }
        "x-queue-type" => &["classic", "quorum"],
        // There is no length limit at which it would apply.
        "x-overflow" => &["drop-head", "reject-publish", "reject-publish-dlx"],
        "x-dead-letter-strategy" => &["at-most-once", "at-least-once"],
        "x-queue-mode" => &["default", "lazy"],
        "x-single-active-consumer" if *value == AMQPValue::Boolean(false) => return Ok(()),
        // These tune RabbitMQ's storage and replication.
        "x-queue-version" => return number(name, value, 1..=2_i64).map(drop),
        "x-quorum-initial-group-size" => return number(name, value, 1..=i64::MAX).map(drop),
        "x-max-in-memory-length" | "x-max-in-memory-bytes" => {
            return number(name, value, 0..=i64::MAX).map(drop);
        }
        "x-queue-master-locator" | "x-queue-leader-locator" => return text(name, value).map(drop),
        // RabbitMQ no longer reads it.
        "x-ha-policy" => return Ok(()),
        _ if name.starts_with("x-") => return Err(unsupported_argument(name)),
        _ => return Ok(()),
    };
    if allowed.contains(&text(name, value)?) {
        return Ok(());
    }
    Err(invalid(name, &allowed.join(" or ")))
}

/// The settings of a queue that a redeclaration must repeat. The `x-` arguments are derived
/// from the settings that implement them, because other interfaces can change those.
#[derive(Debug, Clone)]
pub(crate) struct QueueArguments {
    config: Vec<(String, String)>,
    max_attempts: Option<u32>,
    expires_ms: Option<u64>,
}

impl QueueArguments {
    pub(crate) fn from_declaration(queue: &QueueDeclaration) -> Self {
        Self {
            config: queue.patch.config.clone().unwrap_or_default(),
            max_attempts: queue.patch.max_attempts,
            expires_ms: queue.expires_ms,
        }
    }

    pub(crate) fn from_settings(settings: &DeploymentSpec) -> Self {
        Self {
            config: settings.config.clone(),
            max_attempts: settings.delivery().map(|delivery| delivery.max_attempts),
            expires_ms: settings.queue_lifetime().expires_ms,
        }
    }

    /// Compares this redeclaration of `resource` with the queue. If that was not created over AMQP, the
    /// declaration may omit arguments.
    pub(crate) fn check(&self, resource: &str, namespace: &str, current: &Self) -> Result<()> {
        let route = self.route();
        let exchange = route.as_ref().map(DeadLetterRoute::target_name);
        let received = self.entries(namespace, exchange);
        let mut current = current.entries(namespace, exchange);
        if find(&current, NAME).is_none() {
            current.retain(|(key, _)| find(&received, key).is_some());
        }
        check_equivalent(resource, &received, &current)
    }

    fn route(&self) -> Option<DeadLetterRoute> {
        // A deploy rejects invalid entries.
        DeadLetterRoute::from_config(&self.config).ok().flatten()
    }

    /// `exchange` is the dead-letter exchange that the client expects.
    fn entries(&self, namespace: &str, exchange: Option<&str>) -> Vec<(String, String)> {
        let route = self.route();
        let attempts = self.max_attempts.filter(|max| *max != DeliverySpec::UNLIMITED_ATTEMPTS);
        let derived = [
            ("x-message-ttl", find(&self.config, DeploymentSpec::QUEUE_TTL).map(str::to_owned)),
            ("x-expires", self.expires_ms.map(|ms| ms.to_string())),
            ("x-delivery-limit", attempts.map(|max| max.saturating_sub(1).to_string())),
            (
                "x-dead-letter-exchange",
                route.as_ref().map(|route| exchange_name(namespace, route, exchange)),
            ),
            ("x-dead-letter-routing-key", route.and_then(|route| route.key)),
        ];
        let derived = derived
            .into_iter()
            .filter_map(|(argument, value)| Some((format!("{PREFIX}{argument}"), value?)));
        let recorded = self.config.iter().filter(|(key, _)| key.starts_with(PREFIX));
        recorded.cloned().chain(derived).collect()
    }
}

/// The name of the exchange that a route leads to, if that is the `expected` or the declared one. Otherwise a
/// description of its target.
fn exchange_name(namespace: &str, route: &DeadLetterRoute, expected: Option<&str>) -> String {
    let is_target = |name: &&str| {
        let is_native = namespace.is_empty()
            && DeadLetterRoute::exchange_topics(name)
                .is_some_and(|[_, plain]| route.target == RouteTarget::Topic(plain));
        is_native || DeadLetterRoute::for_exchange(namespace, "", name, None).target == route.target
    };
    match (expected.into_iter().chain([route.target_name()]).find(is_target), &route.target) {
        (Some(name), _) => name.to_owned(),
        (None, RouteTarget::Topic(topic)) => format!("topic {topic}"),
        (None, RouteTarget::QueueByKey { namespace }) => format!("queues in {namespace:?}"),
    }
}

fn find<'a>(entries: &'a [(String, String)], key: &str) -> Option<&'a str> {
    entries.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str())
}

/// Compares a redeclaration of `resource` with the recorded entries. A queue that was not created over AMQP
/// has no such entries, and accepts either value of `durable`.
pub(crate) fn check_equivalent(
    resource: &str,
    received: &[(String, String)],
    current: &[(String, String)],
) -> Result<()> {
    let is_foreign = find(current, NAME).is_none();
    for (key, _) in received.iter().chain(current) {
        let Some(argument) = key.strip_prefix(PREFIX) else { continue };
        let values = [received, current].map(|entries| find(entries, key));
        let is_exempt = is_foreign && matches!(key.as_str(), NAME | DURABLE);
        if values[0] != values[1] && !is_exempt {
            let [received, current] = values
                .map(|value| value.map_or_else(|| "none".to_owned(), |value| format!("'{value}'")));
            return Err(Code::PreconditionFailed.error(format!(
                "inequivalent arg '{argument}' for {resource}: received {received} but current is {current}"
            )));
        }
    }
    Ok(())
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
            ("amq.direct", Some(ExchangeType::Direct)),
            ("amq.fanout", Some(ExchangeType::Fanout)),
            ("amq.headers", Some(ExchangeType::Headers)),
            ("amq.match", Some(ExchangeType::Headers)),
            ("amq.topic", Some(ExchangeType::Topic)),
            ("amq.other", None),
            ("topic", None),
        ] {
            assert_eq!(ExchangeType::from_predeclared_name(name), kind, "{name}");
            for namespace in ["", "eu"] {
                let topic = ForeignName::Exchange(name).topic(namespace);
                assert_eq!(ForeignName::is_predeclared(&topic), kind.is_some(), "{topic}");
            }
        }
    }

    #[test]
    fn wildcards_are_literal_in_a_direct_exchange() {
        let conditions = |kind: ExchangeType| kind.conditions("a.*", &table(&[])).unwrap();
        assert_eq!(conditions(ExchangeType::Direct).key.as_deref(), Some("a.*"));
        assert_eq!(conditions(ExchangeType::Topic).pattern.as_deref(), Some("a.*"));
        assert_eq!(conditions(ExchangeType::Fanout), RecordConditions::default());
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
        for name in ["x-max-priority", "x-max-length", "x-single-active-consumer"] {
            let error = declare(&[(name, AMQPValue::LongInt(1))]).unwrap_err();
            assert!(error.to_string().contains(name), "{error}");
        }
        assert!(declare(&[("x-queue-type", string("stream"))]).is_err());
        assert!(declare(&[("x-queue-type", string("quorum")), ("note", string(""))]).is_ok());
        assert!(alternate_exchange(&table(&[("alternate-exchange", string(""))])).is_err());
    }

    #[test]
    fn an_exchange_accepts_the_arguments_of_queues_but_not_those_of_plugins() {
        let is_accepted = |name: &str| alternate_exchange(&table(&[(name, string("1"))])).is_ok();
        for name in ["x-expires", "x-message-ttl", "x-queue-type", "x-max-length-bytes"] {
            assert!(is_accepted(name), "{name}");
        }
        for name in ["x-delayed-type", "x-cache-size", "x-max-hops"] {
            assert!(!is_accepted(name), "{name}");
        }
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
            ("x-delivery-limit", 9999),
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
            let config = declare(&arguments).ok().and_then(|queue| queue.patch.config);
            assert_eq!(config.as_deref().map(queue_consumer_timeout), expected, "{arguments:?}");
            assert_eq!(consumer_timeout(&table(&arguments)).ok(), expected, "{arguments:?}");
        }
    }

    #[test]
    fn a_redeclaration_must_repeat_the_arguments() {
        let config = |arguments: &[(&str, AMQPValue)]| {
            QueueArguments::from_declaration(&declare(arguments).unwrap())
        };
        let plain = config(&[]);
        let ttl = config(&[("x-message-ttl", AMQPValue::LongInt(5))]);
        let wide = config(&[("x-message-ttl", AMQPValue::LongLongInt(5))]);
        let foreign =
            QueueArguments { config: Vec::new(), max_attempts: Some(5), expires_ms: None };
        assert_eq!(ttl.check("q", "", &wide), Ok(()));
        assert!(plain.check("q", "", &ttl).is_err());
        assert!(ttl.check("q", "", &plain).is_err());
        assert_eq!(plain.check("q", "", &foreign), Ok(()));
        assert!(ttl.check("q", "", &foreign).is_err());
    }
}
