//! The cluster page: this broker and its peers.

use askama::Template;
use axum::routing::get;
use axum::{Extension, Router};
use logmill_wire::{BrokerStatus, ClusterDescription, ops};

use crate::broker::{BrokerExt, optional};
use crate::layout::{Frame, Page, render};

pub(crate) fn routes() -> Router {
    Router::new().route("/cluster", get(show))
}

#[derive(Template)]
#[template(path = "cluster.html")]
struct Show {
    frame: Frame,
    status: BrokerStatus,
    /// The brokers and shards of the cluster, or `None` for a standalone broker.
    cluster: Option<ClusterDescription>,
}

async fn show(Extension(broker): BrokerExt) -> Page {
    let status = broker.call_all(ops::Status).await?;
    let cluster = optional(broker.call(ops::ClusterStatus).await)?;
    render(&Show { frame: Frame::new(&*broker, "/cluster", "Cluster"), status, cluster })
}
