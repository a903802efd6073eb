//! Request handlers, one file per area. All receive the API version, because some semantics depend
//! on it.

mod cluster;
mod configs;
mod fetch;
mod groups;
mod offsets;
mod produce;
mod sasl;
mod topics;

pub(crate) use cluster::{describe_cluster, find_coordinator, metadata};
pub(crate) use configs::{alter_configs, describe_configs, incremental_alter_configs};
pub(crate) use fetch::{fetch, list_offsets};
pub(crate) use groups::{
    delete_groups, describe_groups, heartbeat, join_group, leave_group, list_groups, sync_group,
};
pub(crate) use offsets::{offset_commit, offset_delete, offset_fetch};
pub(crate) use produce::{init_producer_id, produce};
pub(crate) use sasl::{raw_credentials, sasl_authenticate, sasl_handshake};
pub(crate) use topics::{create_partitions, create_topics, delete_records, delete_topics};

/// The leader epoch in responses: Logmill has none.
const NO_EPOCH: i32 = -1;
/// The authorized operations in responses: not computed.
const NO_OPERATIONS: i32 = i32::MIN;

/// Converts a partition index. A negative one is later reported as an unknown partition.
fn index(partition: i32) -> u32 {
    u32::try_from(partition).unwrap_or(u32::MAX)
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
