//! Logs on stores that fail.

pub(crate) mod faulty_store;
