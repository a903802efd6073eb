//! Derives the idempotency key of an HTTP request from its [`Origin`], which is the record that
//! caused it. Performs no IO.

use logmill_model::{DeadLetter, DeploymentId, HttpOutput, LaneId, Timestamp};
use ring::hmac;

use crate::queues::QueuedRecord;
use crate::requests::origin::Origin;

/// Derives the idempotency keys of one deployment's HTTP requests, under its secret.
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

    /// Returns the idempotency key of a request, as 32 hexadecimal digits. `identity` must be the
    /// same for all tries of that request, and differ from that of the deployment's other requests.
    pub(super) fn derive(&self, identity: &[u8]) -> String {
        let message = [&self.deployment.0.to_be_bytes()[..], identity].concat();
        hex::encode(&hmac::sign(&self.secret, &message).as_ref()[..16])
    }
}

/// The values that go into the idempotency keys of all HTTP requests of one lane.
#[derive(Clone, Copy)]
pub(crate) struct KeyScope {
    pub(crate) lane: LaneId,
    /// When an operator last reset the lane's cursor, if ever. Records that are reprocessed after a
    /// reset get new keys.
    pub(crate) reset_ts: Option<Timestamp>,
}

impl KeyScope {
    /// Returns the idempotency key of a record's HTTP request, as 32 hexadecimal digits.
    pub(super) fn key(self, keys: &RequestKeys, queued: &QueuedRecord) -> String {
        let Self { lane: LaneId { source, .. }, reset_ts } = self;
        let QueuedRecord { offset, append_ts, edited_ts, ref record, .. } = *queued;
        // A redriven record keeps the key of its first delivery.
        let first = queued.redriven_from.as_deref().and_then(DeadLetter::from_record);
        let reset_ts = first.map_or(reset_ts, |first| first.reset_ts);

        // A webhook on a dead-letter topic also sees the origin header, on records of other
        // deployments, and must ignore it.
        let identity = match record.control(HttpOutput::ORIGIN_HEADER) {
            Some(origin) if source.topic.is_internal() => {
                [&origin[..], &edited_ts.unwrap_or_default().0.to_be_bytes()].concat()
            }
            _ => {
                let append_ts = Some(append_ts);
                Origin { source, offset, append_ts, reset_ts, edited_ts }.encode(0).into_bytes()
            }
        };
        keys.derive(&identity)
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Offset, PartitionId, TopicId};

    use super::*;

    /// Part of the stored format: never change these values. They were computed with Python's `hmac`.
    #[test]
    fn an_idempotency_key_matches_its_test_vector() {
        let origin = Origin {
            source: PartitionId::new(TopicId(70), 3),
            offset: Offset(4),
            append_ts: Some(Timestamp(5)),
            reset_ts: Some(Timestamp(6)),
            edited_ts: None,
        };
        assert_eq!(origin.encode(1), "70/3/4/5/6/0/1");
        let key = RequestKeys::new(DeploymentId(7), [1, 2]).derive(origin.encode(1).as_bytes());
        assert_eq!(key, "c2f9880c7f785d238ff04d5ade92d244");
    }
}
