//! Authorizes the name of a new deployment.
//!
//! A token without grants on deployments may choose any name, since a name as such gives access to
//! nothing. But some names also occupy a topic, or a place in the namespace of another protocol.
//! Taking one of those could deprive another tenant of its name, or receive the requests of its
//! clients.
//!
//! A *reserved* name has a form that another protocol gives to its resources. A *reader* is a
//! deployment through which such a protocol's client reads a topic.

use logmill_model::{
    DeploymentName, DeploymentSpec, ForeignName, ReaderNaming, ResourceKind, Right, TopicName,
    World,
};

use crate::Error;
use crate::planner::Planner;

impl Planner<'_> {
    /// Checks that the principal has `deploy` on everything that the name of a new deployment
    /// occupies. The topics among its settings, such as the dead-letter topic, are authorized with
    /// each version instead.
    pub(super) fn authorize_name(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Result<(), Error> {
        let principal = self.principal;
        if settings.world() == World::Consumer {
            principal.require(Right::Deploy, [&name.request_corrections_topic()])?;
        }

        // The clients of SQS and AMQP reach a queue and the topic of its name as one.
        let namesake: TopicName = name.as_str().parse()?;
        if settings.world() == World::Queue && self.needs_namesake(name, &namesake) {
            principal.require(Right::Deploy, [&namesake])?;
        }

        if self.is_reserved(name) && !self.is_in_own_namespace(name, settings) {
            let beside = self.reader_naming(name).and_then(|naming| naming.topic_beside(name));
            principal.require(Right::Deploy, [&beside.unwrap_or(namesake)])?;
        }
        Ok(())
    }

    /// Returns the naming rule of the protocol that gives names of this form to the readers of
    /// topics, if there is one.
    fn reader_naming(&self, name: &DeploymentName) -> Option<&ReaderNaming> {
        self.environment.reader_namings.iter().find(|naming| naming.strip_kind(name).is_some())
    }

    /// Returns whether a name has a form that another protocol gives to its resources.
    pub(in crate::planner) fn is_reserved(&self, name: &DeploymentName) -> bool {
        ForeignName::is_reserved(name) || self.reader_naming(name).is_some()
    }

    /// Returns whether a protocol would give this name to a reader of `topic`.
    pub(in crate::planner) fn is_named_after(
        &self,
        name: &DeploymentName,
        topic: &TopicName,
    ) -> bool {
        self.reader_naming(name).is_some_and(|naming| naming.is_in_namespace_of(name, topic))
    }

    /// Returns whether creating the queue `name` needs `deploy` on `namesake`, the topic of the
    /// same name. It always does if that topic exists. Otherwise, it does not for a reserved name,
    /// or if a grant that covers the queue or its default dead-letter topic shows that the name is
    /// meant for this principal.
    fn needs_namesake(&self, name: &DeploymentName, namesake: &TopicName) -> bool {
        let is_meant = self.is_granted(name)
            || self.principal.allows(Right::Deploy, &name.dead_letter_topic());
        self.catalog.topic(namesake).is_some() || !(is_meant || self.is_reserved(name))
    }

    /// Returns whether a reserved name is the principal's to take: a grant covers the deployment,
    /// or it is named after one of its sources, on which the principal has `deploy`.
    fn is_in_own_namespace(&self, name: &DeploymentName, settings: &DeploymentSpec) -> bool {
        self.is_granted(name) || settings.on.iter().any(|source| self.is_named_after(name, source))
    }

    /// Returns whether the principal has an explicit grant to deploy under this name.
    fn is_granted(&self, name: &DeploymentName) -> bool {
        let kind = ResourceKind::Deployment;
        self.principal.restricts(kind)
            && self.principal.allows_name(Right::Deploy, kind, name.as_str())
    }
}
