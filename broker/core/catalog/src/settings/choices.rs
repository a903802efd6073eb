//! The settings that a request must choose itself, because no default is safe for everyone.
//!
//! Each submodule rejects a request that leaves one choice open, with a message that names the
//! options. A choice is demanded only by the change that creates the need for it, so a stored
//! deployment stays valid.

mod grace;
mod idempotency_keys;
mod repeat_rules;
mod unrouted;

pub(crate) use grace::require_grace;
pub(crate) use idempotency_keys::resolve_idempotency_keys;
pub(crate) use repeat_rules::resolve_repeat_rules;
pub(crate) use unrouted::require_unrouted;
