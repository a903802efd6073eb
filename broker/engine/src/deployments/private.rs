//! Deletes the private queues of a token.

use logmill_model::{DeploymentName, PrivateName, TokenName, TopicName, World};

use super::Deployments;
use crate::Error;

impl Deployments {
    /// Deletes the deployments and topics whose names are private to a token, and the bindings to these.
    /// It continues after a failure, and returns the first.
    pub(crate) async fn delete_private(&self, token: &TokenName) -> Result<(), Error> {
        let (deployments, topics) = self.private_to(token);
        let mut result = Ok(());
        for name in deployments {
            match Box::pin(self.delete(&name, None)).await {
                Ok(()) | Err(Error::UnknownDeployment(_)) => {}
                Err(error) => result = result.and(Err(error)),
            }
        }
        for topic in topics {
            match Box::pin(self.remove_topic(topic, false)).await {
                Ok(()) | Err(Error::UnknownTopic(_)) => {}
                Err(error) => result = result.and(Err(error)),
            }
        }
        result
    }

    /// The bindings come first, so that nothing more arrives even if a topic has to stay.
    fn private_to(&self, token: &TokenName) -> (Vec<DeploymentName>, Vec<TopicName>) {
        let is_own =
            |name: &str| PrivateName::parse(name).is_some_and(|name| name.belongs_to(token));
        let catalog = self.db.views.catalog();
        let mut bindings = Vec::new();
        let mut others = Vec::new();
        for (name, record) in catalog.deployments() {
            let leads_to_own = catalog.active_version(name).is_some_and(|version| {
                let mut outputs = version.settings.outputs().peekable();
                outputs.peek().is_some() && outputs.all(|output| is_own(output.as_str()))
            });
            if record.world == World::Binding && leads_to_own {
                bindings.push(name.clone());
            } else if is_own(name.as_str()) {
                others.push(name.clone());
            }
        }
        bindings.extend(others);
        let names = catalog.topics().map(|(name, _)| name);
        let topics: Vec<TopicName> = names.filter(|name| is_own(name.as_str())).cloned().collect();
        (bindings, topics)
    }
}
