//! Lists, redrives, edits and purges dead letters.
//!
//! Each status change is conditional on `_letters` being unchanged since it was read, so concurrent
//! changes are serialized and a dead letter is redriven only once.

mod edit;
mod find;
mod purge;
mod redrive;
mod scan;
