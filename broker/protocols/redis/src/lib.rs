//! Redis Streams on the service layer of Logmill, over RESP2 and RESP3. Replies and error texts
//! follow Redis 7.2.
//!
//! A stream is a topic with one partition, and a consumer group is a queue with unlimited leases.
//!
//! | Concern | File |
//! |---|---|
//! | the bytes of requests and replies | `resp.rs` |
//! | the grammar of commands | `command.rs`, `command/` |
//! | sockets, pipelines, transactions and blocking | `connection.rs`, `socket.rs` |
//! | authentication, and the commands about a connection | `session.rs` |
//! | conversion between entries and records | `entry.rs` |
//! | finding a stream, and the offset of an ID | `stream.rs`, `view.rs` |
//! | the commands on keys, entries, groups and pending entries | `keys.rs`, `write.rs`, `read.rs`, `groups.rs`, `pending.rs` |
//! | consumers without pending entries | `consumers.rs` |

#![forbid(unsafe_code)]

mod command;
mod connection;
mod consumers;
mod entry;
mod error;
mod group;
mod groups;
mod keys;
mod limits;
mod pending;
mod read;
mod resp;
mod session;
mod socket;
mod stream;
mod transaction;
mod view;
mod write;

pub use connection::serve;
pub use group::GROUP_NAMING;

/// Whether `bytes` contain a valid request, or are the stored fields of an entry. This is the entry
/// point for fuzzing.
#[doc(hidden)]
pub fn decode_requests(bytes: &[u8]) -> bool {
    let mut is_valid = [entry::JSON, entry::CBOR]
        .iter()
        .any(|format| entry::decode_fields(format, bytes).is_some());
    let mut parser = resp::Parser::default();
    let mut buffer = bytes::BytesMut::from(bytes);
    while let Ok(Some(request)) = parser.next(&mut buffer, limits::REQUEST_BYTES_MAX) {
        is_valid |= command::Command::parse(request.arguments).is_ok();
    }
    is_valid
}
