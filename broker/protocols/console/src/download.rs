//! Serves records and values as files, with their exact bytes.
//!
//! A download has the address of the page that shows its data, with the additional field
//! `download`. So it selects the same data, and needs the same rights.

use std::sync::Arc;

use askama::Template;
use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::IntoResponse as _;
use futures_util::{StreamExt as _, stream};
use logmill_model::{Offset, ReadRecord, Record, TopicName};
use logmill_wire::RecordJson;

use crate::layout::Page;
use crate::paging::Address;
use crate::record::read_one;
use crate::{Broker, ErrorResponse, text};

const FIELD: &str = "download";

/// What a download contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Download {
    Key,
    Value,
    /// Whole records, one on each line, as `logmill consume -o json` prints them.
    Json,
}

impl Download {
    /// All kinds, each of which the page of one record offers.
    pub(crate) const ALL: &[Self] = &[Self::Key, Self::Value, Self::Json];

    fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Value => "value",
            Self::Json => "json",
        }
    }

    /// Returns the download that an address requests, if any. It must be one of those `offered`.
    pub(crate) fn requested(
        address: &Address,
        offered: &[Self],
    ) -> Result<Option<Self>, ErrorResponse> {
        let name = address.get(FIELD);
        match offered.iter().find(|download| download.name() == name) {
            None if !name.is_empty() => {
                Err(ErrorResponse::bad(format!("this page has no download {name:?}")))
            }
            found => Ok(found.copied()),
        }
    }

    /// Returns the address of this download for a page.
    pub(crate) fn of(self, page: &Address) -> Address {
        page.with(FIELD, self.name())
    }

    /// Responds with this part of a record.
    pub(crate) fn record(self, topic: &TopicName, partition: u32, stored: ReadRecord) -> Page {
        let name = format!("{topic}-{partition}-{}.{}", stored.offset, self.name());
        let content = match self {
            Self::Key => stored.record.key,
            Self::Value => stored.record.value,
            Self::Json => Some(json_line(topic, partition, &stored)?.into()),
        };
        let content = content.ok_or_else(|| {
            ErrorResponse::new(StatusCode::NOT_FOUND, format!("this record has no {}", self.name()))
        })?;
        file(&name, content.into())
    }
}

/// The links that download one record, on its page. They render themselves as HTML.
#[derive(Template)]
#[template(path = "downloads.html")]
pub(crate) struct RecordDownloads {
    has_key: bool,
    has_value: bool,
}

impl From<&Record> for RecordDownloads {
    fn from(record: &Record) -> Self {
        Self { has_key: record.key.is_some(), has_value: record.value.is_some() }
    }
}

/// Responds with the records at these partitions and offsets as lines of JSON, in the order of the
/// log, so that producing the file keeps each key's order. They are read one at a time, since each
/// may be large. A failure aborts the response, so no file is silently short.
pub(crate) fn records(
    broker: Arc<dyn Broker>,
    topic: TopicName,
    mut positions: Vec<(u32, Offset)>,
) -> Page {
    positions.sort_unstable();
    let name = format!("{topic}.ndjson");
    let lines = stream::iter(positions).then(move |(partition, offset)| {
        let (broker, topic) = (Arc::clone(&broker), topic.clone());
        async move {
            let stored = read_one(&*broker, &topic, partition, offset).await;
            let line = stored.and_then(|stored| json_line(&topic, partition, &stored));
            line.map_err(|error| std::io::Error::other(error.text))
        }
    });
    file(&name, Body::from_stream(lines))
}

/// Responds with a file that browsers save, and never display or run.
pub(crate) fn file(name: &str, content: Body) -> Page {
    let disposition = format!("attachment; filename=\"{}\"", text::encoded(name));
    let headers = [(CONTENT_TYPE, "application/octet-stream"), (CONTENT_DISPOSITION, &disposition)];
    Ok((headers, content).into_response())
}

fn json_line(
    topic: &TopicName,
    partition: u32,
    ReadRecord { offset, append_ts, record }: &ReadRecord,
) -> Result<Vec<u8>, ErrorResponse> {
    let json = RecordJson::new((topic.as_str(), partition, *offset), *append_ts, record);
    let mut line = serde_json::to_vec(&json).map_err(|error| {
        ErrorResponse::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
    })?;
    line.push(b'\n');
    Ok(line)
}
