//! Parses the names of Pub/Sub topics and subscriptions, maps them to Logmill names, and paginates
//! their lists.
//!
//! | Resource | Logmill name |
//! |---|---|
//! | Topic | `pubsub..PROJECT..ID` |
//! | Pull subscription | `pull..PROJECT..ID` |
//! | Push subscription | `push..PROJECT..ID` |

use std::fmt;

use logmill_model::{DeploymentName, ForeignName, ReaderNaming, ReaderScope, TopicName};
use tonic::Code;

use crate::error::{Error, Result};
use crate::limits::PAGE_SIZE_MAX;

/// The first part of the name of each Logmill topic that stores a Pub/Sub topic.
pub(crate) const TOPIC_KIND: &str = "pubsub";
/// How the deployments of Pub/Sub subscriptions are named. The engine uses this to keep other
/// deployments from taking those names.
pub const SUBSCRIPTION_NAMING: ReaderNaming =
    ReaderNaming { kinds: &["pull", "push"], topic_kind: TOPIC_KIND, scope: ReaderScope::Project };
/// The valid lengths of the ID of a topic or subscription, in bytes.
const ID_BYTES: std::ops::RangeInclusive<usize> = 3..=255;

/// The name of a Pub/Sub topic or subscription: `projects/PROJECT/COLLECTION/ID`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Name {
    pub(crate) project: String,
    /// `topics` or `subscriptions`.
    collection: &'static str,
    pub(crate) id: String,
}

/// How a subscription delivers its messages, which determines the type and the name of its
/// deployment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeliveryType {
    /// Clients pull from a queue.
    Pull,
    /// A webhook pushes to a URL.
    Push,
}

impl DeliveryType {
    pub(crate) const ALL: [Self; 2] = [Self::Pull, Self::Push];
}

/// Returns the error for a malformed resource name.
fn invalid(name: &str) -> Error {
    Error::invalid(format!(
        "Invalid resource name given (name={name:.400}). An ID has 3 to 255 letters, digits and `-_.~+%`, starts \
         with a letter, and does not start with `goog`."
    ))
}

/// Parses the name `projects/PROJECT`, and returns `PROJECT`.
pub(crate) fn parse_project(name: &str) -> Result<&str> {
    let is_valid = |id: &&str| {
        (1..=*ID_BYTES.end()).contains(&id.len())
            && id.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/')
    };
    name.strip_prefix("projects/").filter(is_valid).ok_or_else(|| invalid(name))
}

impl Name {
    /// Parses the name `projects/PROJECT/topics/ID`.
    pub(crate) fn topic(name: &str) -> Result<Self> {
        Self::parse(name, "topics")
    }

    /// Parses the name `projects/PROJECT/subscriptions/ID`.
    pub(crate) fn subscription(name: &str) -> Result<Self> {
        Self::parse(name, "subscriptions")
    }

    fn parse(name: &str, collection: &'static str) -> Result<Self> {
        let is_valid = |(_, id): &(&str, &str)| {
            ID_BYTES.contains(&id.len())
                && id.starts_with(|first: char| first.is_ascii_alphabetic())
                && !id.starts_with("goog")
                && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.~+%".contains(&byte))
        };
        let parts = name.rsplit_once(&format!("/{collection}/")).filter(is_valid);
        let (project, id) = parts.ok_or_else(|| invalid(name))?;
        let project = parse_project(project).map_err(|_| invalid(name))?;
        Ok(Self { project: project.to_owned(), collection, id: id.to_owned() })
    }

    /// Returns the name of the Logmill topic that stores the Pub/Sub topic with this project and
    /// ID.
    pub(crate) fn to_topic(&self) -> TopicName {
        ForeignName::Prefixed(TOPIC_KIND, &self.id).topic(&self.project)
    }

    /// Returns the name of the queue or webhook that implements the subscription with this project
    /// and ID.
    pub(crate) fn to_deployment(&self, delivery: DeliveryType) -> DeploymentName {
        let kind = match delivery {
            DeliveryType::Pull => "pull",
            DeliveryType::Push => "push",
        };
        ForeignName::Prefixed(kind, &self.id).deployment(&self.project)
    }

    pub(crate) fn not_found(&self) -> Error {
        Error::new(Code::NotFound, format!("Resource not found (resource={}).", self.id))
    }

    pub(crate) fn already_exists(&self) -> Error {
        let text = format!("Resource already exists in the project (resource={}).", self.id);
        Error::new(Code::AlreadyExists, text)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "projects/{}/{}/{}", self.project, self.collection, self.id)
    }
}

/// Sorts `all` by `name`, and returns the page of up to `size` items after `token`, and the token
/// of the next page.
///
/// A token is the last name on the previous page. It is empty for the first page, and after the
/// last one. A `size` of 0 means [`PAGE_SIZE_MAX`].
pub(crate) fn page<T>(
    mut all: Vec<T>,
    name: impl Fn(&T) -> &str,
    size: i32,
    token: &str,
) -> Result<(Vec<T>, String)> {
    let size = match usize::try_from(size) {
        Ok(0) => PAGE_SIZE_MAX,
        Ok(size) => size.min(PAGE_SIZE_MAX),
        Err(_) => return Err(Error::invalid("page_size must not be negative")),
    };

    all.retain(|item| name(item) > token);
    all.sort_by(|a, b| name(a).cmp(name(b)));
    let next = if all.len() > size { name(&all[size - 1]).to_owned() } else { String::new() };
    all.truncate(size);
    Ok((all, next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_the_rules_of_pubsub() {
        let name = Name::topic("projects/shop/topics/new_orders").unwrap();
        assert_eq!(name.to_topic().as_str(), "pubsub..shop..new_5forders");
        for id in ["ab", "1abc", "google", "a/bc", "a bc", &"a".repeat(256)] {
            assert!(Name::topic(&format!("projects/shop/topics/{id}")).is_err(), "{id}");
        }
        for name in
            ["projects//topics/abc", "projects/a/b/topics/abc", "projects/a/subscriptions/abc"]
        {
            assert!(Name::topic(name).is_err(), "{name}");
        }
    }

    #[test]
    fn pages_have_each_item_once() {
        let page = |token| page(vec!["c", "a", "b"], |name| name, 2, token).unwrap();
        assert_eq!(page(""), (vec!["a", "b"], "b".to_owned()));
        assert_eq!(page("b"), (vec!["c"], String::new()));
    }
}
