//! Relates the name of a protocol's *reader* to the topics that it may read.
//!
//! A reader is a deployment that a gateway creates for a client, such as a subscription or a
//! consumer group of its protocol. Its name is `KIND..NAMESPACE..ID`, in which each part is escaped. A name
//! that would be too long is truncated, and ends with a hash.

use super::{BYTES_MAX, HASH_BYTES, HASH_MARKER, SEPARATOR, escape};
use crate::{DeploymentName, TopicName};

/// How a protocol names the deployments that read its topics: `KIND..NAMESPACE..ID`.
#[derive(Debug, Clone, Copy)]
pub struct ReaderNaming {
    /// The words that stand for the [kinds](super::ForeignName::Prefixed) of the protocol's readers
    /// at the start of their names.
    pub kinds: &'static [&'static str],
    /// The word at the start of the names of the protocol's topics.
    pub topic_kind: &'static str,
    /// What the namespace in the name of a reader stands for.
    pub scope: ReaderScope,
}

/// What the namespace in the name of a reader stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReaderScope {
    /// The namespace is a project, whose topics are named `TOPIC_KIND..NAMESPACE..ID`.
    Project,
    /// The namespace is one topic, which is named `TOPIC_KIND..NAMESPACE` or just like the
    /// namespace.
    Topic,
}

impl ReaderNaming {
    /// Returns `NAMESPACE..ID` if `name` starts with one of the protocol's reader kinds, and
    /// otherwise `None`.
    pub fn strip_kind<'a>(&self, name: &'a DeploymentName) -> Option<&'a str> {
        let (kind, rest) = name.as_str().split_once(SEPARATOR)?;
        self.kinds.contains(&kind).then_some(rest)
    }

    /// Returns whether `name` is the name of one of the protocol's readers in the namespace of
    /// `topic`.
    pub fn is_in_namespace_of(&self, name: &DeploymentName, topic: &TopicName) -> bool {
        let (Some(rest), Some(namespace)) = (self.strip_kind(name), self.namespace_of(topic))
        else {
            return false;
        };
        let mut prefix = namespace + SEPARATOR;
        if rest.contains(HASH_MARKER) || topic.as_str().contains(HASH_MARKER) {
            // A name that was truncated to make room for a hash has only this much of its namespace.
            let kind_bytes =
                self.kinds.iter().map(|kind| kind.len()).fold(self.topic_kind.len(), usize::max);
            prefix.truncate(
                BYTES_MAX - HASH_MARKER.len() - 2 * HASH_BYTES - kind_bytes - 2 * SEPARATOR.len(),
            );
        }
        rest.starts_with(&prefix)
    }

    /// Returns the topic that has the same project and ID as the reader `name`. Returns `None` if
    /// the protocol's namespaces are not projects, or `name` is not one of its readers.
    pub fn topic_beside(&self, name: &DeploymentName) -> Option<TopicName> {
        if self.scope != ReaderScope::Project {
            return None;
        }
        let rest = self.strip_kind(name)?;
        [self.topic_kind, rest].join(SEPARATOR).parse().ok()
    }

    /// Returns the escaped namespace that the readers of `topic` have in their names, or `None` if
    /// it cannot have any.
    fn namespace_of(&self, topic: &TopicName) -> Option<String> {
        let prefixed =
            topic.as_str().split_once(SEPARATOR).filter(|(kind, _)| *kind == self.topic_kind);
        match (self.scope, prefixed) {
            (ReaderScope::Project, Some((_, rest))) => {
                rest.split(SEPARATOR).next().map(str::to_owned)
            }
            (ReaderScope::Project, None) => None,
            // The last byte of `.dlq` and `.timers` is escaped at the end of a name, but not in a namespace.
            (ReaderScope::Topic, Some((_, rest))) => {
                Some(rest.replace(".dl_71", ".dlq").replace(".timer_73", ".timers"))
            }
            (ReaderScope::Topic, None) => Some(escape(topic.as_str())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ForeignName::Prefixed;

    #[test]
    fn a_reader_is_in_the_namespace_of_its_topic_whatever_is_escaped_or_hashed() {
        let long = (40..100).map(|length| "n".repeat(length));
        for namespace in long.chain(["a:b".to_owned(), "a:b.dlq".to_owned()]) {
            for id in ["g".to_owned(), "g".repeat(99)] {
                for (scope, topic) in [
                    (ReaderScope::Topic, Prefixed("source", &namespace).topic("")),
                    (ReaderScope::Project, Prefixed("source", &id).topic(&namespace)),
                ] {
                    let naming = ReaderNaming { kinds: &["pull"], topic_kind: "source", scope };
                    let reader = Prefixed("pull", &id);
                    assert!(
                        naming.is_in_namespace_of(&reader.deployment(&namespace), &topic),
                        "{topic}"
                    );
                    assert!(!naming.is_in_namespace_of(&reader.deployment("a"), &topic), "{topic}");
                }
            }
        }
    }
}
