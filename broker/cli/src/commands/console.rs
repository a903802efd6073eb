//! `logmill console`: prints the link to the broker's console.

use anyhow::Context as _;

use crate::{Result, Session};

pub(crate) fn run(session: &mut Session) -> Result<()> {
    let link = session.discover()?.console_link();
    let link = link.context(
        "the broker's HTTP address is unknown; open it in a browser, or use --connect with the broker's data directory",
    )?;
    session.output.show(&serde_json::json!({"url": link}), &link)
}
