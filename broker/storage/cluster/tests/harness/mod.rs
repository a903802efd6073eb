//! Logs on stores that fail or count their requests.

pub(crate) mod counted;
pub(crate) mod faulty_store;
