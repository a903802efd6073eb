//! The memory budgets of a broker.

use crate::named_enum;

named_enum! {
    /// A budget for memory that grows with traffic. Its text form is the name of the broker setting
    /// that limits it.
    BudgetKind {
        /// The budget for idempotency keys: those in the dedupe windows of topics, and those that
        /// consumers have processed.
        Keys = "key_memory",
        /// The budget for tracking records that are leased, parked or delayed, or that belong to
        /// aborted transactions.
        Delivery = "delivery_memory",
        /// The budget for the members of consumer groups.
        Clients = "client_memory",
    }
}
