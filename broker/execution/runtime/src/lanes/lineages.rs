//! Decides where a module's lane writes [lineages](Lineage), and reads those of its records.
//!
//! A lineage takes 45 bytes and several hashes, so a lane that leads to no HTTP request has none.

use logmill_model::{Envelope, Lineage, Offset, RecordView as _};
use logmill_state::views::catalog::CatalogCopy;

use super::call::{Call, Consumer};
use super::stream::TIMERS;
use crate::requests::descent::of_record;

/// Which of the topics that a lane writes lead to HTTP requests.
#[derive(Debug, Default)]
pub(super) struct LineageNeeds {
    /// The end of the catalog for which this holds; `None` if it holds for none yet.
    revision: Option<Offset>,
    /// Whether any topic does, or the module makes requests itself.
    pub(super) has_any: bool,
    /// Whether each [granted topic](crate::modules::outputs::Grants::topics) does.
    pub(super) outputs: Vec<bool>,
    pub(super) dead_letters: bool,
}

impl LineageNeeds {
    /// Returns the needs under this catalog, or `None` if they are still these.
    pub(super) fn updated(&self, consumer: &Consumer, catalog: &CatalogCopy) -> Option<Self> {
        let revision = Some(catalog.end());
        (self.revision != revision).then(|| Self {
            revision,
            has_any: consumer.leads_to_requests(catalog),
            outputs: consumer
                .grants
                .topics()
                .map(|topic| catalog.leads_to_requests(topic))
                .collect(),
            dead_letters: catalog.leads_to_requests(&consumer.spec().dlq),
        })
    }

    /// Takes the lineage from the record of a new invocation, whose batch has this envelope, so that
    /// the module does not see its header.
    #[inline]
    pub(super) fn read(&self, consumer: &Consumer, call: &mut Call, envelope: &Envelope) {
        let stored = call.record.take_lineage();
        if !self.has_any {
            return;
        }
        let stored = stored.map(|stored| of_record(stored, &call.record));
        // A timer without a lineage keeps the keys of its first attempt.
        let is_timer = consumer.stream.is_some() && call.at.input == TIMERS;
        let source = consumer.inputs[call.at.input].source;
        let root = || Lineage::of_root(source, envelope, call.at.offset, call.record.create_ts());
        call.lineage = if is_timer { stored } else { stored.or_else(root) };
    }
}
