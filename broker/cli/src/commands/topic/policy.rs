//! The flags of a topic's policy, and its text form.

use logmill_build::values::{parse_record_size, parse_size_limit, parse_time_limit, parse_window};
use logmill_model::{
    DedupeWindow, IdempotencyScope, OnExpired, OnFull, PolicyChange, RecordSize, RetentionLimit,
    TopicPolicy,
};

use crate::quantity::{format_bytes, format_duration};
use crate::{Output, Result};

/// Topic policy flags. `None` means that the flag was not given.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Flags {
    /// Remove records older than this, e.g. 7d; or `unlimited`
    #[arg(long, value_name = "D", value_parser = parse_time_limit, allow_hyphen_values = true)]
    retention_time: Option<RetentionLimit>,
    /// Maximum size of each partition, e.g. 1GiB; or `unlimited`
    #[arg(long, value_name = "B", value_parser = parse_size_limit, allow_hyphen_values = true)]
    retention_bytes: Option<RetentionLimit>,
    /// Keep only the newest record of each key; `--compact=false` turns it off
    #[arg(
        long,
        value_name = "true|false",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    compact: Option<bool>,
    /// Pass records to the topic's routers and bindings without storing them; `--route-only=false`
    /// turns it off
    #[arg(
        long,
        value_name = "true|false",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    route_only: Option<bool>,
    /// When a partition reaches retention-bytes: drop-oldest, or reject new records
    #[arg(long, value_name = "drop-oldest|reject")]
    on_full: Option<OnFull>,
    /// Remove records once all deployments and groups of the topic have processed them;
    /// `--remove-processed=false` turns it off
    #[arg(
        long,
        value_name = "true|false",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    remove_processed: Option<bool>,
    /// Let Redis clients that may write and read the topic delete and trim its entries; `--allow-discards=false`
    /// turns it off
    #[arg(
        long,
        value_name = "true|false",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    allow_discards: Option<bool>,
    /// Store records with the same idempotency-key header only once within this time, e.g. 5m; or
    /// `off`
    #[arg(long, value_name = "D", value_parser = parse_window, allow_hyphen_values = true)]
    dedupe_window: Option<DedupeWindow>,
    /// Which records the dedupe window compares: all, or those with the same record key, which lets a
    /// cluster spread the topic
    #[arg(long, value_name = "topic|key")]
    dedupe_scope: Option<IdempotencyScope>,
    /// Do not deliver records older than this to modules, e.g. 10m; or `unlimited`
    #[arg(long, value_name = "D", value_parser = parse_time_limit, allow_hyphen_values = true)]
    ttl: Option<RetentionLimit>,
    /// Action for records older than the TTL: drop or dead-letter
    #[arg(long, value_name = "drop|dead-letter")]
    on_expired: Option<OnExpired>,
    /// Largest value of a record that producers may send, up to 16MiB; or `default`, which is 1MiB
    #[arg(long, value_name = "B", value_parser = parse_record_size, allow_hyphen_values = true)]
    max_record_size: Option<RecordSize>,
}

impl Flags {
    /// The change that the flags describe.
    pub(super) fn change(self) -> PolicyChange {
        let Self { retention_time, retention_bytes, compact, on_full, dedupe_window, .. } = self;
        PolicyChange {
            retention_time_ms: retention_time,
            retention_bytes,
            compact,
            route_only: self.route_only,
            on_full,
            remove_processed: self.remove_processed,
            allow_discards: self.allow_discards,
            dedupe_window_ms: dedupe_window,
            dedupe_scope: self.dedupe_scope,
            ttl_ms: self.ttl,
            on_expired: self.on_expired,
            max_record_bytes: self.max_record_size,
            kafka_cleanup: None,
        }
    }
}

