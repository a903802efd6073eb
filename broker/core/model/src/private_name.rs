//! The names of private queues: AMQP queues that the broker names, and that only their creator may
//! use.
//!
//! A name is a prefix, 128 random bits and a 64-bit *tag*, both in hexadecimal. The tag is the
//! start of the SHA-256 of the random part and the name of the creator's token. So the name alone
//! decides who owns the queue, even before it is created and after it is deleted. The *operator* is
//! a creator without a token name. The names are stored, so changing this scheme needs a new format
//! number.

use sha2::{Digest as _, Sha256};

use crate::TokenName;

/// The number of hexadecimal digits in the random part of a private name.
const RANDOM_DIGITS: usize = 32;
/// The number of hexadecimal digits in the tag that ties a private name to its creator.
const TAG_DIGITS: usize = 16;

/// The purpose of a private queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrivateKind {
    /// A queue that its client declared without a name.
    ServerNamed,
    /// A queue for the direct replies to one consumer, as in RabbitMQ's direct reply-to.
    Replies,
}

impl PrivateKind {
    fn prefix(self) -> &'static str {
        match self {
            Self::ServerNamed => "amq.gen-",
            Self::Replies => "amq.rabbitmq.reply-to.",
        }
    }

    /// Returns a new name of at most 70 bytes for a queue of `creator`, or of the operator if that
    /// is `None`. `seed` must be unguessable.
    pub fn name(self, seed: &str, creator: Option<&TokenName>) -> String {
        let random = hex::encode(&Sha256::digest(seed.as_bytes())[..RANDOM_DIGITS / 2]);
        format!("{}{random}{}", self.prefix(), tag(&random, creator))
    }
}

/// The parsed name of a private queue, or a name that starts with one, such as the name of its
/// dead-letter topic.
#[derive(Debug, Clone, Copy)]
pub struct PrivateName<'a> {
    random: &'a str,
    tag: &'a str,
    /// Whether more text follows the name of the queue.
    has_suffix: bool,
}

impl<'a> PrivateName<'a> {
    /// Parses a name, or returns `None` if it does not start with the name of a private queue.
    pub fn parse(name: &'a str) -> Option<Self> {
        let kinds = [PrivateKind::ServerNamed, PrivateKind::Replies];
        let rest = kinds.into_iter().find_map(|kind| name.strip_prefix(kind.prefix()))?;
        let (id, suffix) = rest.split_at_checked(RANDOM_DIGITS + TAG_DIGITS)?;
        if !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        let (random, tag) = id.split_at(RANDOM_DIGITS);
        Some(Self { random, tag, has_suffix: !suffix.is_empty() })
    }

    /// Returns whether the name was generated for the token with this name.
    pub fn belongs_to(self, token: &TokenName) -> bool {
        self.tag == tag(self.random, Some(token))
    }

    /// Returns whether the name was generated for the operator.
    pub fn belongs_to_operator(self) -> bool {
        self.tag == tag(self.random, None)
    }

    /// Returns whether this is the name of the queue itself, as [`PrivateKind::name`] returns it,
    /// without a suffix.
    pub(crate) fn is_bare(self) -> bool {
        !self.has_suffix
    }
}

/// Computes the tag for the random part of a name and its creator, which is `None` for the
/// operator.
fn tag(random: &str, creator: Option<&TokenName>) -> String {
    let text = [random, creator.map_or("", TokenName::as_str)].concat();
    hex::encode(&Sha256::digest(text.as_bytes())[..TAG_DIGITS / 2])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ForeignName;

    #[test]
    fn a_private_name_identifies_its_creator_in_any_namespace() {
        let [own, other] = ["own", "other"].map(|name| name.parse::<TokenName>().unwrap());
        assert_eq!(
            PrivateKind::ServerNamed.name("seed", Some(&own)),
            "amq.gen-19b25856e1c150ca834cffc8b59b23ad477e00ce4c3f7211"
        );
        let name = PrivateKind::Replies.name("seed", Some(&own));
        let long = "n".repeat(200);
        let topics =
            ["", "eu", long.as_str()].map(|namespace| ForeignName::Queue(&name).topic(namespace));
        assert!(topics[0] != topics[1] && topics[1] != topics[2]);
        for topic in &topics {
            let private = PrivateName::parse(topic.as_str()).unwrap();
            assert!(private.belongs_to(&own) && !private.belongs_to(&other), "{topic}");
        }
        assert!(PrivateName::parse("amq.gen-mine").is_none());
    }
}
