//! The [`Handler`](crate::Handler) of each operation, in one file per kind of resource, and the
//! helpers that they share.
//!
//! A *deployment* is a named handler of records, such as a module or a queue. The *impacts* of a
//! change are its destructive effects, which a request must accept.

/// Declares an operation that is not part of the native protocol, with its name in metrics and the
/// audit log, its response type and its effect.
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
mod erasures;
pub(crate) mod groups;
pub(crate) mod lanes;
pub(crate) mod queues;
mod replays;
pub(crate) mod schedules;
mod state;
mod timeline;
pub(crate) mod topics;
pub(crate) mod topology;

use std::sync::Arc;

use logmill_engine::{CatalogError, Error, StateError, WaitReason};
use logmill_model::{DeploymentName, Right};
use logmill_task::offload;
use logmill_wire::{DeploymentDescription, Mode};
use serde_json::Value;

use crate::context::Context;

type Result<T> = std::result::Result<T, Error>;

/// Runs `list`, which lists all resources of one kind. With millions of partitions that takes
/// seconds and much memory, so it runs on a blocking thread, and only one listing runs at a time.
async fn list<T, F>(cx: &Context, list: fn(Context) -> F) -> Result<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let permit = Arc::clone(&cx.service().listing).acquire_owned().await;
    let listing = list(cx.clone());
    let work = async move {
        // The permit is held here, since a canceled listing still finishes its current computation.
        let _permit = permit;
        listing.await
    };
    offload(Box::pin(work)).await.map_err(|canceled| StateError::from(canceled).into())
}

/// Describes all deployments, including those that the caller may not see. Call it only within
/// [`list`].
async fn report_all(cx: &Context) -> Vec<DeploymentDescription> {
    let format = |reason: &WaitReason| cx.redactor().format_wait_reason(reason);
    cx.engine().reports().report_all(&format).await
}

/// Removes the topic's name from a denial of the right to deploy, since the caller may not be
/// allowed to know the topics of an earlier version of deployment `name`.
fn redact_topic(cx: &Context, name: &DeploymentName, error: Error) -> Error {
    match error {
        Error::Catalog(CatalogError::Forbidden { right: Right::Deploy, .. }) => {
            cx.principal().denial(Right::Deploy, &format!("a topic of deployment {name}")).into()
        }
        error => error,
    }
}

/// Formats the fields of JSON objects as `key=value`, for the audit log. Omits null fields, and the
/// field `name`, which the entry already has as its resource.
fn parameters<const N: usize>(objects: [Value; N]) -> String {
    let fields = objects.iter().filter_map(Value::as_object).flatten();
    let fields = fields.filter(|(key, value)| *key != "name" && !value.is_null());
    fields.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
}

/// The `confirmed` parameter of an audit entry: `true` unless `mode` is the default, which applies
/// a change and accepts no impact. Otherwise the parameter is absent.
fn confirmed_parameter(mode: &Mode) -> Option<bool> {
    (*mode != Mode::default()).then_some(true)
}
