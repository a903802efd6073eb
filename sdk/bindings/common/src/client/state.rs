//! Reads the state of modules for the language bindings.
//!
//! A *cursor* here is a sequence that the calling language iterates over, not the progress of a
//! lane.

use std::time::Duration;

use futures::TryStreamExt as _;
use logmill_client::wire::limits::STATE_WAIT_MS_DEFAULT;
use logmill_client::{Admin, Bytes, DeploymentName, SourceOffset, StateRequest, StateValue};
use serde::Deserialize;

use crate::cursor::Cursor;
use crate::value::map;
use crate::{Failure, Result, Value};

/// The arguments for reading a deployment's state. Most are the fields of [`StateRequest`].
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Read {
    name: DeploymentName,
    /// Whether to return a cursor over the values of all keys with a given prefix, rather than a
    /// list of the values of one key.
    #[serde(default)]
    scan: bool,
    entry: Option<String>,
    entry_prefix: Option<String>,
    #[serde(default)]
    unkeyed: bool,
    /// A record that the deployment must have processed before the state is read.
    processed: Option<SourceOffset>,
    /// The longest time to wait for the deployment to process the record that the argument
    /// `processed` names, before the state is read.
    wait_ms: Option<u64>,
}

impl Read {
    /// Reads the values of `key` as a list. With `scan`, returns a cursor over the keys that begin
    /// with `key` instead.
    pub(super) async fn open(self, admin: Admin, key: Option<Bytes>) -> Result {
        let Self { name, scan, entry, entry_prefix, unkeyed, processed, wait_ms } = self;
        if let Some(record) = processed {
            let wait = Duration::from_millis(wait_ms.unwrap_or(STATE_WAIT_MS_DEFAULT));
            admin.wait_until_processed(name.clone(), record, wait).await?;
        }

        let (key, prefix) = if scan { (None, key) } else { (key, None) };
        let first =
            StateRequest { key, prefix, entry, entry_prefix, unkeyed, ..StateRequest::new(name) };
        let values = admin.state_values(first).map_ok(to_value).err_into::<Failure>();
        if scan {
            Ok(Cursor::items(values).into())
        } else {
            Ok(Value::List(values.try_collect().await?))
        }
    }
}

fn to_value(found: StateValue) -> Value {
    map! {
        lane: found.lane.to_string(),
        key: found.key,
        entry: found.name,
        value: found.value,
        due_ms: found.due.map(|due| due.at),
    }
}
