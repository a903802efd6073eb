//! The choice of whether a topic's limits wait for the deployments that read it.
//!
//! No default is safe. Dropping loses the records of a deployment that falls behind. Waiting keeps
//! personal data beyond its limit, and rejects producers when the topic is full.

use logmill_model::internal::ResourceName;
use logmill_model::{DeploymentName, DeploymentSpec, TopicName};
use logmill_wire::Change;

use crate::planner::{Command, Planner};
use crate::{Catalog, Error, Role};

/// Iterates over the topics whose removed records a deployment would lose: its sources and tables,
/// if it has lanes. A temporary queue gives up its backlog anyway.
fn topics_at_risk(settings: &DeploymentSpec) -> impl Iterator<Item = &TopicName> {
    let can_lose = settings.world().has_lanes() && !settings.queue_lifetime().is_temporary();
    settings.on.iter().chain(settings.tables()).filter(move |_| can_lose)
}

fn lacks_choice(catalog: &Catalog, topic: &TopicName) -> bool {
    catalog.topic(topic).is_some_and(|topic| topic.policy.lacks_choice())
}

impl Planner<'_> {
    /// Checks that `command`, which has just changed the catalog `earlier`, has not given a topic
    /// both a limit and a deployment without that choice. A rejected command is tried again after
    /// the others, so another command of the request can make the choice.
    pub(in crate::planner) fn require_retention_choice(
        &self,
        command: &Command,
        earlier: &Catalog,
    ) -> Result<(), Error> {
        if self.is_from_other_system(command) {
            return Ok(());
        }
        self.step.changed.iter().try_for_each(|resource| match resource {
            ResourceName::Topic(topic) => self.check_added_limit(topic, earlier),
            ResourceName::Deployment(name) => self.check_added_reader(name, earlier),
        })
    }

    /// Returns whether a command stands for a request in another system's protocol, whose client
    /// cannot choose.
    fn is_from_other_system(&self, command: &Command) -> bool {
        match command {
            Command::Change(Change::ModuleDeploy(deploy)) => {
                deploy.0.queue_topic.is_some() || self.is_reserved(&deploy.0.name)
            }
            Command::Change(_) => false,
            _ => true,
        }
    }

    fn check_added_limit(&self, topic: &TopicName, earlier: &Catalog) -> Result<(), Error> {
        if !lacks_choice(&self.catalog, topic) || lacks_choice(earlier, topic) {
            return Ok(());
        }
        let mut readers = self.catalog.users_in(topic, &[Role::Reader, Role::Table]);
        if readers.any(|(_, settings)| topics_at_risk(settings).next().is_some()) {
            return Err(missing_choice(topic, "add "));
        }
        Ok(())
    }

    fn check_added_reader(&self, name: &DeploymentName, earlier: &Catalog) -> Result<(), Error> {
        let Some(settings) = self.catalog.settings(name) else { return Ok(()) };
        let is_added = |topic: &TopicName| {
            !earlier.settings(name).into_iter().flat_map(topics_at_risk).any(|read| read == topic)
        };
        match topics_at_risk(settings)
            .find(|topic| lacks_choice(&self.catalog, topic) && is_added(topic))
        {
            Some(topic) => {
                Err(missing_choice(topic, &format!("run `logmill topic alter {topic}` with ")))
            }
            None => Ok(()),
        }
    }
}

/// Returns the error that names the choices. `how` is the start of the instruction.
fn missing_choice(topic: &TopicName, how: &str) -> Error {
    Error::InvalidChange(format!(
        "the retention limit of topic {topic} could remove records before a deployment has processed them; {how}--on-unprocessed wait to keep those records, and to reject producers when the topic is full, or --on-unprocessed drop to lose them (`on_unprocessed` of the topic in logmill.toml)"
    ))
}
