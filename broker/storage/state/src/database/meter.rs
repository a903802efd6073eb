//! Charges each topic, in the memory budget for delivery, for what the views keep about it: its
//! delayed records, and its *ranges*, which are the offsets of aborted transactions and of
//! discarded records.
//!
//! A topic's account is updated whenever its room is checked, and with each pass of retention.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::{BudgetKind, TopicId};

use crate::Error;
use crate::budget::{Account, Budgets, Holder};
use crate::views::Views;

/// The memory that one aborted or discarded range of offsets is charged, in bytes.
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

    /// Checks that the budget allows a topic more delayed records or ranges. A topic that has none
    /// yet always passes, so that this is cheap for most topics.
    ///
    /// # Errors
    /// [`Error::DeliveryMemory`] if the topic has used up its share of the budget.
    pub fn check_room(&self, topic: TopicId) -> Result<(), Error> {
        let bytes = self.delivery_bytes(topic);
        let is_full = bytes > 0 && self.charge(topic, bytes) == Some(0);
        if is_full { Err(Error::DeliveryMemory) } else { Ok(()) }
    }

    /// Updates the accounts of all topics, and closes those of topics that are deleted or use no
    /// memory.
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

    /// Returns the memory of a topic's delayed records and ranges, in bytes.
    fn delivery_bytes(&self, topic: TopicId) -> u64 {
        let aborted = self.views.transactions().index.aborted_in(topic);
        let discarded = self.views.discards().ranges_in(topic);
        (aborted + discarded) as u64 * RANGE_BYTES + self.views.schedules().bytes(topic)
    }

    /// Sets a topic's account to `bytes`, and returns how many more bytes the budget allows it.
    /// Returns `None` if the topic was deleted.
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
