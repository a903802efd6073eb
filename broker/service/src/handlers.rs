//! The [`Handler`](crate::Handler) of each operation, one file per resource.

/// Declares an operation that is not sent on a control stream.
macro_rules! operation {
    ($op:literal $name:ident -> $response:ty, $effect:ident) => {
        impl logmill_wire::Operation for $name {
            const NAME: &'static str = $op;
            type Response = $response;
            fn effect(&self) -> logmill_wire::Effect {
                logmill_wire::Effect::$effect
            }
        }
    };
}

mod apply;
mod broker;
pub(crate) mod dead_letters;
pub(crate) mod deployments;
pub(crate) mod groups;
pub(crate) mod lanes;
pub(crate) mod queues;
mod replays;
pub(crate) mod schedules;
mod state;
mod timeline;
pub(crate) mod topics;
pub(crate) mod topology;

use logmill_engine::{CatalogError, Error, StateError, WaitReason};
use logmill_model::{DeploymentName, Right};
use logmill_wire::DeploymentDescription;
use serde_json::Value;
use tokio::runtime::Handle;

use crate::caller::Context;

type Result<T> = std::result::Result<T, Error>;

/// Lists all resources of one kind. With millions of partitions this takes seconds and much memory, so it
/// runs on a blocking thread, one list at a time.
async fn list<T: Send + 'static>(cx: &Context, list: fn(&Context) -> T) -> Result<T> {
    let _permit = cx.service().listing.acquire().await;
    let cx = cx.clone();
    tokio::task::spawn_blocking(move || list(&cx))
        .await
        .map_err(|_| Error::State(StateError::ShuttingDown))
}

/// Describes all deployments, including those that the caller may not see. It blocks, so it runs in [`list`].
fn report_all(cx: &Context) -> Vec<DeploymentDescription> {
    let format = |reason: &WaitReason| cx.format_wait_reason(reason);
    Handle::current().block_on(cx.engine().reports().report_all(&format))
}

/// Removes the topic's name from a denial: the caller may not know the topics of an earlier version.
fn redact_topic(cx: &Context, name: &DeploymentName, error: Error) -> Error {
    match error {
        Error::Catalog(CatalogError::Forbidden { right: Right::Deploy, .. }) => {
            cx.principal().denial(Right::Deploy, &format!("a topic of deployment {name}")).into()
        }
        error => error,
    }
}

/// Formats the fields of JSON objects as `key=value`, for the audit log. `name` is the entry's resource.
fn parameters<const N: usize>(objects: [Value; N]) -> String {
    let fields = objects.iter().filter_map(Value::as_object).flatten();
    let fields = fields.filter(|(key, value)| *key != "name" && !value.is_null());
    fields.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
}
