//! Matches the outputs that a module originally wrote for a record with those that it writes in a
//! replay, so that they can be compared in pairs.

use super::ReplayOutput;

/// An output before and after a change, as indices into the old and the new outputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputPair {
    /// An old and a new output with the same destination and key.
    Both(usize, usize),
    /// An old output without a counterpart.
    Removed(usize),
    /// A new output without a counterpart.
    Added(usize),
}

impl OutputPair {
    /// Pairs outputs that have the same destination and key: first the equal ones, and then the others in order. So an
    /// added or removed output does not shift the pairs after it.
    ///
    /// Returns the old outputs in order, followed by the added ones.
    pub fn find_all(before: &[ReplayOutput], after: &[ReplayOutput]) -> Vec<Self> {
        let mut unpaired: Vec<usize> = (0..after.len()).collect();
        let mut take_first = |is_counterpart: &dyn Fn(usize) -> bool| {
            let position = unpaired.iter().position(|new| is_counterpart(*new))?;
            Some(unpaired.remove(position))
        };

        let mut equal = Vec::new();
        for output in before {
            equal.push(take_first(&|new| after[new] == *output));
        }

        let destinations: Vec<String> = after.iter().map(ReplayOutput::destination).collect();
        let mut pairs = Vec::new();
        for (old, output) in before.iter().enumerate() {
            let counterpart = equal[old].or_else(|| {
                let destination = output.destination();
                take_first(&|new| destinations[new] == destination && after[new].key == output.key)
            });
            pairs.push(match counterpart {
                Some(new) => Self::Both(old, new),
                None => Self::Removed(old),
            });
        }

        pairs.extend(unpaired.into_iter().map(Self::Added));
        pairs
    }
}
