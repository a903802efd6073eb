//! The names of private queues, which the broker chooses.
//!
//! A name is a prefix, 128 random bits, and 64 bits of the SHA-256 of those and of its creator's name, both in
//! hexadecimal. So the name alone decides who owns the queue, also before it is created and after it is deleted.
//! The names are stored, so a change needs a new format number.

use sha2::{Digest as _, Sha256};

use crate::TokenName;

const RANDOM_DIGITS: usize = 32;
const TAG_DIGITS: usize = 16;

/// The purpose of a private queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrivateKind {
    /// A queue that its client declared without a name.
    ServerNamed,
    /// The direct replies to one consumer.
    Replies,
}

impl PrivateKind {
    fn prefix(self) -> &'static str {
        match self {
            Self::ServerNamed => "amq.gen-",
            Self::Replies => "amq.rabbitmq.reply-to.",
        }
    }

    /// A new name, of at most 70 bytes. `seed` must be unguessable. The creator None is the operator.
    pub fn name(self, seed: &str, creator: Option<&TokenName>) -> String {
        let random = hex::encode(&Sha256::digest(seed.as_bytes())[..RANDOM_DIGITS / 2]);
        format!("{}{random}{}", self.prefix(), tag(&random, creator))
    }
}

/// The name of a private queue, or one that starts with it, such as that of its dead-letter topic.
#[derive(Debug, Clone, Copy)]
pub struct PrivateName<'a> {
    random: &'a str,
    tag: &'a str,
    has_suffix: bool,
}

impl<'a> PrivateName<'a> {
    /// None for any other name.
    pub fn parse(name: &'a str) -> Option<Self> {
        let kinds = [PrivateKind::ServerNamed, PrivateKind::Replies];
        let rest = kinds.into_iter().find_map(|kind| name.strip_prefix(kind.prefix()))?;
        let (id, suffix) = rest.split_at_checked(RANDOM_DIGITS + TAG_DIGITS)?;
        id.bytes().all(|byte| byte.is_ascii_hexdigit()).then(|| {
            let (random, tag) = id.split_at(RANDOM_DIGITS);
            Self { random, tag, has_suffix: !suffix.is_empty() }
        })
    }

    /// Whether it was made for the token of this name.
    pub fn belongs_to(self, token: &TokenName) -> bool {
        self.tag == tag(self.random, Some(token))
    }

    /// Whether it was made for the operator.
    pub fn belongs_to_operator(self) -> bool {
        self.tag == tag(self.random, None)
    }

    /// Whether it is exactly as [`PrivateKind::name`] returns it.
    pub(crate) fn is_bare(self) -> bool {
        !self.has_suffix
    }
}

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
