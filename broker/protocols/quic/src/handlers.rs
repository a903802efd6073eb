//! The request handlers, one file per kind of stream. A handler reads its stream, calls the service
//! and responds; it keeps no state.

mod control;
mod produce;
mod subscribe;
mod upload;

pub(crate) use control::control;
pub(crate) use produce::produce;
pub(crate) use subscribe::subscribe;
pub(crate) use upload::upload;
