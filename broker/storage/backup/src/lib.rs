//! Keeps the backups of logs in a *repository*: a directory, or a prefix in an object store.
//!
//! **Problem.** A backup that replaces the previous one also copies each mistake, such as a deleted
//! topic. Keeping many full copies is too expensive.
//!
//! **Approach.** Each backup is a *generation* that is never changed. It lists its files as
//! *chunks*, which are named by the SHA-256 of their content, so a generation stores only those that
//! are new. The generations that one log has written form a *series*, which has its own chunks.
//!
//! | Object | Content |
//! |---|---|
//! | `logmill-backups.json` | The format; it identifies a repository |
//! | `series/ID/generations/NUMBER.json` | A [`Generation`], which names the chunk with its list of files |
//! | `series/ID/chunks/HASH` | Up to 8 MiB of a file, or a list of files |
//!
//! **Invariants.**
//! - A generation is written after all its chunks, and deleted before them. So an interruption
//!   leaves at most unused chunks, and damages no generation.
//! - A series has one writer. A log continues a series only if it has written the newest generation
//!   itself ([`History`]). A restored or copied log begins its own series, and so can never prune
//!   the generations of its original.
//!
//! All functions block. Start with [`Repository`].

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod error;
mod generation;
mod history;
mod prune;
mod repository;
mod restore;
mod store;
mod upload;

pub use error::Error;
pub use generation::Generation;
pub use history::History;
pub use repository::{Listing, Repository};
pub use store::{Archived, ConnectStore, Entries, Location, Store};
pub use upload::{Completed, Upload, Verification};
