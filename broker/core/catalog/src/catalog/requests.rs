//! Finds the topics whose records can lead to HTTP requests, and so need a
//! [lineage](logmill_model::Lineage).

use std::collections::BTreeSet;

use logmill_model::TopicName;

use super::Catalog;

impl Catalog {
    /// Returns whether a webhook, or a module that may make HTTP requests, reads `topic` or a topic
    /// that modules and bindings derive from it. A queue ends a lineage, since its workers decide.
    pub fn leads_to_requests(&self, topic: &TopicName) -> bool {
        let mut seen = BTreeSet::from([topic]);
        let mut unvisited = vec![topic];
        while let Some(topic) = unvisited.pop() {
            for (_, reader) in self.readers_of(topic).filter(|(_, reader)| reader.queue().is_none())
            {
                if reader.webhook().is_some() || !reader.http().hosts.is_empty() {
                    return true;
                }
                let written = reader.outputs().chain(reader.dlq());
                unvisited.extend(written.filter(|topic| seen.insert(*topic)));
            }
        }
        false
    }
}
