//! Creates topics and deployments with the command line, and waits for their records.

use std::path::Path;

use logmill_client::{Deployed, DeploymentDescription, DeploymentStatus, Error, ErrorCode, World};

use crate::{CommandResult, Connector, until};

impl Connector {
    /// Creates a topic.
    pub async fn create_topic(&self, topic: &str, partitions: u32) {
        let partitions = partitions.to_string();
        self.logmill(&["topic", "create", topic, "--partitions", &partitions]).await.ok();
    }

    /// Waits until the topic's first partition starts at this offset.
    pub async fn starts_at(&self, topic: &str, offset: u64) {
        let admin = self.admin().await;
        until("retention moves the start", async || {
            let topic = admin.topic(topic.parse().unwrap()).await.unwrap();
            (topic.partitions[0].start.0 == offset).then_some(())
        })
        .await;
    }

    /// Deploys a component with these flags. Selects the world in a project file, because a
    /// component may have several.
    pub async fn deploy(
        &self,
        name: &str,
        world: World,
        component: &Path,
        flags: &str,
    ) -> Deployed {
        self.try_deploy(name, world, component, flags).await.ok().json_line()
    }

    /// Like [`deploy`](Self::deploy), but may fail.
    pub async fn try_deploy(
        &self,
        name: &str,
        world: World,
        component: &Path,
        flags: &str,
    ) -> CommandResult {
        let project = tempfile::tempdir().unwrap();
        let text = format!("name = {name:?}\nworld = \"{world}\"\ncomponent = {component:?}\n");
        std::fs::write(project.path().join("logmill.toml"), text).unwrap();
        let dir = project.path().to_str().expect("paths here are text");
        let mut args = vec!["module", "deploy", name, dir, "-o", "json"];
        args.extend(flags.split_whitespace());
        self.logmill(&args).await
    }

    /// Describes a deployment.
    pub async fn describe(&self, name: &str) -> DeploymentDescription {
        self.admin().await.deployment(name.parse().unwrap()).await.unwrap()
    }

    /// Waits until a deployment is running.
    pub async fn running(&self, name: &str) -> DeploymentDescription {
        self.described(name, |deployment| deployment.state == DeploymentStatus::Running).await
    }

    /// Waits until every record of its sources has an outcome.
    pub async fn settled(&self, name: &str) -> DeploymentDescription {
        self.described(name, |deployment| {
            let lag: u64 = deployment.lanes.iter().map(|lane| lane.lag).sum();
            deployment.state == DeploymentStatus::Running
                && !deployment.lanes.is_empty()
                && lag == 0
        })
        .await
    }

    /// Waits until `holds` is true for a deployment.
    pub async fn described(
        &self,
        name: &str,
        holds: impl Fn(&DeploymentDescription) -> bool,
    ) -> DeploymentDescription {
        let admin = self.admin().await;
        let deployment = name.parse().unwrap();
        let what = format!("{name} reaches the expected state");
        until(&what, async || {
            let found = admin.deployment(Clone::clone(&deployment)).await.unwrap();
            holds(&found).then_some(found)
        })
        .await
    }

    /// Whether a topic exists.
    pub async fn has_topic(&self, topic: &str) -> bool {
        match self.admin().await.topic(topic.parse().unwrap()).await {
            Ok(_) => true,
            Err(Error::Rejected { code: ErrorCode::UnknownTopic, .. }) => false,
            Err(error) => panic!("{error}"),
        }
    }
}
