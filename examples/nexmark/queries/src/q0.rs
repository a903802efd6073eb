//! Pass through: every bid.
//!
//! ```sql
//! SELECT * FROM bid
//! ```

use crate::prelude::*;

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    Ok(Verdict::done([Output::new().value(message.value_bytes()?)]))
}
