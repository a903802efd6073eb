//! The transactions of Kafka producers.
//!
//! A producer registers a *transactional ID*, which *fences* the ID's previous producer. The
//! *coordinator* of all transactions is the broker that owns shard 0.
//!
//! The `# Errors` sections name error codes in words: *other shard* redirects a request, and
//! *corrupt* reports damaged data.

use logmill_engine::{TransactionRecord, TransactionResult};
use logmill_model::{ProducerIdentity, Right, TopicName, TransactionalId};
use logmill_wire::TopicPartition;

use crate::Result;
use crate::caller::Caller;
use crate::context::Context;
use crate::permission::Permission;

/// A handle to one transactional ID, for the duration of one request. [`Transactions::open`] opens
/// it.
///
/// The methods that take a producer fail with *fenced* or *unknown producer* unless that producer
/// holds the ID, and with *overloaded* while the ID's previous transaction is being completed.
pub struct Transaction {
    cx: Context,
    pub(super) id: TransactionalId,
}

/// Opens and lists transactional IDs for one client.
#[derive(Clone, Copy)]
pub struct Transactions<'a> {
    caller: &'a Caller,
}

impl Caller {
    /// The transactional IDs, as this client may see them.
    pub fn transactions(&self) -> Transactions<'_> {
        Transactions { caller: self }
    }
}

impl Transactions<'_> {
    /// Opens a transactional ID. `operation` names the request in metrics and denials.
    ///
    /// # Errors
    /// Forbidden; other shard if this broker is not the coordinator.
    pub fn open(self, operation: &'static str, id: TransactionalId) -> Result<Transaction> {
        let permission = Permission::Transaction(&id);
        let cx = Context::in_coordinator(self.caller)?.open(operation, &permission)?;
        Ok(Transaction { cx, id })
    }

    /// Lists the transactional IDs that the caller may use. The list is empty unless this broker is
    /// the coordinator.
    ///
    /// `describe` gets each ID, its stored state, and the milliseconds since its last transaction
    /// began. It returns the ID's entry in the list, or `None` to omit it.
    ///
    /// # Errors
    /// Unauthenticated, corrupt.
    pub async fn list<T>(
        self,
        describe: impl Fn(&TransactionalId, &TransactionRecord, u64) -> Option<T>,
    ) -> Result<Vec<T>> {
        let cx = Context::in_any_shard(self.caller)
            .open("transaction.ls", &Permission::Authenticated)?;
        let transactions = cx.engine().transactions();
        let principal = cx.principal();
        // An ID without topics may belong to any tenant.
        let sees_unused =
            principal.is_administrator() || principal.allows_everywhere(Right::Produce);
        let now = transactions.now();

        let listed = transactions.ids().map(|ids| {
            let allowed = ids.iter().filter(|id| cx.allows(Permission::Transaction(id)));
            let described = allowed.filter_map(|id| {
                let record = transactions.get(id)?;
                let is_unused = record.required_rights().next().is_none();
                if is_unused && !sees_unused {
                    return None;
                }
                describe(id, &record, record.started_ts.ms_until(now))
            });
            described.collect::<Vec<T>>()
        });
        cx.confirmed(listed).await
    }
}

impl Transaction {
    /// The stored state of the transactional ID, or `None` if it is not registered.
    ///
    /// # Errors
    /// Shutting down, corrupt.
    pub async fn describe(&self) -> Result<Option<TransactionRecord>> {
        self.cx.confirmed(self.cx.engine().transactions().describe(&self.id)).await
    }

    /// Makes the caller the producer of the transactional ID, and fences the previous producer.
    /// `timeout_ms` limits how long each of its transactions may stay open. A producer that already
    /// holds the ID and needs a new epoch passes its `own` identity.
    ///
    /// # Errors
    /// Bad request for an invalid timeout; quota exceeded.
    pub async fn register(
        &self,
        timeout_ms: i32,
        own: Option<ProducerIdentity>,
    ) -> Result<ProducerIdentity> {
        let transactions = self.cx.engine().transactions();
        let registered =
            transactions.register(self.cx.principal(), &self.id, timeout_ms, own).await;
        self.cx.confirmed(registered).await
    }

    /// The partition count of a topic in any shard.
    ///
    /// # Errors
    /// Forbidden unless the caller may produce to it; unknown topic.
    pub fn partitions(&self, topic: &TopicName) -> Result<u32> {
        self.cx.caller.authorize("transaction.add", &Permission::Topic(Right::Produce, topic))?;
        Ok(self.cx.engine().groups().partitions_for_groups(topic)?)
    }

    /// Adds partitions to the producer's open transaction, or begins a transaction with them.
    ///
    /// # Errors
    /// As [`partitions`](Self::partitions); unavailable if the shard of a partition has not joined
    /// the transaction.
    pub async fn add(
        &self,
        producer: ProducerIdentity,
        partitions: &[TopicPartition],
    ) -> Result<()> {
        let topics = partitions.iter().map(|partition| &partition.topic);
        self.cx.principal().require(Right::Produce, topics)?;
        let transactions = self.cx.engine().transactions();
        let added = transactions.add_partitions(&self.id, producer, partitions).await;
        self.cx.confirmed(added).await
    }

    /// Commits or aborts the producer's open transaction. Repeating the same request succeeds.
    ///
    /// # Errors
    /// Transaction state, if no transaction is open.
    pub async fn end(&self, producer: ProducerIdentity, result: TransactionResult) -> Result<()> {
        let ended = self.cx.engine().transactions().end(&self.id, producer, result).await;
        self.cx.confirmed(ended).await
    }
}
