//! `logmill clock accept`: accepts the system clock after a jump.

use crate::confirm::ConfirmFlag;
use crate::{Result, Session};

/// Manage the broker's clock
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  logmill clock accept")]
pub(crate) enum Commands {
    /// Accept the system clock after a jump of more than an hour
    ///
    /// Until then, the broker keeps its own time, so that a wrong clock cannot trigger retention.
    /// `logmill status` shows both times. Records with a later timestamp are treated as written
    /// when this command runs. Records and idempotency keys that have expired by the system clock
    /// are deleted.
    #[command(after_help = "Example:\n  logmill clock accept")]
    Accept {
        #[command(flatten)]
        confirm: ConfirmFlag,
    },
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let Self::Accept { confirm } = self;
        let admin = session.admin().await?;
        confirm.send(async |mode| admin.accept_clock(mode).await).await?;
        let accepted = serde_json::json!({"accepted": true});
        session.output.show(&accepted, "the broker uses the system clock again")
    }
}
