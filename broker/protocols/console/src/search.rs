//! The page that searches a topic by expression, key and time. It does not update live, since each
//! request scans the log.

use askama::Template;
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Extension, Router};
use logmill_model::{Search, SearchPage, StartPosition, Timestamp, TopicName};
use serde::Deserialize;

use crate::broker::{BrokerExt, ErrorResponse};
use crate::download::{self, Download};
use crate::layout::{Frame, Page, render};
use crate::paging::{Address, Labels, Pager};
use crate::topics::Row;
use crate::{failure, form, text};

const LINKS: Labels = Labels {
    first: "Newest matches",
    previous: "Search newer records",
    next: "Search older records",
};

pub(crate) fn routes() -> Router {
    Router::new().route("/topics/{topic}/search", get(show))
}

/// The fields of the search form, as the user typed them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    #[serde(rename = "where")]
    expression: String,
    key: String,
    partition: String,
    from: String,
    to: String,
    /// The position at which the previous page of results ended. Empty for the first page.
    cursor: String,
}

impl Fields {
    fn parse(&self, now: Timestamp) -> Result<Search, ErrorResponse> {
        // The expression is not trimmed, because an error names a column in it.
        let expression =
            if self.expression.trim().is_empty() { None } else { Some(self.expression.clone()) };
        let search = Search {
            expression,
            key: form::key(&self.key)?,
            partition: form::partition(&self.partition)?,
            from: time(&self.from, now)?,
            to: time(&self.to, now)?,
            cursor: form::parse("cursor", &self.cursor)?,
        };
        if let (Some(from), Some(to)) = (search.from, search.to)
            && from >= to
        {
            return Err(ErrorResponse::bad("the time range is empty: From must be before To"));
        }
        Ok(search)
    }
}

/// Parses an optional time field, which may be absolute or relative to `now`.
fn time(field: &str, now: Timestamp) -> Result<Option<Timestamp>, ErrorResponse> {
    match form::position(field) {
        Ok(None) => Ok(None),
        Ok(Some(StartPosition::Time(time))) => Ok(Some(time)),
        Ok(Some(StartPosition::Ago(ms))) => Ok(Some(now.minus_ms(ms))),
        _ => Err(ErrorResponse::bad(format!(
            "invalid time {field:?}; use a time in UTC such as 2026-01-31 14:00, or an age such as -15m"
        ))),
    }
}

/// Returns the partition and the time range of a search, as pairs of a name and a value. The names
/// serve both as query fields and as flags. Times are absolute, so that the range does not move
/// between pages.
fn bounds(search: &Search) -> Vec<(&'static str, String)> {
    let position = |time: Timestamp| StartPosition::Time(time).to_string();
    let mut bounds = Vec::new();
    bounds.extend(search.partition.map(|partition| ("partition", partition.to_string())));
    bounds.extend(search.from.map(|time| ("from", position(time))));
    bounds.extend(search.to.map(|time| ("to", position(time))));
    bounds
}

/// Builds the CLI command that prints the same records, oldest first.
fn command(topic: &TopicName, search: &Search) -> String {
    let key = search.key.as_deref().map(|key| match std::str::from_utf8(key) {
        // A JSON string is also a CEL string.
        Ok(text) => format!("key == {}", serde_json::Value::from(text)),
        Err(_) => {
            let escapes: Vec<_> = key.iter().map(|byte| format!("\\x{byte:02x}")).collect();
            format!("key == b\"{}\"", escapes.concat())
        }
    });
    let expression = match (key, search.expression.clone()) {
        (Some(key), Some(expression)) => Some(format!("{key} && ({expression})")),
        (key, expression) => key.or(expression),
    };
    let flags =
        expression.map(|expression| ("where", expression)).into_iter().chain(bounds(search));
    let flags: String = flags.map(|(name, value)| text::flag(name, &value)).collect();
    format!("logmill consume {topic}{flags}")
}

#[derive(Template)]
#[template(path = "search.html")]
struct Show {
    frame: Frame,
    topic: TopicName,
    fields: Fields,
    rejection: Option<Rejection>,
    results: Option<Results>,
}

/// The reason why a search is invalid, which is shown above the form.
struct Rejection {
    text: String,
    /// The expression, followed by a line with a caret under the error. `None` if the error names
    /// no column.
    pointer: Option<String>,
}

impl Rejection {
    fn new(text: String, expression: &str) -> Self {
        let column = text
            .strip_prefix("invalid expression: 1:")
            .and_then(|rest| rest.split_once(':')?.0.parse::<usize>().ok());
        let pointer = column.map(|column| format!("{expression}\n{:>column$}", "^"));
        Self {
            text: failure::printable(&text),
            pointer: pointer.as_deref().map(failure::printable),
        }
    }
}

