//! Handles the requests for producer IDs and transactions, except TxnOffsetCommit, which is in
//! `offsets.rs`.

use logmill_model::limits::KAFKA_EPOCHS;
use logmill_model::{ProducerIdentity, TopicName};
use logmill_service::{ErrorCode, Transaction, TransactionResult, ops};
use logmill_wire::TopicPartition;

use super::groups::open_group;
use super::{index, signed};
use crate::error::{self, INVALID_REQUEST, NONE, OPERATION_NOT_ATTEMPTED, transaction_code};
use crate::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, EndTxnRequest,
    InitProducerIdRequest, InitProducerIdResponse, PartitionResult, TopicPartitions, TopicResult,
    TransactionResponse,
};
use crate::records::client_epoch;
use crate::session::Session;

/// The first version of AddPartitionsToTxn, AddOffsetsToTxn and EndTxn that knows the error code
/// `PRODUCER_FENCED`.
const FENCED_VERSION: i16 = 2;

/// Opens the transactional ID `id` for the client. `operation` names the request in the
/// authorization check.
pub(super) fn open(
    session: &Session,
    operation: &'static str,
    id: &str,
) -> Result<Transaction, i16> {
    let id = id.parse().map_err(|_| INVALID_REQUEST)?;
    session
        .caller()
        .transactions()
        .open(operation, id)
        .map_err(|fault| transaction_code(fault, false))
}

/// Converts a Kafka producer ID and epoch to Logmill's. Returns `None` if either is negative.
fn identity(id: i64, epoch: i16) -> Option<ProducerIdentity> {
    Some(ProducerIdentity {
        id: id.try_into().ok()?,
        epoch: u32::try_from(epoch).ok()? + KAFKA_EPOCHS,
    })
}

/// Opens a transactional ID like [`open`], and also converts the producer ID and epoch that the
/// request gives.
pub(super) fn open_as(
    session: &Session,
    operation: &'static str,
    id: &str,
    (producer, epoch): (i64, i16),
) -> Result<(Transaction, ProducerIdentity), i16> {
    let transaction = open(session, operation, id)?;
    Ok((transaction, identity(producer, epoch).ok_or(error::INVALID_PRODUCER_ID_MAPPING)?))
}

pub(crate) async fn init_producer_id(
    session: &mut Session,
    version: i16,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let (error, producer, epoch) = match register(session, version, request).await {
        Ok(producer) => (NONE, signed(producer.id), client_epoch(producer.epoch)),
        Err(error) => (error, -1, -1),
    };
    InitProducerIdResponse { throttle_ms: 0, error, producer, epoch }
}

/// Registers an idempotent producer, or a transactional one if the request has a transactional ID.
async fn register(
    session: &Session,
    version: i16,
    request: InitProducerIdRequest,
) -> Result<ProducerIdentity, i16> {
    let Some(id) = request.transaction else {
        let registered = session.caller().call(ops::ProducerRegister { name: None }).await;
        return registered.map_err(|fault| match fault.code {
            ErrorCode::Forbidden => error::CLUSTER_AUTHORIZATION_FAILED,
            _ => error::code(fault),
        });
    };

    let transaction = open(session, "transaction.register", &id)?;
    let own = match (request.producer, request.epoch) {
        _ if version < 3 => None,
        (-1, -1) => None,
        (producer, epoch) => Some(identity(producer, epoch).ok_or(INVALID_REQUEST)?),
    };
    transaction.register(request.timeout_ms, own).await.map_err(|fault| match fault.code {
        ErrorCode::BadRequest => error::INVALID_TRANSACTION_TIMEOUT,
        _ => transaction_code(fault, version >= 4),
    })
}

/// Handles AddPartitionsToTxn, which adds either all of its partitions to the transaction, or none.
pub(crate) async fn add_partitions_to_txn(
    session: &mut Session,
    version: i16,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let opened = open_as(
        session,
        "transaction.add",
        &request.transaction,
        (request.producer, request.epoch),
    );

    let mut valid = Vec::new();
    let mut topics = Vec::new();
    for TopicPartitions { name, partitions } in request.topics {
        let found = opened.as_ref().map_err(|error| *error).and_then(|(transaction, _)| {
            let topic: TopicName = name.parse().map_err(|_| error::UNKNOWN_TOPIC_OR_PARTITION)?;
            Ok((transaction.partitions(&topic).map_err(error::code)?, topic))
        });
        let check = |partition| {
            let error = match &found {
                Ok((count, topic)) if index(partition) < *count => {
                    valid
                        .push(TopicPartition { topic: topic.clone(), partition: index(partition) });
                    NONE
                }
                Ok(_) => error::UNKNOWN_TOPIC_OR_PARTITION,
                Err(error) => *error,
            };
            PartitionResult { partition, error }
        };
        topics.push(TopicResult { partitions: partitions.into_iter().map(check).collect(), name });
    }

    let is_valid =
        topics.iter().flat_map(|topic| &topic.partitions).all(|result| result.error == NONE);
    let added = match opened {
        Ok((transaction, producer)) if is_valid && !valid.is_empty() => {
            let added = transaction.add(producer, &valid).await;
            added.map_err(|fault| transaction_code(fault, version >= FENCED_VERSION))
        }
        _ => Err(OPERATION_NOT_ATTEMPTED),
    };
    super::complete(&mut topics, added);
    AddPartitionsToTxnResponse { throttle_ms: 0, topics }
}

pub(crate) async fn add_offsets_to_txn(
    session: &mut Session,
    version: i16,
    request: AddOffsetsToTxnRequest,
) -> TransactionResponse {
    let session = &*session;
    let added = async {
        let (transaction, producer) = open_as(
            session,
            "transaction.add",
            &request.transaction,
            (request.producer, request.epoch),
        )?;
        let added = open_group(session, "group.commit", &request.group)?
            .add_to(&transaction, producer)
            .await;
        added.map_err(|fault| transaction_code(fault, version >= FENCED_VERSION))
    };
    TransactionResponse { throttle_ms: 0, error: added.await.err().unwrap_or(NONE) }
}

pub(crate) async fn end_txn(
    session: &mut Session,
    version: i16,
    request: EndTxnRequest,
) -> TransactionResponse {
    let result = if request.commits { TransactionResult::Commit } else { TransactionResult::Abort };
    let opened = open_as(
        session,
        "transaction.end",
        &request.transaction,
        (request.producer, request.epoch),
    );
    let ended = async {
        let (transaction, producer) = opened?;
        transaction
            .end(producer, result)
            .await
            .map_err(|fault| transaction_code(fault, version >= FENCED_VERSION))
    };
    TransactionResponse { throttle_ms: 0, error: ended.await.err().unwrap_or(NONE) }
}
