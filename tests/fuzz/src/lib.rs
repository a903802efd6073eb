//! Fuzz targets for everything that decodes bytes from a network or a disk.
//!
//! A target takes arbitrary bytes, returns whether the decoder accepted them, and panics if it finds
//! a bug. `tests/fuzz/README.md` explains how to run and add targets.
#![forbid(unsafe_code)]
#![expect(clippy::unwrap_used, reason = "a target reports a bug by panicking")]

mod amqp;
mod engine;
mod http;
mod journal;
mod kafka;
mod model;
mod wire;

pub use self::http::{http_body, sigv4, sns_request, sqs_request};
pub use amqp::amqp_connection;
pub use journal::journal_entry;
pub use kafka::{kafka_batch, kafka_request};
pub use logmill_pubsub::decode_request as pubsub_request;
pub use logmill_redis::decode_requests as redis_request;
pub use model::{backoff, batch};
pub use wire::{frame, message};

/// Defines the entry point of a target: libFuzzer's under `cargo fuzz`, and otherwise one that runs
/// the target on the files in its arguments.
#[macro_export]
macro_rules! main {
    ($target:ident) => {
        #[cfg(fuzzing)]
        libfuzzer_sys::fuzz_target!(|input: &[u8]| {
            $crate::$target(input);
        });

        #[cfg(not(fuzzing))]
        fn main() -> std::io::Result<()> {
            for path in std::env::args_os().skip(1) {
                let accepted = $crate::$target(&std::fs::read(&path)?);
                eprintln!("{}: {}", path.display(), if accepted { "accepted" } else { "rejected" });
            }
            Ok(())
        }
    };
}

#[cfg(test)]
mod tests;
