//! The pages that list the topics, show the records of one topic, and produce a record to it.

mod list;

use askama::Template;
use axum::extract::{Path, Query};
use axum::response::{IntoResponse as _, Redirect};
use axum::routing::get;
use axum::{Extension, Form, Router};
use logmill_model::{Record, RecordSource, TopicName};
use logmill_wire::{DeploymentDescription, TopicDescription, ops};
use serde::Deserialize;

use crate::broker::{BrokerExt, optional};
use crate::download::{self, Download};
use crate::layout::{Frame, Page, done, render};
use crate::paging::Address;
use crate::{form, text};
use list::{RecordList, RecordQuery};
pub(crate) use list::{Row, earlier_of_key};

pub(crate) fn routes() -> Router {
    Router::new().route("/topics", get(list)).route("/topics/{topic}", get(show).post(produce))
}

#[derive(Template)]
#[template(path = "topics.html")]
struct List {
    frame: Frame,
    topics: Vec<TopicDescription>,
}

async fn list(Extension(broker): BrokerExt) -> Page {
    let topics = broker.call_all(ops::TopicLs).await?;
    render(&List { frame: Frame::new(&*broker, "/topics", "Topics"), topics })
}

/// Returns the stored size of a topic, in bytes.
fn bytes(topic: &TopicDescription) -> u64 {
    topic.partitions.iter().map(|partition| partition.bytes).sum()
}

#[derive(Template)]
#[template(path = "topic.html")]
struct Show {
    frame: Frame,
    topic: TopicDescription,
    wanted: RecordQuery,
    list: RecordList,
    /// The deployments that read the topic.
    readers: Vec<DeploymentDescription>,
}

async fn show(
    Extension(broker): BrokerExt,
    Path(topic): Path<String>,
    Query(wanted): Query<RecordQuery>,
    address: Address,
) -> Page {
    let topic: TopicName = topic.parse()?;
    if !wanted.key.is_empty() {
        let query = text::query(&[("key", wanted.key), ("partition", wanted.partition)]);
        return Ok(Redirect::to(&format!("/topics/{topic}/search?{query}")).into_response());
    }

    let topic = broker.call(ops::TopicDescribe { topic }).await?;
    let download = Download::requested(&address, &[Download::Json])?;
    if let Some(download) = download
        && !wanted.corrected.is_empty()
    {
        let (partition, stored) = wanted.first_corrected(&*broker, &topic).await?;
        return download.record(&topic.name, partition, stored);
    }
    let list = wanted.find(&*broker, &topic, &address).await?;
    if download.is_some() {
        return download::records(broker, topic.name, Row::positions(&list.rows));
    }
    // Omit the readers if the user is not authorized to list them.
    let mut readers = optional(broker.call_all(ops::ModuleLs).await)?.unwrap_or_default();
    readers.retain(|reader| reader.sources.contains(&topic.name));
    let frame = Frame::new(&*broker, "/topics", topic.name.as_str());
    render(&Show { frame, topic, wanted, list, readers })
}

/// The form that produces a record. An empty key stands for no key.
#[derive(Deserialize)]
struct Produced {
    key: String,
    value: String,
}

async fn produce(
    Extension(broker): BrokerExt,
    Path(topic): Path<String>,
    Form(produced): Form<Produced>,
) -> Page {
    let topic: TopicName = topic.parse()?;
    let record = Record {
        key: form::key(&produced.key)?,
        // Browsers submit line breaks as CRLF.
        value: Some(produced.value.replace("\r\n", "\n").into()),
        create_ts: broker.now(),
        ..Record::default()
    };
    let RecordSource { topic, partition, offset } = broker.produce(&topic, record).await?;
    let text = format!("Record produced at {topic}/{partition}@{offset}.");
    done(&format!("/topics/{topic}/{partition}/{offset}"), &text)
}
