//! The handlers of Kafka requests, one file per area. Handlers receive the API version, because
//! some semantics depend on it.

mod acls;
mod cluster;
mod configs;
mod consumer_protocol;
mod fetch;
mod groups;
mod log_dirs;
mod offsets;
mod produce;
mod producers;
mod sasl;
mod topics;
mod transactions;
mod translation;

use std::str::FromStr as _;

use logmill_model::TopicName;
use logmill_wire::Mode;

pub(crate) use acls::{create_acls, delete_acls, describe_acls};
pub(crate) use cluster::{describe_cluster, find_coordinator, metadata};
pub(crate) use configs::{alter_configs, describe_configs, incremental_alter_configs};
pub(crate) use consumer_protocol::{consumer_group_describe, consumer_group_heartbeat};
pub(crate) use fetch::{fetch, list_offsets};
pub(crate) use groups::{
    delete_groups, describe_groups, heartbeat, join_group, leave_group, list_groups, sync_group,
};
pub(crate) use log_dirs::describe_log_dirs;
pub(crate) use offsets::{offset_commit, offset_delete, offset_fetch, txn_offset_commit};
pub(crate) use produce::{Retries, produce};
pub(crate) use producers::{describe_producers, describe_transactions, list_transactions};
pub(crate) use sasl::{raw_credentials, sasl_authenticate, sasl_handshake};
pub(crate) use topics::{create_partitions, create_topics, delete_records, delete_topics};
pub(crate) use transactions::{
    add_offsets_to_txn, add_partitions_to_txn, end_txn, init_producer_id,
};

use crate::error;
use crate::error::{ApiError, NONE};
use crate::messages::TopicResult;
use crate::records::signed;

/// The value that means "unknown" in the leader epoch fields of responses. Logmill has no leader
/// epochs.
const NO_EPOCH: i32 = -1;
/// The value of an authorized-operations field in a response, if the client did not request the
/// field.
const NO_OPERATIONS: i32 = i32::MIN;

/// Converts a Kafka partition index to a partition number. A negative index becomes `u32::MAX`,
/// which is later reported as an unknown partition.
fn index(partition: i32) -> u32 {
    u32::try_from(partition).unwrap_or(u32::MAX)
}

/// If a request failed as a whole, sets its error code on each partition that has no error yet.
fn complete(topics: &mut [TopicResult], result: Result<(), i16>) {
    let Err(error) = result else { return };
    for partition in topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
        if partition.error == NONE {
            partition.error = error;
        }
    }
}

/// Returns the mode of an administrative change. A real change is forced, because the Kafka
/// protocol has no way to ask the user for confirmation.
fn mode(is_dry_run: bool) -> Mode {
    if is_dry_run { Mode::DryRun } else { Mode::Force }
}

fn parse_topic(name: &str) -> Result<TopicName, ApiError> {
    TopicName::from_str(name).map_err(|error| (error::INVALID_TOPIC, Some(error.to_string())))
}
