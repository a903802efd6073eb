//! The change of a topic's policy that flags describe, and the text form of a policy.

use logmill_build::project::settings::TopicPolicySettings;
use logmill_model::{IdempotencyScope, PolicyChange, TopicPolicy};

use crate::quantity::{format_bytes, format_duration};
use crate::{Output, Result};

/// Returns the change of a topic's policy that the flags describe.
pub(super) fn policy_change(flags: &TopicPolicySettings) -> PolicyChange {
    let mut change = PolicyChange::default();
    flags.copy_to(&mut change);
    change
}

/// Prints a policy, one setting per line.
pub(super) fn show_policy(output: &mut Output, policy: &TopicPolicy) -> Result<()> {
    if let Some(bytes) = policy.max_record_bytes {
        output.text(format_args!("  max-record-size  {}", format_bytes(bytes)))?;
    }
    if policy.route_only {
        // A route-only topic stores no records, so the other settings do not apply.
        return output.text(format_args!("  {:<17}yes (stores no records)", "route-only"));
    }

    let unlimited = || "unlimited".to_owned();
    let bytes = |bytes| format!("{} per partition", format_bytes(bytes));
    let window = policy.dedupe_window_ms.map_or_else(|| "off".to_owned(), format_duration);
    let settings = [
        ("retention-time", policy.retention_time_ms.map_or_else(unlimited, format_duration)),
        ("retention-bytes", policy.retention_bytes.map_or_else(unlimited, bytes)),
        ("compact", if policy.compact { "yes" } else { "no" }.to_owned()),
        ("on-full", policy.on_full.as_str().to_owned()),
        ("dedupe-window", window),
        ("ttl", policy.ttl_ms.map_or_else(unlimited, format_duration)),
        ("on-expired", policy.on_expired.as_str().to_owned()),
    ];
    for (name, value) in settings {
        output.text(format_args!("  {name:<17}{value}"))?;
    }

    if let Some(choice) = policy.on_unprocessed {
        output.text(format_args!("  on-unprocessed   {choice}"))?;
    }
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
    use logmill_model::{DedupeWindow, OnExpired, OnFull, RecordSize, RetentionLimit};

    use super::*;
    use crate::test_args::parse;

    fn change(line: &str) -> Result<PolicyChange, String> {
        Ok(policy_change(&parse::<TopicPolicySettings>(line)?))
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
