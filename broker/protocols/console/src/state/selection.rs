//! The part of a module's state that a page shows, in three forms: as a URL query, as a request to
//! the broker, and as the equivalent CLI command.

use logmill_model::{DeploymentName, format_key};
use logmill_wire::{StateLane, StateRequest, StateValue};
use serde::Deserialize;

use crate::broker::ErrorResponse;
use crate::{form, text};

/// The maximum number of values on one page.
const VALUES_MAX: u32 = 100;

/// The names and values of the fields of a URL query, or of the flags of a command.
type Pairs = Vec<(&'static str, String)>;

/// The URL query that selects the state on a page. An empty field is not set.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Selection {
    /// A prefix that all listed keys must have.
    pub(super) prefix: String,
    /// The key whose values are shown. If it is `None`, the page lists keys.
    key: Option<String>,
    /// The name of the only entry of `key` to show.
    entry: Option<String>,
    topic: String,
    partition: String,
    /// Whether to show a stream module's plain values, which belong to no record key, instead of
    /// its entries.
    pub(super) unkeyed: bool,
    /// Whether to show long values in full.
    pub(super) complete: bool,
    /// The continuation token of the previous page.
    after: Option<String>,
}

impl Selection {
    pub(super) fn request(&self, name: &DeploymentName) -> Result<StateRequest, ErrorResponse> {
        Ok(StateRequest {
            key: self.key.as_deref().map(form::any_key).transpose()?,
            prefix: form::key(&self.prefix)?,
            entry: self.entry.clone(),
            unkeyed: self.unkeyed,
            topic: form::parse("topic", &self.topic)?,
            partition: form::parse("partition", &self.partition)?,
            after: self.after.clone(),
            max: Some(VALUES_MAX),
            ..StateRequest::new(name.clone())
        })
    }

    /// Returns the URL query of the page that shows all values of a key.
    pub(super) fn query_of_key(&self, key: &[u8]) -> String {
        text::query(&self.pairs_of_key(key))
    }

    /// Returns the URL query of the page that shows one value in full.
    pub(super) fn query_of_value(&self, found: &StateValue) -> String {
        let mut pairs = self.pairs_of_key(&found.key);
        pairs.extend(found.name.clone().map(|name| ("entry", name)));
        match &found.lane {
            StateLane::Partition { topic, partition } => {
                pairs.extend([("topic", topic.to_string()), ("partition", partition.to_string())]);
            }
            StateLane::Stream { lane } => pairs.push(("partition", lane.to_string())),
        }
        pairs.push(("complete", "true".to_owned()));
        text::query(&pairs)
    }

    fn pairs_of_key(&self, key: &[u8]) -> Pairs {
        let mut pairs = vec![key_pair(key)];
        pairs.extend(self.unkeyed.then(|| ("unkeyed", "true".to_owned())));
        pairs
    }
}

fn key_pair(key: &[u8]) -> (&'static str, String) {
    ("key", format_key(key).into_owned())
}

/// Returns the conditions of a request as CLI flags.
fn conditions(request: &StateRequest) -> Pairs {
    let prefix = request.prefix.as_deref().map(format_key);
    let mut pairs = Pairs::new();
    pairs.extend(prefix.map(|prefix| ("prefix", prefix.into_owned())));
    pairs.extend(request.entry.clone().map(|entry| ("entry", entry)));
    pairs.extend(request.topic.as_ref().map(|topic| ("topic", topic.to_string())));
    pairs.extend(request.partition.map(|partition| ("partition", partition.to_string())));
    pairs
}

/// Builds the CLI command that prints the same values.
pub(super) fn command(request: &StateRequest) -> String {
    let name = &request.name;
    let unkeyed = if request.unkeyed { " --unkeyed" } else { "" };
    let flags: String =
        conditions(request).iter().map(|(flag, value)| text::flag(flag, value)).collect();
    match request.key.as_deref().map(format_key) {
        None => format!("logmill module state {name} ls{flags}{unkeyed}"),
        Some(key) => {
            let separator = if key.starts_with('-') { " --" } else { "" };
            let key = logmill_model::shell_word(&key);
            format!("logmill module state {name} get{flags}{unkeyed}{separator} {key}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(selection: &Selection) -> StateRequest {
        selection.request(&"m".parse().unwrap()).unwrap()
    }

    #[test]
    fn a_binary_key_can_be_linked() {
        let query = "key=b%22%5Cxff%5Cx00%22";
        assert_eq!(Selection::default().query_of_key(&[0xff, 0]), query);
        let key = Some(r#"b"\xff\x00""#.to_owned());
        let request = request(&Selection { key, ..Selection::default() });
        assert_eq!(request.key.as_deref(), Some([0xff_u8, 0].as_slice()));
        assert_eq!(command(&request), r#"logmill module state m get 'b"\xff\x00"'"#);
    }

    #[test]
    fn the_command_selects_what_the_page_shows() {
        let listed = Selection { prefix: "a b".to_owned(), unkeyed: true, ..Selection::default() };
        assert_eq!(
            command(&request(&listed)),
            "logmill module state m ls --prefix 'a b' --unkeyed"
        );
        let (key, entry) = (Some("-1".to_owned()), Some("n".to_owned()));
        let one = Selection { key, entry, ..Selection::default() };
        assert_eq!(command(&request(&one)), "logmill module state m get --entry n -- -1");
    }
}
