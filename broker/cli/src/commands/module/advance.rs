//! `logmill module advance-watermark`: closes the last windows of a stream module.

use logmill_model::{DeploymentName, Timestamp};

use crate::confirm::ConfirmFlag;
use crate::{Result, Session};

/// Advance a stream module's watermark, to close its last windows
///
/// Each lane first handles the records that it already has, so none of those becomes late. The command does not wait
/// for that. Further records with earlier event times are late, and a watermark never goes back.
///
/// In a pipeline, advance the first stage: stages with --event-time upstream follow it.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  logmill module advance-watermark clicks --to 2026-01-01T00:00:00Z"
)]
pub(crate) struct Args {
    /// The deployment
    name: DeploymentName,
    /// The new watermark: a time in RFC 3339, or milliseconds since 1970
    #[arg(long, value_name = "TIME", value_parser = parse_event_time)]
    to: Timestamp,
    #[command(flatten)]
    confirm: ConfirmFlag,
}

/// Parses a time in RFC 3339, or milliseconds since 1970. A leading `@`, as in a start position, is
/// accepted before the former.
fn parse_event_time(text: &str) -> std::result::Result<Timestamp, &'static str> {
    let time = Timestamp::from_rfc3339(text.strip_prefix('@').unwrap_or(text));
    time.or_else(|| text.parse().ok().map(Timestamp))
        .ok_or("expected a time such as 2026-01-01T00:00:00Z, or milliseconds since 1970")
}

impl Args {
    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let Self { name, to, confirm } = self;
        let admin = session.admin().await?;
        confirm.send(async |mode| admin.advance_watermark(name.clone(), to, mode).await).await?;
        let time = to.to_rfc3339();
        session.output.show(
            &serde_json::json!({"name": name, "watermark": to}),
            format_args!("{name} advances its watermark to {time} after its current records"),
        )
    }
}
