//! The names of topics and subscriptions, and the pages of their lists.
//!
//! | Resource | Name |
//! |---|---|
//! | Topic | `pubsub..PROJECT..ID` |
//! | Pull subscription | `pull..PROJECT..ID` |
//! | Push subscription | `push..PROJECT..ID` |

use std::fmt;

use logmill_model::{DeploymentName, ForeignName, ReaderNaming, ReaderScope, TopicName};
use tonic::Code;

use crate::error::{Error, Result};
use crate::limits::PAGE_SIZE_MAX;

pub(crate) const TOPIC_KIND: &str = "pubsub";
/// How the deployments of subscriptions are named.
pub const SUBSCRIPTION_NAMING: ReaderNaming =
    ReaderNaming { kinds: &["pull", "push"], topic_kind: TOPIC_KIND, scope: ReaderScope::Project };
const ID_BYTES: std::ops::RangeInclusive<usize> = 3..=255;

/// `projects/PROJECT/COLLECTION/ID`
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Name {
    pub(crate) project: String,
    collection: &'static str,
    pub(crate) id: String,
}

fn invalid(name: &str) -> Error {
    Error::invalid(format!(
        "Invalid resource name given (name={name:.400}). An ID has 3 to 255 letters, digits and `-_.~+%`, starts \
         with a letter, and does not start with `goog`."
    ))
}

/// The ID in `projects/PROJECT`.
pub(crate) fn parse_project(name: &str) -> Result<&str> {
    let is_valid = |id: &&str| {
        (1..=*ID_BYTES.end()).contains(&id.len())
            && id.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/')
    };
    name.strip_prefix("projects/").filter(is_valid).ok_or_else(|| invalid(name))
}

impl Name {
    pub(crate) fn topic(name: &str) -> Result<Self> {
        Self::parse(name, "topics")
    }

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

    pub(crate) fn to_topic(&self) -> TopicName {
        ForeignName::Prefixed(TOPIC_KIND, &self.id).topic(&self.project)
    }

    pub(crate) fn to_deployment(&self, is_push: bool) -> DeploymentName {
        ForeignName::Prefixed(if is_push { "push" } else { "pull" }, &self.id)
            .deployment(&self.project)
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

/// A page of a list in the order of its names, and the token of the next page. A token is the last name before it.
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
