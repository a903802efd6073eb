//! Describes producers and transactions to administration tools (KIP-664).

use std::collections::BTreeSet;

use logmill_model::TransactionalId;
use logmill_service::TransactionResult::{Abort, Commit};
use logmill_service::TransactionState::{self, Complete, Empty, Ongoing, Prepare};
use logmill_service::{ActiveProducer, TransactionRecord};

use super::transactions::open;
use super::{NO_EPOCH, index, signed};
use crate::error::{self, INVALID_REQUEST, NONE};
use crate::messages::{
    DescribeProducersRequest, DescribeProducersResponse, DescribeTransactionsRequest,
    DescribeTransactionsResponse, DescribedTransaction, ListTransactionsRequest,
    ListTransactionsResponse, ListedTransaction, PartitionProducers, ProducerState,
    TopicPartitions, TopicProducers,
};
use crate::records::client_epoch;
use crate::session::Session;

/// The number of partitions in a DescribeProducers response after which the remaining partitions
/// are rejected.
const PARTITIONS_MAX: usize = 1000;
/// The number of producers in a DescribeProducers response after which the remaining partitions are
/// rejected.
const PRODUCERS_MAX: usize = 100_000;

/// The names of Kafka's transaction states. The last two never occur in Logmill.
const STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "PrepareEpochFence",
    "Dead",
];

fn state_name(state: TransactionState) -> &'static str {
    match state {
        Empty => "Empty",
        Ongoing => "Ongoing",
        Prepare(Commit) => "PrepareCommit",
        Prepare(Abort) => "PrepareAbort",
        Complete(Commit) => "CompleteCommit",
        Complete(Abort) => "CompleteAbort",
    }
}

pub(crate) async fn describe_producers(
    session: &mut Session,
    _: i16,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let mut topics = Vec::new();
    let mut partition_count = 0;
    let mut producer_count = 0;
    for TopicPartitions { name, partitions: requested } in request.topics {
        let reader = match name.parse() {
            Ok(topic) => session.caller().reader(&topic).map_err(error::read_code),
            Err(_) => Err(error::INVALID_TOPIC),
        };
        let mut partitions = Vec::new();
        for partition in requested {
            let mut result = PartitionProducers { partition, ..PartitionProducers::default() };
            match &reader {
                Err(error) => result.error = *error,
                Ok(_) if partition_count >= PARTITIONS_MAX || producer_count >= PRODUCERS_MAX => {
                    result.error = INVALID_REQUEST;
                    result.text = Some("the response is full; request fewer partitions".to_owned());
                }
                Ok(reader) => match reader.producers(index(partition)).await {
                    Ok(all) => {
                        result.producers = all.into_iter().filter_map(producer_state).collect()
                    }
                    Err(fault) => result.error = error::read_code(fault),
                },
            }
            partition_count += 1;
            producer_count += result.producers.len();
            partitions.push(result);
        }
        topics.push(TopicProducers { name, partitions });
    }
    DescribeProducersResponse { throttle_ms: 0, topics }
}

/// Describes a producer of a partition for DescribeProducers. Returns `None` for the internal
/// producer that forwards records from another shard, whose ID has the highest bit set.
fn producer_state(active: ActiveProducer) -> Option<ProducerState> {
    let ActiveProducer { producer, last, transaction_start } = active;
    // Kafka's sequences have 31 bits.
    let sequence = last.and_then(|(sequence, _)| i32::try_from(sequence % (1 << 31)).ok());
    Some(ProducerState {
        id: i64::try_from(producer.id).ok()?,
        epoch: client_epoch(producer.epoch).into(),
        last_sequence: sequence.unwrap_or(-1),
        last_time: last.map_or(-1, |(_, time)| signed(time.0)),
        coordinator_epoch: NO_EPOCH,
        transaction_start: transaction_start.map_or(-1, |offset| signed(offset.0)),
    })
}

pub(crate) async fn describe_transactions(
    session: &mut Session,
    _: i16,
    request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    let mut transactions = Vec::new();
    // Describe each ID only once, so that the response is no larger than the coordinator's state.
    for id in BTreeSet::from_iter(request.ids) {
        let found = match open(session, "transaction.describe", &id) {
            Ok(transaction) => transaction.describe().await.map_err(error::group_code),
            Err(error) => Err(error),
        };
        transactions.push(match found {
            Ok(Some(record)) => described(id, &record),
            Ok(None) => not_described(id, error::TRANSACTIONAL_ID_NOT_FOUND),
            Err(error) => not_described(id, error),
        });
    }
    DescribeTransactionsResponse { throttle_ms: 0, transactions }
}

fn not_described(id: String, error: i16) -> DescribedTransaction {
    DescribedTransaction { error, id, ..DescribedTransaction::default() }
}

fn described(id: String, record: &TransactionRecord) -> DescribedTransaction {
    let mut topics = Vec::new();
    if !record.is_idle() {
        topics.extend(record.partitions.iter().map(|(topic, partitions)| TopicPartitions {
            name: topic.to_string(),
            partitions: partitions.iter().copied().map(u32::cast_signed).collect(),
        }));
    }
    DescribedTransaction {
        error: NONE,
        id,
        state: state_name(record.state).to_owned(),
        timeout_ms: i32::try_from(record.timeout_ms).unwrap_or(i32::MAX),
        start_time: if record.state == Empty { -1 } else { signed(record.started_ts.0) },
        producer: signed(record.producer.id),
        epoch: client_epoch(record.producer.epoch),
        topics,
    }
}

pub(crate) async fn list_transactions(
    session: &mut Session,
    version: i16,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let states = BTreeSet::from_iter(request.states);
    let producers = BTreeSet::from_iter(request.producers);
    let older_than_ms = if version >= 1 { u64::try_from(request.older_than_ms).ok() } else { None };
    let select = |id: &TransactionalId, record: &TransactionRecord, age_ms: u64| {
        let state = state_name(record.state);
        let producer = signed(record.producer.id);
        let is_selected = (states.is_empty() || states.contains(state))
            && (producers.is_empty() || producers.contains(&producer))
            && older_than_ms.is_none_or(|ms| age_ms > ms);
        is_selected.then(|| ListedTransaction {
            id: id.to_string(),
            producer,
            state: state.to_owned(),
        })
    };

    let (error, transactions) = match session.caller().transactions().list(select).await {
        Ok(transactions) => (NONE, transactions),
        Err(fault) => (error::group_code(fault), Vec::new()),
    };
    let unknown_states =
        states.into_iter().filter(|state| !STATES.contains(&state.as_str())).collect();
    ListTransactionsResponse { throttle_ms: 0, error, unknown_states, transactions }
}
