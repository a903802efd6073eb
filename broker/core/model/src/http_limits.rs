//! How fast a webhook or a module may send HTTP requests, and how long it waits for a response.

use serde::{Deserialize, Serialize};

use crate::{Rate, format_duration};

/// The limits on the HTTP requests of one deployment, over all of its hosts. The limits delay
/// requests, and never discard one.
///
/// In a cluster, each shard of the deployment gets an equal part of the rate and of the
/// concurrency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HttpLimits {
    /// The maximum rate at which requests start, including retries, or `None` for no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<Rate>,
    /// How many requests may await their response at once, from 1 to [`CONCURRENCY_MAX`](Self::CONCURRENCY_MAX). With
    /// `None`, only the broker's limit for each host applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub concurrency: Option<u32>,
    /// The time limit for a request and its response, in milliseconds, up to
    /// [`TIMEOUT_MS_MAX`](Self::TIMEOUT_MS_MAX). `None` means
    /// [`TIMEOUT_MS_DEFAULT`](Self::TIMEOUT_MS_DEFAULT).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

impl HttpLimits {
    /// The maximum number of concurrent HTTP requests to one host. All deployments of a shard share
    /// these permits.
    pub const CONCURRENCY_MAX: u32 = 64;
    /// The default time limit for an HTTP request and its response, in milliseconds: 30 seconds.
    pub const TIMEOUT_MS_DEFAULT: u64 = 30_000;
    /// The longest time limit for an HTTP request and its response, in milliseconds: five minutes.
    pub const TIMEOUT_MS_MAX: u64 = 300_000;
    /// The default number of failed attempts after which the broker gives up on an HTTP request.
    /// With the default backoff, that takes five hours.
    pub const ATTEMPTS_DEFAULT: u32 = 16;

    /// Returns the configured timeout or else the default, in milliseconds.
    pub fn effective_timeout_ms(self) -> u64 {
        self.timeout_ms.unwrap_or(Self::TIMEOUT_MS_DEFAULT)
    }

    /// Returns the limit on concurrent requests that applies, or `None` if only the broker's limit
    /// per host does. Slow requests hold a host's shared permits longer, so a deployment with a
    /// raised timeout gets at most half of them.
    pub fn effective_concurrency(self) -> Option<u32> {
        if self.effective_timeout_ms() <= Self::TIMEOUT_MS_DEFAULT {
            return self.concurrency;
        }
        let half = Self::CONCURRENCY_MAX / 2;
        Some(self.concurrency.map_or(half, |concurrency| concurrency.min(half)))
    }

    /// Describes the limits that are set for users, such as `rate 100/m, concurrency 4`. The text
    /// is empty if no limit is set.
    pub fn summary(self) -> String {
        let mut parts = Vec::new();
        if let Some(rate) = self.rate {
            parts.push(format!("rate {rate}"));
        }
        if let Some(concurrency) = self.effective_concurrency() {
            let is_lowered = self.concurrency != Some(concurrency);
            let note = if is_lowered { " (the maximum with a timeout above 30s)" } else { "" };
            parts.push(format!("concurrency {concurrency}{note}"));
        }
        if let Some(ms) = self.timeout_ms {
            parts.push(format!("timeout {}", format_duration(ms)));
        }
        parts.join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_raised_timeout_leaves_half_of_a_hosts_permits_to_other_deployments() {
        for (concurrency, timeout_ms, expected) in [
            (None, None, None),
            (Some(64), Some(30_000), Some(64)),
            (Some(64), Some(30_001), Some(32)),
            (None, Some(120_000), Some(32)),
            (Some(4), Some(120_000), Some(4)),
        ] {
            let limits = HttpLimits { rate: None, concurrency, timeout_ms };
            assert_eq!(limits.effective_concurrency(), expected, "{limits:?}");
        }
    }
}
