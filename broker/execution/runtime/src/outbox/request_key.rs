//! Derives the idempotency key of an HTTP request from its [`Origin`]. Pure.

use logmill_model::{DeadLetter, DeploymentId, LaneId, Timestamp};
use ring::hmac;

use crate::queues::QueuedRecord;
use crate::requests::origin::{ORIGIN_HEADER, Origin};

/// Derives the idempotency keys of one deployment.
#[derive(Clone)]
pub(super) struct RequestKeys {
    deployment: DeploymentId,
    secret: hmac::Key,
}

impl RequestKeys {
    pub(super) fn new(deployment: DeploymentId, secret: [u64; 2]) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &secret.map(u64::to_be_bytes).concat());
        Self { deployment, secret }
    }

    /// The key of the request with this identity, as 32 hexadecimal digits.
    pub(super) fn derive(&self, identity: &[u8]) -> String {
        let message = [&self.deployment.0.to_be_bytes()[..], identity].concat();
        hex::encode(&hmac::sign(&self.secret, &message).as_ref()[..16])
    }
}

/// Inputs shared by all keys of one sending lane.
#[derive(Clone, Copy)]
pub(crate) struct KeyScope {
    pub(crate) lane: LaneId,
    pub(crate) reset_ts: Option<Timestamp>,
}

impl KeyScope {
    /// The key of a record's request, as 32 hexadecimal digits.
    pub(super) fn key(self, keys: &RequestKeys, queued: &QueuedRecord) -> String {
        let Self { lane: LaneId { source, .. }, reset_ts } = self;
        let QueuedRecord { offset, append_ts, edited_ts, ref record, .. } = *queued;
        // A redriven record keeps the key of its first delivery.
        let first = queued.redriven_from.as_deref().and_then(DeadLetter::from_record);
        let reset_ts = first.map_or(reset_ts, |first| first.reset_ts);
        // A webhook on a dead-letter topic also sees this header, on records of other deployments.
        let attached = record.control(ORIGIN_HEADER).filter(|_| source.topic.is_internal());
        let identity = match attached {
            Some(origin) => [&origin[..], &edited_ts.unwrap_or_default().0.to_be_bytes()].concat(),
            None => Origin { source, offset, append_ts: Some(append_ts), reset_ts, edited_ts }
                .encode(0)
                .into_bytes(),
        };
        keys.derive(&identity)
    }
}
