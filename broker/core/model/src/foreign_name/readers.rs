//! Relates the name of a protocol's reader, such as a subscription, to the topics that own that name.

use super::{BYTES_MAX, HASH_BYTES, HASH_MARKER, SEPARATOR, escape};
use crate::{DeploymentName, TopicName};

/// How a protocol names the deployments that read its topics: `KIND..NAMESPACE..ID`.
#[derive(Debug, Clone, Copy)]
pub struct ReaderNaming {
    /// The words for the [kinds](super::ForeignName::Prefixed) of its readers.
    pub kinds: &'static [&'static str],
    /// The word for the kind of its topics.
    pub topic_kind: &'static str,
    /// What the namespace of a reader stands for.
    pub scope: ReaderScope,
}

/// What the namespace in the name of a reader stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReaderScope {
    /// A project, whose topics are `TOPIC_KIND..NAMESPACE..ID`.
    Project,
    /// One topic, which is `TOPIC_KIND..NAMESPACE` or has that plain name.
    Topic,
}

impl ReaderNaming {
    /// The namespace and ID of a name, if it has one of these kinds.
    pub fn strip_kind<'a>(&self, name: &'a DeploymentName) -> Option<&'a str> {
        let (kind, rest) = name.as_str().split_once(SEPARATOR)?;
        self.kinds.contains(&kind).then_some(rest)
    }

    /// Whether a name is that of a reader in the namespace of `topic`.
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

    /// For a reader in a project, the topic that has the same ID there.
    pub fn topic_beside(&self, name: &DeploymentName) -> Option<TopicName> {
        if self.scope != ReaderScope::Project {
            return None;
        }
        let rest = self.strip_kind(name)?;
        [self.topic_kind, rest].join(SEPARATOR).parse().ok()
    }

    /// The escaped namespace that the readers of a topic have.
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
