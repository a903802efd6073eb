//! Maps the names that the clients of other protocols choose to those of topics and deployments.
//!
//! The results are stored, so a change of this mapping needs a new format number.
//!
//! | Resource | Name |
//! |---|---|
//! | A queue with a plain name, in the default namespace | `NAME` |
//! | Any other in the default namespace | `KIND..NAME` |
//! | Any in another namespace | `KIND..NAMESPACE..NAME` |
//! | A [private](PrivateName) queue in another namespace | `NAME..HASH`, with 96 bits of the namespace's SHA-256 |
//! | A subscriber | The name of its topic, `_s` and its ID |
//!
//! A plain name is a deployment name of at most 96 bytes that neither contains `..` nor ends with
//! `.timers`. It may end with `.dlq`: such a queue reads the dead letters of another in any protocol.
//!
//! In the other forms, `_` and two hexadecimal digits replace each byte other than `A-Z a-z 0-9 - .`,
//! each dot that could be mistaken for a separator, and the last byte of a final `.dlq` or `.timers`.
//! A longer result than 96 bytes is truncated, and ends with `_h` and 128 bits of a SHA-256 hash. The
//! `NAME` of a binding or subscription is only such a hash. A subscriber has `_s` instead of `_h`.

mod readers;

use sha2::{Digest as _, Sha256};

use crate::{DeploymentName, ExchangeKind, PrivateName, TopicName, limits};
pub use readers::{ReaderNaming, ReaderScope};

/// The maximum length of a mapped name, in bytes. It leaves room for `.dlq`, so that a queue can be
/// named after the dead-letter topic.
const BYTES_MAX: usize = limits::DEPLOYMENT_NAME_BYTES_MAX - ".dlq".len();
/// The text between the kind, the namespace and the name in a mapped name.
const SEPARATOR: &str = "..";
/// The text before the hash at the end of a truncated name. No escape looks like this, because `h`
/// is not a hexadecimal digit.
const HASH_MARKER: &str = "_h";
/// The length of the hash at the end of a truncated name, in bytes.
const HASH_BYTES: usize = 16;
/// The text between the topic and the ID in the name of an SNS subscriber. It is neither an escape
/// nor a separator, so a grant pattern such as `topic..NAMESPACE..*` does not mistake the topic's
/// name for a namespace.
const SUBSCRIBER_MARKER: &str = "_s";
/// The length of the namespace's hash in the name of a private queue, in bytes.
const NAMESPACE_HASH_BYTES: usize = 12;

/// A resource as the client of another protocol identifies it. Any text of any length is valid.
///
/// Resources that differ in kind, namespace or name get different Logmill names. The empty
/// namespace is the default one. A hashed name cannot be reversed, so keep the original in a
/// [`GatewayTopic`](crate::GatewayTopic).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForeignName<'a> {
    /// A client's queue with this name.
    Queue(&'a str),
    /// An AMQP exchange with this name.
    Exchange(&'a str),
    /// A resource that the engine does not treat specially: a word for its kind, and its name. The
    /// word must differ from the kinds of the other variants.
    Prefixed(&'static str, &'a str),
    /// An SNS topic with this name, which fans out to subscriptions.
    Topic(&'a str),
    /// The pending messages of one subscriber of an SNS topic: the topic's name, and the
    /// subscriber's ID.
    Subscriber(&'a str, &'a str),
    /// An AMQP binding with these identifying values, such as its source, destination and key.
    /// Their order matters.
    Binding(&'a [&'a [u8]]),
    /// An SNS subscription with these identifying values, such as its topic and endpoint. Their
    /// order matters.
    Subscription(&'a [&'a [u8]]),
}

