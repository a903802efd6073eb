//! The transactions of a Kafka producer.

use logmill_engine::{TransactionRecord, TransactionResult};
use logmill_model::{ProducerIdentity, Right, TopicName, TransactionalId};
use logmill_wire::TopicPartition;

use crate::Result;
use crate::caller::Caller;
use crate::context::Context;
use crate::permission::Permission;

/// A transactional ID, for one request.
///
/// Its methods fail with *fenced* or *unknown producer* unless the producer holds the ID, and with
/// *overloaded* while its previous transaction is being completed.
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
        Ok(Transaction {
            cx: Context::in_coordinator(self.caller)?
                .open(operation, &Permission::Transaction(&id))?,
            id,
        })
    }

    /// Calls `describe` with each transactional ID that the caller may use, its record, and the milliseconds
    /// since its last transaction began. There are none unless this broker is the coordinator.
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
                let record = transactions
                    .get(id)
                    .filter(|record| sees_unused || record.required_rights().next().is_some())?;
                describe(id, &record, record.started_ts.ms_until(now))
            });
            described.collect::<Vec<T>>()
        });
        cx.confirmed(listed).await
    }
}

impl Transaction {
    /// The state of the ID, if it is registered.
    ///
    /// # Errors
    /// Shutting down, corrupt.
    pub async fn describe(&self) -> Result<Option<TransactionRecord>> {
        self.cx.confirmed(self.cx.engine().transactions().describe(&self.id)).await
    }

    /// Makes the caller the producer of the ID, and fences the previous one. A producer that needs a new
    /// epoch passes its `own` identity.
    ///
    /// # Errors
    /// Bad request for the timeout; quota exceeded.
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

    /// Adds partitions to the transaction, which begins if none is open.
    ///
    /// # Errors
    /// As [`partitions`](Self::partitions); unavailable if the shard of a partition has not joined.
    pub async fn add(
        &self,
        producer: ProducerIdentity,
        partitions: &[TopicPartition],
    ) -> Result<()> {
        self.cx
            .principal()
            .require(Right::Produce, partitions.iter().map(|partition| &partition.topic))?;
        self.cx
            .confirmed(
                self.cx
                    .engine()
                    .transactions()
                    .add_partitions(&self.id, producer, partitions)
                    .await,
            )
            .await
    }

    /// Commits or aborts the transaction. Repeating that succeeds.
    ///
    /// # Errors
    /// Transaction state, if none is open.
    pub async fn end(&self, producer: ProducerIdentity, result: TransactionResult) -> Result<()> {
        self.cx
            .confirmed(self.cx.engine().transactions().end(&self.id, producer, result).await)
            .await
    }
}
