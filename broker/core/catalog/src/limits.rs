//! The limits of definitions.

/// Maximum number of deployments that a token may manage, unless it is an administrator or has a
/// quota of its own.
pub(crate) const TOKEN_DEPLOYMENTS_DEFAULT: u64 = if cfg!(test) { 100 } else { 20_000 };
/// How long the dead letters of an SNS subscription without a redrive policy are kept: 14 days, the maximum of SQS.
pub(crate) const SUBSCRIBER_DEAD_LETTER_RETENTION_MS: u64 = 14 * 24 * 3_600_000;
/// Valid lease durations, in milliseconds.
pub const LEASE_MS_RANGE: std::ops::RangeInclusive<u64> = 1_000..=12 * 3_600_000;

/// How long requests are signed with a replaced secret too, in milliseconds.
pub(crate) const WEBHOOK_KEY_MS: u64 = 24 * 3_600_000;

/// Versions that are kept of a deployment, with the active one.
pub(crate) const VERSIONS_MAX: usize = 20;

/// Cron entries that a token may manage, unless it is an administrator.
pub const TOKEN_CRONS_MAX: usize = 10_000;
/// The bytes of the record of a cron entry.
pub(crate) const CRON_RECORD_BYTES_MAX: usize = 16 << 10;

/// Partitions of the sources, tables and timers topic of a deployment with lanes. A shard creates their cursors in one commit.
pub(crate) const INPUT_PARTITIONS_MAX: u32 = 10_000;

/// The most recent changes of deployments that a catalog can list. A reader that is further behind compares all.
pub(crate) const CATALOG_CHANGES_KEPT: u64 = if cfg!(test) { 8 } else { 4096 };

/// The size at which a commit of definitions takes no further command or resource, in bytes.
pub const COMMIT_BYTES: usize = 1 << 20;