impl ForeignName<'_> {
    /// Returns the name of the deployment for this resource in `namespace`. It has at most 96
    /// bytes.
    pub fn deployment(self, namespace: &str) -> DeploymentName {
        self.encode(namespace).parse().expect("an encoded name is valid")
    }

    /// Returns the name of the topic for this resource in `namespace`, which is the same text as
    /// its [deployment](Self::deployment) name. It is never the name of an internal or timers
    /// topic.
    pub fn topic(self, namespace: &str) -> TopicName {
        self.encode(namespace).parse().expect("an encoded name is valid")
    }

    /// Returns whether `name` has the prefix of a binding or subscription. Such a name is a hash,
    /// so no grant can name it in advance.
    pub fn is_generated(name: &DeploymentName) -> bool {
        matches!(name.as_str().split_once(SEPARATOR), Some(("binding" | "subscription", _)))
    }

    /// Returns whether `name` has the prefix of a mapped queue, subscriber, binding or
    /// subscription.
    pub fn is_reserved(name: &DeploymentName) -> bool {
        let kind = name.as_str().split_once(SEPARATOR).map(|(kind, _)| kind);
        matches!(kind, Some("queue" | "topic" | "binding" | "subscription"))
    }

    /// Returns whether `name` has the prefix of an SNS subscription.
    pub fn is_subscription(name: &DeploymentName) -> bool {
        matches!(name.as_str().split_once(SEPARATOR), Some(("subscription", _)))
    }

    /// Returns whether `name` belongs to the topic of an SNS subscriber, or to its dead-letter
    /// topic.
    pub fn is_subscriber(name: &str) -> bool {
        name.strip_prefix("topic..").is_some_and(|rest| rest.contains(SUBSCRIBER_MARKER))
    }

    /// Returns whether `name` has the prefix of an AMQP exchange or of an SNS topic.
    pub fn is_fan_out(name: &TopicName) -> bool {
        matches!(name.as_str().split_once(SEPARATOR), Some(("exchange" | "topic", _)))
    }

    /// Returns whether `name` belongs to an AMQP exchange or an SNS topic. Clients must declare
    /// these topics, since they need settings that a topic created on first use would lack.
    pub fn needs_declaration(name: &TopicName) -> bool {
        Self::is_fan_out(name) && !Self::is_subscriber(name.as_str())
    }

    /// Returns the rest of `name` if it has the prefix of an exchange. The rest is still escaped,
    /// and includes any namespace.
    pub fn strip_exchange_prefix(name: &TopicName) -> Option<&str> {
        name.as_str().strip_prefix("exchange..")
    }

    /// Returns the name of the exchange in the default namespace that maps to `topic`, if that name
    /// is plain and was not hashed.
    pub fn plain_exchange_name(topic: &TopicName) -> Option<String> {
        // These are the only escapes that a plain name can need.
        let name = Self::strip_exchange_prefix(topic)?
            .replace("_2e", ".")
            .replace("_71", "q")
            .replace("_5f", "_");
        (is_plain(&name) && ForeignName::Exchange(&name).topic("") == *topic).then_some(name)
    }

    /// Returns whether `name` is the topic of an exchange that AMQP predeclares in every namespace,
    /// such as `amq.topic`.
    pub fn is_predeclared(name: &TopicName) -> bool {
        let last = name.as_str().rsplit_once(SEPARATOR).map(|(_, last)| last);
        Self::strip_exchange_prefix(name).is_some()
            && last.and_then(Self::predeclared_type).is_some()
    }

    /// Returns the type of the exchange that AMQP predeclares under this name, if there is one.
    pub fn predeclared_type(exchange: &str) -> Option<ExchangeKind> {
        match exchange.strip_prefix("amq.")? {
            "match" => Some(ExchangeKind::Headers),
            kind => kind.parse().ok(),
        }
    }

    /// Corrects a grant pattern for mapped names, such as `queue..my_*`, in which an underscore is
    /// not escaped. Such a pattern would match no mapped name. Returns `None` if the pattern needs
    /// no correction, or does not have the prefix of a mapped name.
    pub fn corrected_pattern(pattern: &str) -> Option<String> {
        let (kind, _) = pattern.split_once(SEPARATOR)?;
        if !kind.bytes().all(|byte| byte.is_ascii_lowercase()) {
            return None;
        }

        let mut corrected = String::new();
        for (at, character) in pattern.char_indices() {
            corrected.push(character);
            if character == '_' && !starts_escape(&pattern[..at], &pattern[at + 1..]) {
                corrected.push_str("5f");
            }
        }
        (corrected != pattern).then_some(corrected)
    }

    /// Maps the resource in `namespace` to its Logmill name, as the table at the top of this file
    /// specifies.
    fn encode(self, namespace: &str) -> String {
        match self {
            Self::Queue(name) if namespace.is_empty() && is_plain(name) => name.to_owned(),
            Self::Queue(name) if PrivateName::parse(name).is_some_and(PrivateName::is_bare) => {
                let hash = Sha256::digest(namespace.as_bytes());
                format!("{name}{SEPARATOR}{}", hex::encode(&hash[..NAMESPACE_HASH_BYTES]))
            }
            Self::Queue(name) => named("queue", namespace, name),
            Self::Exchange(name) => named("exchange", namespace, name),
            Self::Prefixed(kind, name) => named(kind, namespace, name),
            Self::Topic(name) => named("topic", namespace, name),
            Self::Subscriber(topic, id) => subscriber(namespace, topic, id),
            Self::Binding(identity) => hashed("binding", namespace, "", identity),
            Self::Subscription(identity) => hashed("subscription", namespace, "", identity),
        }
    }
}

