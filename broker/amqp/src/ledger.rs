//! The delivery tags of a channel, and its global prefetch. Pure.

use std::collections::BTreeMap;

use crate::error::{Code, Result};

/// The unacknowledged deliveries of a channel.
pub(crate) struct Ledger<T> {
    last_tag: u64,
    /// Each with whether it counts towards the prefetch.
    unacked: BTreeMap<u64, (T, bool)>,
    counted: usize,
    /// The limit for all consumers together; 0 for none.
    pub(crate) prefetch: u16,
}

impl<T> Ledger<T> {
    pub(crate) fn new() -> Self {
        Self { last_tag: 0, unacked: BTreeMap::new(), counted: 0, prefetch: 0 }
    }

    /// Whether a consumer that acknowledges may get another delivery.
    pub(crate) fn has_room(&self) -> bool {
        self.prefetch == 0 || self.counted < usize::from(self.prefetch)
    }

    /// Assigns a tag to a delivery that needs no acknowledgment.
    pub(crate) fn next_tag(&mut self) -> u64 {
        self.last_tag += 1;
        self.last_tag
    }

    /// Assigns a tag to a delivery, and keeps it until it is settled.
    pub(crate) fn add(&mut self, delivery: T, is_counted: bool) -> u64 {
        let tag = self.next_tag();
        self.counted += usize::from(is_counted);
        self.unacked.insert(tag, (delivery, is_counted));
        tag
    }

    /// Removes all deliveries, the oldest first.
    pub(crate) fn take_all(&mut self) -> Vec<T> {
        self.counted = 0;
        std::mem::take(&mut self.unacked).into_values().map(|(delivery, _)| delivery).collect()
    }

    /// Passes the delivery with this tag to `settle`, and with `multiple` all earlier ones before it. Tag 0
    /// with `multiple` means all.
    pub(crate) fn remove(
        &mut self,
        tag: u64,
        multiple: bool,
        mut settle: impl FnMut(T),
    ) -> Result<()> {
        let is_all = multiple && tag == 0;
        if !is_all && !self.unacked.contains_key(&tag) {
            return Err(Code::PreconditionFailed.error(format!("unknown delivery tag {tag}")));
        }
        let range = if is_all {
            0..=u64::MAX
        } else if multiple {
            0..=tag
        } else {
            tag..=tag
        };
        for (_, (delivery, is_counted)) in self.unacked.extract_if(range, |_, _| true) {
            self.counted -= usize::from(is_counted);
            settle(delivery);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remove(ledger: &mut Ledger<char>, tag: u64, multiple: bool) -> Option<String> {
        let mut removed = String::new();
        ledger.remove(tag, multiple, |name| removed.push(name)).ok()?;
        Some(removed)
    }

    #[test]
    fn a_tag_is_settled_once() {
        let mut ledger = Ledger::new();
        let tags: Vec<u64> = "abcde".chars().map(|name| ledger.add(name, true)).collect();
        assert_eq!(tags, [1, 2, 3, 4, 5]);
        assert_eq!(remove(&mut ledger, 2, false).as_deref(), Some("b"));
        for (tag, multiple) in [(2, false), (2, true), (0, false), (6, true)] {
            assert_eq!(remove(&mut ledger, tag, multiple), None);
        }
        assert_eq!(remove(&mut ledger, 3, true).as_deref(), Some("ac"));
        assert_eq!(remove(&mut ledger, 0, true).as_deref(), Some("de"));
        assert_eq!(remove(&mut ledger, 0, true).as_deref(), Some(""));
    }

    #[test]
    fn only_counted_deliveries_use_the_prefetch() {
        let mut ledger = Ledger::new();
        ledger.prefetch = 1;
        ledger.add('a', false);
        assert!(ledger.has_room());
        let tag = ledger.add('b', true);
        assert!(!ledger.has_room());
        remove(&mut ledger, tag, false).unwrap();
        assert!(ledger.has_room());
    }
}
