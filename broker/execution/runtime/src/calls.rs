//! HTTP calls whose results return to a module's handler: `http.fetch`.
//!
//! In this module, a *call* is always such an HTTP call, and an *invocation* is one execution of
//! the handler.
//!
//! **The problem.** A handler needs the response of an API before it can decide on its record. The
//! wait may take hours and outlast a crash or a deploy, so no stack can be kept. And a call such as
//! a charge must not take effect twice.
//!
//! **The approach.** The handler is invoked again from its start after each call:
//!
//! 1. A call without a stored result returns `pending`. The lane discards the changes of that
//!    invocation. In one commit, it parks the record and adds the call to the record's [call
//!    history](logmill_state::internal::CallHistory).
//! 2. Once that commit is durable, the call is [pending](pending::PendingCalls), and the
//!    deployment's [sender](crate::outbox) sends it until it has a result. Results are kept in
//!    memory. After a crash, the call is sent again with the same idempotency key.
//! 3. The lane invokes the handler again, which now gets the result. The commit of that invocation
//!    adds the result to the history.
//!
//! **The invariant.** A call is *unsafe* unless the handler declares that repeating it has no
//! effect. An unsafe call that may have had an effect is *pinned*. Every later invocation must
//! repeat it unchanged, or the record becomes a dead letter. [`history`] has these rules. A call
//! that may have arrived is sent again only as the [rule](logmill_model::RepeatRule) for its host
//! allows, and otherwise its record becomes a dead letter too.

pub mod answer;
pub mod history;
pub(crate) mod outgoing;
pub mod pending;
pub mod refresh;
pub(crate) mod sweep;
