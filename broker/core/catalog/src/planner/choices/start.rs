//! The choice of where a module or webhook starts in a source that already has records.

use logmill_model::{DeploymentName, DeploymentSpec, StartPosition, World, counted};

use crate::planner::Planner;
use crate::settings::rejected;
use crate::{Error, TopicMeasure};

impl Planner<'_> {
    /// Returns the position at which a new version starts in the sources that it adds. `requested`
    /// is the position in the request.
    ///
    /// A module or webhook needs a position that somebody chose if such a source has records:
    /// skipping them loses them, and processing them may send a year of requests.
    pub(in crate::planner) fn choose_start(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
        requested: Option<StartPosition>,
    ) -> Result<StartPosition, Error> {
        let active = self.catalog.settings(name);
        let from = match settings.delivery().map(|delivery| delivery.from) {
            // An offset is a place in the sources of the first version only.
            Some(StartPosition::Offset(_)) if active.is_some() => StartPosition::Latest,
            from => from.unwrap_or(StartPosition::Latest),
        };
        let must_choose = match settings.world() {
            World::Consumer => true,
            World::Webhook => settings.webhook_subscriber().is_none(),
            World::Queue | World::Router | World::Filter | World::Binding => false,
        };
        if !must_choose || from != StartPosition::Latest || requested == Some(from) {
            return Ok(from);
        }

        for source in settings.added_sources(active) {
            let records = self.measure_topic(source, TopicMeasure::Records);
            if records > 0 && !self.catalog.is_route_only(source) {
                return Err(rejected(format!(
                    "topic {source} already has {}, so {name} requires --from (`from` in logmill.toml); choose earliest to process all records, latest to skip the existing ones, or a time such as -1h",
                    counted(records, "record")
                )));
            }
        }
        // The sources were empty. Starting at their end would skip what has arrived since.
        Ok(StartPosition::Earliest)
    }
}
