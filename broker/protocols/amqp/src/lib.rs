//! AMQP 0-9-1 on the service layer of Logmill. Where the specification leaves a choice, or RabbitMQ
//! 3.10 departs from it, this crate follows RabbitMQ.
//!
//! | Concern | File |
//! |---|---|
//! | sockets and forwarded streams | `listener.rs` |
//! | frames, and their buffers | `frame.rs`, `send_buffer.rs` |
//! | authentication and tuning | `handshake.rs` |
//! | the state of a connection and its channels | `connection.rs`, `connection/` |
//! | deliveries and their tags | `consumer.rs`, `unacked.rs` |
//! | exchanges, queues and bindings | `topology.rs`, `topology/`, `arguments.rs` |
//! | conversion between messages and records | `message.rs`, `deaths.rs` |
//! | conversion of RabbitMQ's `definitions.json` | `definitions.rs` |

#![forbid(unsafe_code)]

mod arguments;
mod connection;
mod consumer;
mod deaths;
mod definitions;
mod error;
mod frame;
mod handshake;
mod limits;
mod listener;
mod message;
mod send_buffer;
mod short_string;
mod topology;
mod unacked;

use logmill_headers::amqp_properties as properties;

pub use definitions::{ConvertedTopic, Topology, convert_definitions};
pub use listener::{Closed, serve, serve_client};