/// Prints a policy, one setting per line.
pub(super) fn show_policy(output: &mut Output, policy: &TopicPolicy) -> Result<()> {
    if let Some(bytes) = policy.max_record_bytes {
        output.text(format_args!("  max-record-size  {}", format_bytes(bytes)))?;
    }
    if policy.route_only {
        // It excludes the other settings.
        return output.text(format_args!("  {:<17}yes (stores no records)", "route-only"));
    }
    let unlimited = || "unlimited".to_owned();
    let bytes = |bytes| format!("{} per partition", format_bytes(bytes));
    let window = policy.dedupe_window_ms.map_or_else(|| "off".to_owned(), format_duration);
    [
        ("retention-time", policy.retention_time_ms.map_or_else(unlimited, format_duration)),
        ("retention-bytes", policy.retention_bytes.map_or_else(unlimited, bytes)),
        ("compact", if policy.compact { "yes" } else { "no" }.to_owned()),
        ("on-full", policy.on_full.as_str().to_owned()),
        ("dedupe-window", window),
        ("ttl", policy.ttl_ms.map_or_else(unlimited, format_duration)),
        ("on-expired", policy.on_expired.as_str().to_owned()),
    ]
    .iter()
    .try_for_each(|(name, value)| output.text(format_args!("  {name:<17}{value}")))?;
    if policy.dedupe_scope != IdempotencyScope::Topic {
        output.text(format_args!("  dedupe-scope     {}", policy.dedupe_scope))?;
    }
    if policy.allow_discards {
        output.text(format_args!("  allow-discards   yes"))?;
    }
    if policy.remove_processed {
        output.text(format_args!(
            "  remove-processed yes (an unprocessed record retains all later ones; processed ones cannot be replayed)"
        ))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_args::parse;

    fn change(line: &str) -> Result<PolicyChange, String> {
        Ok(parse::<Flags>(line)?.change())
    }

    #[test]
    fn settings_that_are_not_given_do_not_change() {
        let none = PolicyChange::default();
        for (line, expected) in [
            ("", none),
            (
                "--retention-time 7d --retention-bytes 1GiB",
                PolicyChange {
                    retention_time_ms: Some(RetentionLimit::Of(7 * 86_400_000)),
                    retention_bytes: Some(RetentionLimit::Of(1 << 30)),
                    ..none
                },
            ),
            (
                "--retention-time unlimited",
                PolicyChange { retention_time_ms: Some(RetentionLimit::Unlimited), ..none },
            ),
            ("--compact", PolicyChange { compact: Some(true), ..none }),
            ("--remove-processed", PolicyChange { remove_processed: Some(true), ..none }),
            ("--compact=false", PolicyChange { compact: Some(false), ..none }),
            ("--route-only", PolicyChange { route_only: Some(true), ..none }),
            ("--route-only=false", PolicyChange { route_only: Some(false), ..none }),
            (
                "--dedupe-window 5m",
                PolicyChange { dedupe_window_ms: Some(DedupeWindow::Of(300_000)), ..none },
            ),
            (
                "--dedupe-window off",
                PolicyChange { dedupe_window_ms: Some(DedupeWindow::Off), ..none },
            ),
            (
                "--ttl 10m --on-expired dead-letter",
                PolicyChange {
                    ttl_ms: Some(RetentionLimit::Of(600_000)),
                    on_expired: Some(OnExpired::DeadLetter),
                    ..none
                },
            ),
            (
                "--max-record-size 16MiB",
                PolicyChange { max_record_bytes: Some(RecordSize::Of(16 << 20)), ..none },
            ),
            (
                "--max-record-size default",
                PolicyChange { max_record_bytes: Some(RecordSize::Default), ..none },
            ),
            ("--on-full reject", PolicyChange { on_full: Some(OnFull::Reject), ..none }),
        ] {
            assert_eq!(change(line), Ok(expected), "{line}");
        }
    }

    #[test]
    fn a_bad_value_is_rejected_with_valid_ones() {
        for (line, says) in [
            ("--retention-time 7", "invalid duration \"7\""),
            ("--retention-time -7d", "invalid duration \"-7d\""),
            ("--retention-bytes -5", "or `unlimited`"),
            ("--retention-bytes never", "invalid size"),
            ("--on-full block", "drop-oldest or reject"),
            ("--dedupe-window -5m", "or `off`"),
            ("--compact=perhaps", "perhaps"),
        ] {
            let message = change(line).unwrap_err();
            assert!(message.contains(says), "{line}: {message}");
        }
    }
}
