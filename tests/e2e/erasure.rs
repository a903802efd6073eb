//! Deleted means gone: the erasure of record keys, and the deadline for deleted data.
//!
//! Most tests plant a random string in each place that can hold a user's data (`planted.rs`), and
//! then search all files and objects for those strings.

mod cluster;
mod command;
mod declared;
mod expired;
mod planted;
mod repair;
mod standalone;