/// One page of search results, formatted for the template.
struct Results {
    title: String,
    rows: Vec<Row>,
    /// The number and size of the records that were scanned, as text.
    scanned: String,
    /// Whether the page ends early, because the search has scanned as much as one request may.
    is_limited: bool,
    is_unordered: bool,
    failure: Option<Failure>,
    /// The number of corrupt offsets that were skipped, as text. `None` if there were none.
    corrupt: Option<String>,
    /// Whether this is the last page.
    is_complete: bool,
    pager: Pager,
    download: Address,
    command: String,
}

/// The number of records on which evaluating the expression failed, and the position and error of
/// the first.
struct Failure {
    records: String,
    partition: u32,
    offset: u64,
    error: String,
}

impl Results {
    fn new(topic: &TopicName, address: &Address, search: &Search, page: SearchPage) -> Self {
        let bounds = bounds(search).into_iter();
        let address = bounds.fold(address.clone(), |all, (name, value)| all.with(name, value));
        let pager =
            address.continued("cursor", page.next.as_ref().map(ToString::to_string), &LINKS);
        let records = text::counted(&page.failures, "record");
        let failure = page.first_failure.map(|first| Failure {
            records,
            partition: first.partition,
            offset: first.offset.0,
            error: failure::printable(&first.error),
        });
        let noun = if search.cursor.is_some() { "more matching record" } else { "matching record" };
        let scanned = text::counted(&page.records, "record");
        Self {
            title: text::counted(&(page.matches.len() as u64), noun),
            rows: page.matches.iter().map(Row::from).collect(),
            scanned: format!("{scanned} ({})", text::bytes(&page.bytes)),
            is_limited: page.is_limited,
            is_unordered: page.is_unordered,
            failure,
            corrupt: (page.corrupt > 0).then(|| text::counted(&page.corrupt, "corrupt offset")),
            is_complete: page.next.is_none(),
            pager,
            download: Download::Json.of(&address),
            command: command(topic, search),
        }
    }
}

async fn show(
    Extension(broker): BrokerExt,
    Path(topic): Path<String>,
    Query(fields): Query<Fields>,
    address: Address,
) -> Page {
    let topic: TopicName = topic.parse()?;
    let searched = match fields.parse(broker.now()) {
        Ok(search) => {
            let page = broker.search(&topic, &search).await;
            page.map(|page| Results::new(&topic, &address, &search, page))
        }
        Err(error) => Err(error),
    };
    let is_download = Download::requested(&address, &[Download::Json])?.is_some();
    let (results, rejection) = match searched {
        Ok(results) if is_download => {
            return download::records(broker, topic, Row::positions(&results.rows));
        }
        Ok(results) => (Some(results), None),
        // Show the form again, so that the input can be corrected.
        Err(error) if error.status == StatusCode::BAD_REQUEST => {
            (None, Some(Rejection::new(error.text, &fields.expression)))
        }
        Err(error) => return Err(error),
    };
    let frame = Frame::new(&*broker, "/topics", format!("Search {topic}"));
    render(&Show { frame, topic, fields, rejection, results })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_has_every_condition() {
        let fields = Fields {
            expression: "value.a == 'x'".to_owned(),
            key: "k\"".to_owned(),
            partition: "2".to_owned(),
            from: "-1m".to_owned(),
            to: "1970-01-01 00:05".to_owned(),
            ..Fields::default()
        };
        let search = fields.parse(Timestamp(120_000)).unwrap();
        let expected = concat!(
            r#"logmill consume t --where 'key == "k\"" && (value.a == '\''x'\'')' --partition 2"#,
            " --from @1970-01-01T00:01:00Z --to @1970-01-01T00:05:00Z"
        );
        assert_eq!(command(&"t".parse().unwrap(), &search), expected);
        assert!(fields.parse(Timestamp(600_000)).is_err(), "the range is empty");
        assert!(time("4711", Timestamp(0)).is_err(), "an offset belongs to one partition");
    }

    #[test]
    fn a_binary_key_is_searched_as_it_is_shown() {
        let key = crate::value::key(Some(b"\xff\n".as_slice()));
        let search = Fields { key, ..Fields::default() }.parse(Timestamp(0)).unwrap();
        let expected = r#"logmill consume t --where 'key == b"\xff\x0a"'"#;
        assert_eq!(command(&"t".parse().unwrap(), &search), expected);
    }

    #[test]
    fn an_error_is_pointed_out_at_its_column() {
        let pointer = |text: &str| Rejection::new(text.to_owned(), "a = 1").pointer;
        assert_eq!(pointer("invalid expression: 1:3: x").as_deref(), Some("a = 1\n  ^"));
        assert_eq!(pointer("invalid expression: must be at most 3 bytes"), None);
    }
}
