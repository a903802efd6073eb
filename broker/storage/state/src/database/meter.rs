//! Charges each topic for its delayed records, and its aborted and discarded ranges, in the delivery budget.
//!
//! The views count them. A topic's account is updated when it asks for room, and with each pass of retention.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::{BudgetKind, TopicId};

use crate::Error;
use crate::budget::{Account, Budgets, Holder};
use crate::views::Views;

/// The memory of an aborted or discarded range, in bytes.
const RANGE_BYTES: u64 = 64;

/// Charges each topic for the memory of its delayed records, and of its aborted and discarded ranges.
pub struct DeliveryMeter {
    views: Arc<Views>,
    budgets: Budgets,
    /// The accounts of topics in the delivery budget.
    accounts: parking_lot::Mutex<BTreeMap<TopicId, Account>>,
}

impl DeliveryMeter {
    pub(super) fn new(views: Arc<Views>, budgets: Budgets) -> Self {
        Self { views, budgets, accounts: parking_lot::Mutex::default() }
    }

    /// Checks that a topic has room for more delayed records or ranges. One that has none always does,
    /// so that this is cheap for most topics.
    ///
    /// # Errors
    /// [`Error::DeliveryMemory`].
    pub fn check_room(&self, topic: TopicId) -> Result<(), Error> {
        let bytes = self.delivery_bytes(topic);
        let is_full = bytes > 0 && self.charge(topic, bytes) == Some(0);
        if is_full { Err(Error::DeliveryMemory) } else { Ok(()) }
    }

    /// Updates the accounts of all topics.
    pub fn update_accounts(&self) {
        let catalog = self.views.catalog();
        self.accounts.lock().retain(|topic, _| {
            catalog.topic_name(*topic).is_some() && self.delivery_bytes(*topic) > 0
        });
        let mut topics = Vec::from_iter(self.views.schedules().holders());
        topics.extend(self.views.transactions().index.aborted_topics());
        topics.extend(self.views.discards().topics());
        for topic in topics {
            self.charge(topic, self.delivery_bytes(topic));
        }
    }

    fn delivery_bytes(&self, topic: TopicId) -> u64 {
        let aborted = self.views.transactions().index.aborted_in(topic);
        let discarded = self.views.discards().ranges_in(topic);
        (aborted + discarded) as u64 * RANGE_BYTES + self.views.schedules().bytes(topic)
    }

    /// Returns the room that is left. `None` for a deleted topic.
    fn charge(&self, topic: TopicId, bytes: u64) -> Option<u64> {
        let catalog = self.views.catalog();
        let name = catalog.topic_name(topic)?;
        let mut accounts = self.accounts.lock();
        let account = accounts.entry(topic).or_insert_with(|| {
            self.budgets.account(BudgetKind::Delivery, Holder::Topic(name.clone()), &catalog)
        });
        account.set(bytes);
        Some(account.room())
    }
}
