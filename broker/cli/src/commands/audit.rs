//! `logmill audit`: shows the audit log.

use logmill_client::ops;
use logmill_model::{StartPosition, Timestamp};
use logmill_wire::{AuditEntry, AuditQuery};

use crate::output::row;
use crate::quantity::format_time;
use crate::{Result, Session, terminal, usage};

/// Show administrative changes and denied requests
///
/// The result `unknown` means that the operation is still running, or that the broker stopped before it
/// finished. Repeated denials are rate-limited.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill audit\n  logmill audit --from -7d --principal shop")]
pub(crate) struct Args {
    /// Only entries from this time on: @TIME or -DURATION
    #[arg(long, value_name = "TIME", value_parser = parse_time, allow_hyphen_values = true)]
    from: Option<Timestamp>,
    /// Only entries up to this time: @TIME or -DURATION
    #[arg(long, value_name = "TIME", value_parser = parse_time, allow_hyphen_values = true)]
    to: Option<Timestamp>,
    /// Only entries of the token or operator with this name; `operator` selects all operators
    #[arg(long, value_name = "NAME")]
    principal: Option<String>,
    /// Show the newest N matching entries, at most 10000
    #[arg(long, value_name = "N", default_value_t = 100)]
    max: u32,
}

/// Parses a time given as `@TIME`, or as `-DURATION` before now on this machine's clock.
pub(super) fn parse_time(text: &str) -> Result<Timestamp> {
    match text.parse() {
        Ok(StartPosition::Time(time)) => Ok(time),
        Ok(StartPosition::Ago(ms)) => Ok(logmill_engine::clock::now().minus_ms(ms)),
        _ => Err(usage("it must be @TIME or -DURATION, such as @2026-01-31T12:00:00Z or -7d")),
    }
}

impl Args {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let Self { from, to, principal, max } = self;
        let query = AuditQuery { from, to, principal, max };
        let entries = session.admin().await?.call_all(ops::AuditLs(query)).await?;
        if entries.len() == max as usize {
            terminal::note(&format!(
                "showing the newest {max} entries; --max or --to shows older ones"
            ));
        }
        let columns = ["time", "principal", "protocol", "address", "result", "operation"];
        session.output.list(&entries, &columns, row)
    }
}

fn row(entry: &AuditEntry) -> Vec<String> {
    let AuditEntry { ts, principal, protocol, address, result, suppressed, .. } = entry;
    let omitted = suppressed.map(|count| format!(" ({count} more omitted)")).unwrap_or_default();
    let result = format!("{result}{omitted}");
    row![format_time(*ts), principal, protocol, address, result, entry.summary()]
}
