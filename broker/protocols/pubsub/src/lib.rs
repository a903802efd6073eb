//! The [gRPC API of Google Cloud Pub/Sub](https://cloud.google.com/pubsub/docs/reference/rpc) on
//! the service layer of Logmill.
//!
//! A topic is a topic with one partition, a pull subscription is a queue, and a push subscription
//! is a webhook.
//!
//! | Concern | File |
//! |---|---|
//! | connections, authentication and the table of methods | `connection.rs` |
//! | the messages of a call, within the memory budgets | `grpc.rs` |
//! | the names of resources | `names.rs` |
//! | topics, and publishing | `topics.rs`, `publish.rs` |
//! | subscriptions, and their settings | `subscriptions.rs`, `settings.rs`, `filter.rs` |
//! | delivery, flow control and acknowledgments | `pull.rs`, `credit.rs`, `settle.rs`, `push.rs` |
//! | conversion between messages and records | `message.rs` |

#![forbid(unsafe_code)]

mod connection;
mod credit;
mod error;
mod filter;
mod grpc;
mod limits;
mod message;
mod names;
mod publish;
mod pull;
mod push;
mod settings;
mod settle;
mod subscriptions;
mod topic;
mod topics;

use googleapis_tonic_google_pubsub_v1::google::pubsub::v1 as api;

pub use connection::serve;
pub use names::SUBSCRIPTION_NAMING;
pub use push::PushFormatFactory;

/// Whether `bytes` are a valid filter, `PublishRequest` or `Subscription`. This is the entry point
/// for fuzzing.
#[doc(hidden)]
pub fn decode_request(bytes: &[u8]) -> bool {
    let bytes = bytes::Bytes::copy_from_slice(bytes);
    filter::to_cel(&String::from_utf8_lossy(&bytes)).is_ok()
        || publish::decode(bytes.clone(), logmill_model::Timestamp::ZERO).is_ok()
        || grpc::decode(bytes).and_then(|mut requested| settings::to_deploy(&mut requested)).is_ok()
}
