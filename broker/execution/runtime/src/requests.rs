//! The facts about a module's HTTP request besides its content: its [`origin`], the [`descent`] and
//! the place of its idempotency key, whether one of its [`tries`] may have reached the receiver, and
//! whether a repair has [`withheld`] it.
//!
//! The lane that commits a request, its sender and a repair all need these facts, so this module
//! imports none of them.

pub mod descent;
pub(crate) mod key_place;
pub mod origin;
pub mod tries;
pub mod withheld;
