//! The limits on the definitions in the catalog.

/// The maximum number of deployments that a token may manage, unless it is an administrator or has
/// a quota of its own.
pub(crate) const TOKEN_DEPLOYMENTS_DEFAULT: u64 = if cfg!(test) { 100 } else { 20_000 };
/// How long the dead letters of an SNS subscription without a redrive policy are kept, in
/// milliseconds: 14 days, the maximum of SQS.
pub(crate) const SUBSCRIBER_DEAD_LETTER_RETENTION_MS: u64 = 14 * 24 * 3_600_000;
/// The valid durations of a queue's leases, in milliseconds: one second to 12 hours.
pub const LEASE_MS_RANGE: std::ops::RangeInclusive<u64> = 1_000..=12 * 3_600_000;

/// How long after a rotation a webhook's requests are also signed with the replaced secret, in
/// milliseconds.
pub(crate) const WEBHOOK_KEY_MS: u64 = 24 * 3_600_000;

/// The maximum number of versions that are kept of a deployment, including the active one.
pub(crate) const VERSIONS_MAX: usize = 20;

/// The maximum number of cron entries that a token may manage, unless it is an administrator.
pub const TOKEN_CRONS_MAX: usize = 10_000;
/// The maximum size of the record that a cron entry produces, in bytes.
pub(crate) const CRON_RECORD_BYTES_MAX: usize = 16 << 10;

/// The maximum total number of partitions in the sources, tables and timers topic of a consumer,
/// queue or webhook. A shard creates all of their cursors in one commit.
pub(crate) const INPUT_PARTITIONS_MAX: u32 = 10_000;

/// How many of its most recent changes a catalog can list. A reader that is further behind must
/// compare all resources.
pub(crate) const CATALOG_CHANGES_KEPT: u64 = if cfg!(test) { 8 } else { 4096 };

/// The size in bytes at which a commit of definitions is full, and takes no further command or
/// resource.
pub const COMMIT_BYTES: usize = 1 << 20;