/// Returns whether the underscore between the parts `before` and `after` of a pattern can be the
/// start of an escape or a hash in a mapped name.
fn starts_escape(before: &str, after: &str) -> bool {
    let is_digit = |character: char| matches!(character, '0'..='9' | 'a'..='f');
    if let Some(hash) = after.strip_prefix(['h', 's']) {
        let rest =
            hash.trim_start_matches(|character: char| is_digit(character) || character == '-');
        return rest.starts_with('*') || hash.len() - rest.len() >= 2 * HASH_BYTES;
    }

    let digits = after.split_at_checked(2).filter(|(digits, _)| digits.chars().all(is_digit));
    let Some((digits, rest)) = digits else {
        return after.trim_start_matches(is_digit).starts_with('*');
    };
    match u8::from_str_radix(digits, 16) {
        // The last byte of `.dlq` or `.timers`.
        Ok(b'q' | b's') => true,
        Ok(byte) if byte.is_ascii() => !byte.is_ascii_alphanumeric() && byte != b'-',
        // Any other character has several bytes.
        _ => rest.starts_with(['_', '*']) || before.bytes().nth_back(2) == Some(b'_'),
    }
}

/// Returns whether `name` is a plain name, which maps to itself for a queue in the default
/// namespace.
fn is_plain(name: &str) -> bool {
    name.len() <= BYTES_MAX
        && name.parse::<DeploymentName>().is_ok()
        && !name.contains(SEPARATOR)
        && !name.ends_with(".timers")
}

/// Returns `KIND..[NAMESPACE..]NAME` with its parts escaped, or its hashed form if that is too
/// long.
fn named(kind: &str, namespace: &str, name: &str) -> String {
    let mut text = join(kind, namespace, name);
    if (text.ends_with(".dlq") || text.ends_with(".timers"))
        && let Some(last) = text.pop()
    {
        text.push_str(&format!("_{:02x}", u32::from(last)));
    }
    if text.len() <= BYTES_MAX { text } else { hashed(kind, namespace, name, &[name.as_bytes()]) }
}

/// Returns the mapped name of the subscriber `id` of an SNS topic.
fn subscriber(namespace: &str, topic: &str, id: &str) -> String {
    // Without dots, the name cannot end like the name of a dead-letter or timers topic.
    let escaped = escape(id).replace('.', "_2e");
    let text = format!("{}{SUBSCRIBER_MARKER}{escaped}", join("topic", namespace, topic));
    if text.len() <= BYTES_MAX {
        text
    } else {
        hashed("topic", namespace, topic, &[topic.as_bytes(), id.as_bytes()])
            .replace(HASH_MARKER, SUBSCRIBER_MARKER)
    }
}

