//! The memory budgets of a broker.

use crate::named_enum;

named_enum! {
    /// Memory that grows with traffic, named after the setting that limits it.
    BudgetKind {
        /// The idempotency keys of dedupe windows, and the claims of consumers.
        Keys = "key_memory",
        /// Records that are leased, parked or delayed, and those of aborted transactions.
        Delivery = "delivery_memory",
        /// The members of consumer groups.
        Clients = "client_memory",
    }
}
