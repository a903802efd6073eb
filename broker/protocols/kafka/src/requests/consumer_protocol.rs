//! The consumer group protocol of KIP-848, answered as by a Kafka broker on which it is not enabled.
//! Consumers then fail, and admin clients fall back to DescribeGroups.

use super::NO_OPERATIONS;
use crate::error::UNSUPPORTED_VERSION;
use crate::messages::{
    ConsumerGroup, ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse,
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};
use crate::session::Session;

const NOT_ENABLED: &str = "the consumer group protocol is not enabled; set group.protocol=classic";
/// The encoding of an absent structure.
const NULL: i8 = -1;

pub(crate) async fn consumer_group_heartbeat(
    _: &mut Session,
    _: i16,
    _: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    ConsumerGroupHeartbeatResponse {
        error: UNSUPPORTED_VERSION,
        text: Some(NOT_ENABLED.to_owned()),
        assignment: NULL,
        ..ConsumerGroupHeartbeatResponse::default()
    }
}

pub(crate) async fn consumer_group_describe(
    _: &mut Session,
    _: i16,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let groups = request.groups.into_iter().map(|group| ConsumerGroup {
        error: UNSUPPORTED_VERSION,
        text: Some(NOT_ENABLED.to_owned()),
        group,
        operations: NO_OPERATIONS,
        ..ConsumerGroup::default()
    });
    ConsumerGroupDescribeResponse { throttle_ms: 0, groups: groups.collect() }
}