/// Returns as much of `KIND..[NAMESPACE..]NAME` as fits, followed by a hash of the kind, the
/// namespace and the `identity`.
fn hashed(kind: &str, namespace: &str, name: &str, identity: &[&[u8]]) -> String {
    let mut hash = Sha256::new();
    for part in [kind.as_bytes(), namespace.as_bytes()].iter().chain(identity) {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    let mut text = join(kind, namespace, name);
    text.truncate(BYTES_MAX - HASH_MARKER.len() - 2 * HASH_BYTES);
    format!("{text}{HASH_MARKER}{}", hex::encode(&hash.finalize()[..HASH_BYTES]))
}

/// Joins `kind`, the escaped namespace unless it is the default one, and the escaped name with
/// separators.
fn join(kind: &str, namespace: &str, name: &str) -> String {
    match namespace {
        "" => [kind, escape(name).as_str()].join(SEPARATOR),
        _ => [kind, escape(namespace).as_str(), escape(name).as_str()].join(SEPARATOR),
    }
}

/// Replaces each byte other than `A-Z a-z 0-9 - .` by `_` and two hexadecimal digits. It also
/// escapes dots at either end and after another dot, so the result contains no separator.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for (at, byte) in text.bytes().enumerate() {
        let is_inner = at > 0 && at + 1 < text.len();
        let is_safe_dot = byte == b'.' && is_inner && !escaped.ends_with('.');
        if byte.is_ascii_alphanumeric() || byte == b'-' || is_safe_dot {
            escaped.push(char::from(byte));
        } else {
            escaped.push_str(&format!("_{byte:02x}"));
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::ForeignName::{Binding, Exchange, Queue, Subscriber, Subscription, Topic};
    use super::*;

    #[test]
    fn foreign_names_are_golden() {
        let long = "n".repeat(97);
        let identity: [&[u8]; 2] = [b"a", b"b"];
        for (name, namespace, expected) in [
            (Queue("my_orders.fifo"), "", "my_orders.fifo"),
            (Queue("orders.dlq"), "", "orders.dlq"),
            (Queue(&long[1..]), "", &long[1..]),
            (Queue("w@host.celery.pidbox"), "", "queue..w_40host.celery.pidbox"),
            (Queue("_catalog"), "", "queue.._5fcatalog"),
            (Queue("a.timers"), "", "queue..a.timer_73"),
            (Queue("exchange..a"), "", "queue..exchange._2ea"),
            (Queue("dlq"), "/eu", "queue.._2feu..dl_71"),
            (Exchange("celery"), "", "exchange..celery"),
            (Exchange(""), "", "exchange.."),
            (Topic(".é."), "eu", "topic..eu.._2e_c3_a9_2e"),
            (
                Queue(&long),
                "",
                "queue..nnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnn_h8d18923d7f1f94adebc3369b8cf99ffe",
            ),
            (Binding(&identity), "", "binding.._hc4fc90833e2e6d9098de26c2e67f1e8d"),
            (Subscription(&identity), "eu", "subscription..eu.._h424c555da0b7e25e55269555f6318ba5"),
        ] {
            assert_eq!(name.deployment(namespace).as_str(), expected);
        }
    }

    #[test]
    fn a_subscriber_is_recognized_by_its_name_of_any_length() {
        for topic in ["a_s".to_owned(), "_s".repeat(100)] {
            assert!(ForeignName::is_subscriber(Subscriber(&topic, "1").topic("").as_str()));
            assert!(!ForeignName::is_subscriber(Topic(&topic).topic("").as_str()));
        }
    }

    #[test]
    fn an_unescaped_underscore_in_a_pattern_is_corrected() {
        for name in ["order_events", "order_sent", "user_data", "a_b_c", "order_history", "a_"] {
            let stored = Topic(name).topic("").to_string();
            assert_eq!(ForeignName::corrected_pattern(&stored), None);
            assert_eq!(ForeignName::corrected_pattern(&format!("topic..{name}")), Some(stored));
        }
        let hashed = Topic(&"n".repeat(97)).topic("");
        let accented = Exchange("é.dlq").topic("/");
        for valid in ["a_b", "topic..a_*", "topic..a_s*", hashed.as_str(), accented.as_str()] {
            assert_eq!(ForeignName::corrected_pattern(valid), None, "{valid}");
        }
    }

    /// Texts from the fragments that have a meaning in encoded names.
    fn texts() -> impl Strategy<Value = String> {
        let long = "nnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnn";
        let all = vec![".", "..", "_", "_2e", "_h", "a", "é", "queue", "dlq", "timers", long];
        prop::collection::vec(prop::sample::select(all), 0..5).prop_map(|parts| parts.concat())
    }

    proptest! {
        #[test]
        fn foreign_names_are_valid_and_distinct(
            pairs in prop::collection::btree_set((texts(), texts()), 1..40),
        ) {
            let mut seen = HashMap::new();
            for (first, second) in &pairs {
                let both = [first.as_bytes(), second.as_bytes()];
                for (name, namespace) in [
                    (Queue(second), first.as_str()),
                    (Exchange(second), first.as_str()),
                    (Topic(second), first.as_str()),
                    (Subscriber(first, second), ""),
                    (Binding(&both), ""),
                    (Binding(&both[1..]), first.as_str()),
                    (Subscription(&both), ""),
                ] {
                    let topic = name.topic(namespace);
                    let deployment = name.deployment(namespace);
                    prop_assert_eq!(topic.as_str(), deployment.as_str());
                    prop_assert!(topic.as_str().len() <= BYTES_MAX);
                    prop_assert!(!topic.as_str().ends_with(".timers"));
                    prop_assert!(topic.as_str() == second || !topic.as_str().ends_with(".dlq"));
                    let resource = format!("{name:?} in {namespace:?}");
                    prop_assert_eq!(seen.insert(topic, resource), None);
                    // No client can reach the resource by using its encoded name.
                    let again = Queue(deployment.as_str()).deployment("");
                    prop_assert!(again != deployment || deployment.as_str() == second);
                }
            }
        }
    }
}
