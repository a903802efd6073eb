//! The test harness: starts a real broker as a process, runs the command line and clients against
//! it, builds modules, and waits for events with a deadline.
//!
//! A test begins with [`Broker::start`], and its processes exit with it. Random numbers come from
//! [`Rng`], which prints its seed so that a run can be reproduced.
#![forbid(unsafe_code)]
#![expect(clippy::panic, clippy::unwrap_used, reason = "the harness fails a test by panicking")]

pub mod amqp;
mod attacks;
mod broker;
pub mod caches;
mod cluster;
mod connector;
mod data_dir;
mod deadline;
mod deployments;
pub mod expected;
pub mod generated;
pub mod golden;
mod guests;
mod http;
pub mod kafka;
pub mod kill_at;
pub mod ledger;
pub mod lethal;
pub mod lifeline;
mod link;
mod listing;
mod load_balancer;
pub mod long_polls;
pub mod manual_clock;
mod neighbor;
mod object_store;
pub mod outcomes;
pub mod pages;
pub mod pipeline;
mod program;
pub mod pubsub;
mod raw;
mod receiver;
mod records;
pub mod redis;
mod relays;
pub mod remains;
mod repairs;
mod rng;
mod small_disk;
mod terminal;
pub mod test_broker;
mod tools;

pub use attacks::{Abuse, Attack, Protocol};
pub use broker::{Broker, Exit, START_TIME_VARIABLE, Setup, cpu_time, memory_of};
pub use cluster::Cluster;
pub use connector::Connector;
pub use data_dir::{DataDir, files};
pub use deadline::{DEADLINE, pause, until, within};
pub use guests::{example, guest, install_rust_target, python_guest, repository, sources_digest};
pub use http::{HttpResponse, form, get, http, http_at, metric, scrape, sqs};
pub use kill_at::{CountFrom, KillAt, Step};
pub use link::{Link, Quality};
pub use listing::listing;
pub use load_balancer::LoadBalancer;
pub use neighbor::Neighbor;
pub use object_store::ObjectStore;
pub use program::{COMMAND_DEADLINE, CommandResult, PORTABLE_PROGRAM_NAME, Program};
pub use raw::{RawConnection, RawStream, encoded};
pub use receiver::{Ledger, Received, Receiver, Reply};
pub use records::{read_all, record, text};
pub use relays::{LockstepRelay, PeerRelay, SlowRelay};
pub use rng::{Rng, rounds, soak, soaks};
pub use terminal::Terminal;
pub use tools::{remove_cargo_variables, require, require_python, require_python_in, search_path};
