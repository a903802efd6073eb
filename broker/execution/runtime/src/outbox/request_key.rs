//! Derives the idempotency key of an HTTP request from what has caused it. Performs no IO.
//!
//! A key is the first 128 bits of an HMAC-SHA256 under the deployment's secret.

use bytes::Bytes;
use logmill_model::{DeadLetter, DeploymentId, HttpOutput, LaneId, Timestamp};
use ring::hmac;

use crate::calls::history::KeySource;
use crate::queues::QueuedRecord;
use crate::requests::descent::as_read;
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

    /// Returns the idempotency key of a call.
    pub(super) fn of_call(&self, source: &KeySource) -> Bytes {
        match source {
            KeySource::Origin(text) => self.derive(text.as_bytes()).into(),
            KeySource::Cause(text) => self.derive_uuid(text.as_bytes()).into(),
            KeySource::Supplied(key) => key.clone(),
        }
    }

    /// Returns the key of a request whose record predates lineages, as 32 hexadecimal digits.
    /// `identity` must be the same for all tries of that request, and differ from that of the
    /// deployment's other requests.
    fn derive(&self, identity: &[u8]) -> String {
        hex::encode(self.sign(identity))
    }

    /// Returns the key of any other request. It is spelled as a random UUID, which some hosts require.
    fn derive_uuid(&self, identity: &[u8]) -> String {
        uuid::Builder::from_random_bytes(self.sign(identity)).into_uuid().to_string()
    }

    fn sign(&self, identity: &[u8]) -> [u8; 16] {
        let message = [&self.deployment.0.to_be_bytes()[..], identity].concat();
        *hmac::sign(&self.secret, &message).as_ref().first_chunk().expect("it has 32 bytes")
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
    /// Returns the idempotency key of a record's HTTP request.
    pub(super) fn key(self, keys: &RequestKeys, queued: &QueuedRecord) -> String {
        let Self { lane: LaneId { source, .. }, reset_ts } = self;
        let QueuedRecord { offset, append_ts, edited_ts, hops, lineage, ref record, .. } = *queued;
        // A redriven record keeps the key of its first delivery.
        let first = queued.redriven_from.as_deref().and_then(DeadLetter::from_record);
        let reset_ts = first.map_or(reset_ts, |first| first.reset_ts);

        let edited = edited_ts.unwrap_or_default().0.to_be_bytes();
        if let Some(lineage) = lineage {
            let hash = as_read(lineage, source.topic, hops, reset_ts).hash;
            return keys.derive_uuid(&[&b"webhook/"[..], &hash, &edited].concat());
        }
        // A webhook on a dead-letter topic also sees the headers of requests, on records of other
        // deployments, and must ignore them.
        let own = |name| record.control(name).filter(|_| source.topic.is_internal());
        if let Some(cause) = own(HttpOutput::KEY_HEADER) {
            return keys.derive_uuid(&[&b"request/"[..], cause, &edited].concat());
        }
        let identity = match own(HttpOutput::ORIGIN_HEADER) {
            Some(origin) => [&origin[..], &edited].concat(),
            None => {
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
        let key =
            RequestKeys::new(DeploymentId(7), [1, 2]).derive_uuid(origin.encode(1).as_bytes());
        assert_eq!(key, "c2f9880c-7f78-4d23-8ff0-4d5ade92d244");
    }
}
