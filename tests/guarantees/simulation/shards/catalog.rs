//! What the other shards do without the controller shard, and what it does without them.

pub(crate) mod cut_off;
pub(crate) mod deletion;
pub(crate) mod outage;
pub(crate) mod temporary;
