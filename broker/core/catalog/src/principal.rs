//! The *principal*, the identity that a request runs as, and the checks of its rights.
//!
//! A token has *grants*, each of which gives a right on the topics, deployments or groups that
//! match a pattern. The *operator* has all rights. An *administrator* is the operator, or an
//! unrestricted token with `admin` on all topics. A *private* queue has a generated name that is
//! tied to the token of its creator. An *exclusive* queue belongs to one connection.
//!
//! A *plain* binding neither sets headers nor parses values for a filter policy. A module's
//! *request corrections* are the records in which repairs report its missing or wrong HTTP
//! requests.
//!
//! Some requests have an effect that depends on stored state: a deploy inherits settings, a
//! rollback activates old ones, and a group has other members. The engine authorizes those after it
//! has resolved them. A denial does not name a resource that the principal may not see.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, LazyLock};

use itertools::Itertools as _;
use logmill_model::internal::TokenRecord;
use logmill_model::{
    DeploymentName, DeploymentSpec, ExchangeRef, ForeignName, Grant, PrivateName, ResourceKind,
    Right, Rights, Timestamp, TokenName, TopicName, TopicPattern,
};
use logmill_wire::CronEntry;

use crate::cascade::owns;
use crate::egress::access::HttpAccess;
use crate::limits::TOKEN_DEPLOYMENTS_DEFAULT;
use crate::{Catalog, Error, Role};

/// An authenticated client.
#[derive(Debug, Clone)]
pub enum Principal {
    /// The operator, who has all rights.
    Operator,
    /// A client that has the rights of a token.
    Token(Token),
}

impl Deref for Principal {
    type Target = Rights;

    fn deref(&self) -> &Rights {
        static ALL: LazyLock<Rights> = LazyLock::new(Rights::all);
        match self {
            Self::Operator => &ALL,
            Self::Token(token) => token.rights(),
        }
    }
}

impl Principal {
    /// Returns the name of the principal's token, or `operator`.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Operator => "operator",
            Self::Token(token) => token.name().as_str(),
        }
    }

    /// Returns the name of the principal's token, or `None` for the operator.
    #[must_use]
    pub fn token_name(&self) -> Option<&TokenName> {
        match self {
            Self::Operator => None,
            Self::Token(token) => Some(token.name()),
        }
    }

    /// Returns whether the principal has a right on a topic.
    #[must_use]
    pub fn allows(&self, right: Right, topic: &TopicName) -> bool {
        self.allows_name(right, ResourceKind::Topic, topic.as_str())
    }

    /// Returns whether the principal has a right on the resource of this kind and name. This is
    /// [`Rights::allows_name`] with three more rules:
    ///
    /// - No pattern covers the topic or deployment of a private queue. Without `admin` on all
    ///   topics, only its owner has rights on it: `consume` and `deploy`.
    /// - Producing to the topic of an SNS subscriber also needs `deploy` on it. The pattern of a
    ///   publisher may cover that topic, whose name is a secret and whose records the broker signs.
    /// - The rights on `TOPIC.corrections` are those on `TOPIC`. A pattern that matches only the
    ///   longer name grants nothing.
    #[must_use]
    pub fn allows_name(&self, right: Right, kind: ResourceKind, name: &str) -> bool {
        if kind == ResourceKind::Topic
            && let Some(corrected) = name.strip_suffix(TopicName::CORRECTIONS_SUFFIX)
        {
            // The corrections of a module's requests belong to no topic. `authorize_state_topics` tells the two kinds apart.
            let may_be_of_requests = corrected.ends_with(".requests");
            return self.allows_name(right, kind, corrected)
                || (may_be_of_requests && Rights::allows_name(self, right, kind, name));
        }

        let is_granted = Rights::allows_name(self, right, kind, name);
        if matches!(kind, ResourceKind::Topic | ResourceKind::Deployment)
            && PrivateName::parse(name).is_some()
        {
            return (is_granted && self.allows_everywhere(Right::Admin))
                || (matches!(right, Right::Consume | Right::Deploy) && self.owns(name));
        }
        if right == Right::Produce
            && kind == ResourceKind::Topic
            && ForeignName::is_subscriber(name)
        {
            return is_granted && Rights::allows_name(self, Right::Deploy, kind, name);
        }
        is_granted
    }

    /// Returns whether `name` belongs to a private queue that was created for the principal's
    /// token.
    #[must_use]
    pub fn is_creator(&self, name: &str) -> bool {
        let private = PrivateName::parse(name).zip(self.token_name());
        private.is_some_and(|(private, token)| private.belongs_to(token))
    }

    /// Returns whether the principal owns the private queue `name`: it is the creator, and can
    /// still produce or consume something.
    #[must_use]
    pub fn owns(&self, name: &str) -> bool {
        self.is_creator(name) && (self.has(Right::Produce) || self.has(Right::Consume))
    }

    /// Returns the least right on `source` with which a plain binding from it can be created or
    /// deleted. A binding can delay or reject the writes to its source, so `consume` is enough only
    /// for AMQP exchanges and SNS topics, where subscribers are expected.
    #[must_use]
    pub fn right_to_bind(source: &TopicName) -> Right {
        if ForeignName::is_fan_out(source) { Right::Consume } else { Right::Deploy }
    }

    /// Returns whether the principal may create or delete a plain binding from `source`: it has the
    /// [required right](Self::right_to_bind) or `deploy` on that topic.
    #[must_use]
    pub fn may_bind_from(&self, source: &TopicName) -> bool {
        self.allows(Right::Deploy, source) || self.allows(Self::right_to_bind(source), source)
    }

    /// Returns a copy of the principal that also has `deploy` on `topic`, for use in a single
    /// change.
    pub(crate) fn deploying_on(&self, topic: &TopicName) -> Result<Self, Error> {
        let Self::Token(token) = self else { return Ok(Self::Operator) };
        let mut rights = token.rights().clone();
        rights.grants.push(Grant::on_topics(Right::Deploy, topic.as_str().parse()?));
        Ok(Self::Token(Token::transient(token.name.clone(), rights)))
    }

    /// Returns the name of the principal's token, or `None` if the principal has `right` on all
    /// topics. A token that lacks it may use only a limited part of the memory that all clients
    /// share, such as that for transactional IDs.
    pub fn restricted_token(&self, right: Right) -> Option<&TokenName> {
        if self.allows_everywhere(right) { None } else { self.token_name() }
    }

    /// Returns whether the principal may see and describe a topic, which takes `produce`,
    /// `consume`, `deploy` or `admin` on it.
    #[must_use]
    pub fn sees(&self, topic: &TopicName) -> bool {
        Right::DESCRIBING.into_iter().any(|right| self.allows(right, topic))
    }

    /// Returns whether the principal may see that a record came from `topic`. `None` stands for a
    /// deleted topic, which only an administrator may see, since no grant names it.
    #[must_use]
    pub fn sees_source(&self, topic: Option<&TopicName>) -> bool {
        topic.map_or_else(|| self.is_administrator(), |topic| self.sees(topic))
    }

    /// Returns whether the principal has `consume`, `deploy` or `admin` on a deployment's name,
    /// regardless of the deployment's topics. A token without any grant on deployments passes for
    /// every name that is not a private queue's.
    #[must_use]
    pub fn is_granted(&self, name: &DeploymentName) -> bool {
        let allows = |right| self.allows_name(right, ResourceKind::Deployment, name.as_str());
        Right::DESCRIBING.into_iter().any(allows)
    }

    /// Returns whether a message for the principal may name a deployment, which takes rights on its
    /// name, sources and outputs. Only an administrator sees a deleted deployment, since its topics
    /// are unknown.
    #[must_use]
    pub fn sees_deployment(&self, catalog: &Catalog, name: &DeploymentName) -> bool {
        let sees_topics = |settings: &DeploymentSpec| {
            settings.sources_and_outputs().all(|topic| self.sees(topic))
        };
        self.is_administrator()
            || (self.is_granted(name) && catalog.settings(name).is_some_and(sees_topics))
    }

    /// Returns whether the principal has `read-state` on a deployment's name. A name can pass to
    /// another tenant, so a read also needs rights on the topics that the deployment uses.
    #[must_use]
    pub fn may_read_state(&self, name: &DeploymentName) -> bool {
        self.has(Right::ReadState)
            && self.allows_name(Right::ReadState, ResourceKind::Deployment, name.as_str())
    }

    /// Authorizes selecting records with the filter `name`. Call this before looking the name up,
    /// since the errors of the lookup reveal what has that name.
    ///
    /// # Errors
    /// [`Error::Forbidden`], which names the filter.
    pub fn authorize_filter(&self, name: &DeploymentName) -> Result<(), Error> {
        if self.is_granted(name) {
            return Ok(());
        }
        Err(self.denial(Right::Consume, &format!("deployment {name}")))
    }

    /// Returns whether the principal may consume every topic that `other` may consume.
    pub fn covers(&self, other: &Self) -> bool {
        let patterns = |rights| Rights::patterns(rights, Right::Consume, ResourceKind::Topic);
        // A `*` in the other pattern is only matched by a `*`.
        patterns(other).all(|theirs| patterns(self).any(|own| own.matches(theirs.as_str())))
    }

    /// Returns the error for a missing right on `resource`, which is a phrase such as
    /// `topic orders`.
    #[must_use]
    pub fn denial(&self, right: Right, resource: &str) -> Error {
        let is_foreign = |word: &str| PrivateName::parse(word).is_some() && !self.is_creator(word);
        let resource = if resource.split(' ').any(is_foreign) {
            format!("{resource}, which is private and needs admin on all topics")
        } else {
            resource.to_owned()
        };
        Error::Forbidden { token: self.name().to_owned(), right, resource }
    }

    /// Returns the error for a principal that may not read a deployment's state. The error lists
    /// the missing grants, unless that would reveal a topic or deployment.
    #[must_use]
    pub fn state_denial(&self, name: &DeploymentName, missing: &MissingGrants) -> Error {
        let resource = if missing.is_hidden || missing.is_empty() {
            format!(
                "deployment {name}, or on one of its source and output topics, former sources or tables (after a denied state read, `logmill audit` lists the missing grants)"
            )
        } else {
            format!("deployment {name} or its topics ({missing})")
        };
        self.denial(Right::ReadState, &resource)
    }

    /// Checks that the principal has a right on each of the topics.
    ///
    /// # Errors
    /// [`Error::Forbidden`], which names the first topic on which it lacks the right.
    pub fn require<'a>(
        &self,
        right: Right,
        topics: impl IntoIterator<Item = &'a TopicName>,
    ) -> Result<(), Error> {
        match topics.into_iter().find(|topic| !self.allows(right, topic)) {
            Some(topic) => Err(self.denial(right, &format!("topic {topic}"))),
            None => Ok(()),
        }
    }

    /// Returns the number of deployments that the principal may manage, other than `except`, and
    /// the sum of their memory limits in bytes. Both count against its quotas.
    pub(crate) fn deployment_usage(
        &self,
        catalog: &Catalog,
        except: Option<&DeploymentName>,
    ) -> (u64, u64) {
        let manages = |name: &DeploymentName| {
            let Some(version) = catalog.active_version(name) else { return false };
            let settings = &version.settings;
            let may_deploy = |topic: &TopicName| self.allows(Right::Deploy, topic);
            if ForeignName::is_generated(name) {
                return settings.on.iter().all(|source| self.may_bind_from(source))
                    && settings.outputs().all(may_deploy)
                    && (!settings.out.is_empty() || settings.on.iter().all(may_deploy));
            }
            self.allows_name(Right::Deploy, ResourceKind::Deployment, name.as_str())
                && settings.sources_and_outputs().all(may_deploy)
        };

        let managed =
            catalog.deployments().filter(|(name, _)| Some(*name) != except && manages(name));
        managed.fold((0, 0), |(count, bytes), (_, record)| {
            (count + 1, bytes + record.limits.memory_bytes)
        })
    }

    /// Returns the combined peak rate of those `entries` that the principal may manage, in bytes
    /// per minute.
    pub fn cron_usage<'a>(&self, entries: impl Iterator<Item = &'a CronEntry>) -> u64 {
        let managed = entries.filter(|entry| self.allows(Right::Deploy, &entry.topic));
        managed.map(CronEntry::bytes_per_minute).sum()
    }

    /// Returns the maximum number of deployments that the principal may manage, or `None` for an
    /// administrator, who has no limit.
    fn deployment_quota(&self) -> Option<u64> {
        let default = (!self.is_administrator()).then_some(TOKEN_DEPLOYMENTS_DEFAULT);
        self.quotas.deployments.or(default)
    }

    /// Checks the principal's quotas for creating the deployment `name`, or for setting its memory
    /// limit to `memory_bytes`.
    pub(crate) fn check_quotas(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        memory_bytes: u64,
    ) -> Result<(), Error> {
        // Counting matches each deployment against the grants, so skip it unless a quota is within reach.
        let count = catalog.deployment_count() as u64;
        let may_exceed = self.deployment_quota().is_some_and(|max| count >= max)
            || (memory_bytes > 0 && self.quotas.module_memory_bytes.is_some());
        if self.is_administrator() || !may_exceed {
            return Ok(());
        }

        let (others, used) = self.deployment_usage(catalog, Some(name));
        let check = |quota, max: Option<u64>, needed| match max {
            Some(max) if needed > max => {
                Err(Error::QuotaExceeded { token: self.name().to_owned(), quota, max, needed })
            }
            _ => Ok(()),
        };

        // A token above its quota can still make changes that need no more.
        let before = catalog.deployment(name).map(|record| record.limits.memory_bytes);
        if before.is_none() {
            check("deployments", self.deployment_quota(), others + 1)?;
        }
        if memory_bytes > before.unwrap_or(0) {
            check("bytes of module memory", self.quotas.module_memory_bytes, used + memory_bytes)?;
        }
        Ok(())
    }

    /// Returns the grants that the principal lacks to read the state and timers of an existing
    /// deployment.
    pub fn missing_state_grants(&self, catalog: &Catalog, name: &DeploymentName) -> MissingGrants {
        let mut missing = MissingGrants::default();
        self.check_active_version(catalog, name, &mut missing);
        self.check_inputs(catalog, name, Right::ReadState, &mut missing);
        missing
    }

    /// Checks for `read-state` on a deployment's name, sources and outputs, and adds the grants
    /// that the principal lacks to `missing`.
    fn check_active_version(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        missing: &mut MissingGrants,
    ) {
        let right = Right::ReadState;
        if !self.allows_name(right, ResourceKind::Deployment, name.as_str()) {
            missing.add(right, ResourceKind::Deployment, name.as_str(), self.is_granted(name));
        }
        let Some(version) = catalog.active_version(name) else {
            // A denial must be the same as for another tenant's deployment.
            missing.is_hidden = true;
            return;
        };
        for topic in version.settings.sources_and_outputs() {
            if !self.allows(right, topic) {
                missing.add(right, ResourceKind::Topic, topic.as_str(), self.sees(topic));
            }
        }
    }

    /// Checks for `consume` or `right` on every topic that was ever a source or table of a stream
    /// module, since its state may hold data of each. Adds the grants that the principal lacks to
    /// `missing`.
    ///
    /// If such a topic holds the timers or request corrections of a module, the principal must also
    /// be allowed to read the state of that module. Modules may read each other's timers, so the
    /// check follows these links and visits each module once.
    fn check_inputs(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        right: Right,
        missing: &mut MissingGrants,
    ) {
        let mut seen = BTreeSet::new();
        let mut pending = vec![(name.clone(), right)];
        while let Some((name, right)) = pending.pop() {
            let inputs = catalog.inputs_of_all_versions(&name);
            let rights = [Right::Consume, right];
            if inputs.is_truncated && !rights.iter().any(|right| self.allows_everywhere(*right)) {
                missing.add(right, ResourceKind::Topic, "*", true);
            }
            for topic in &inputs.topics {
                if !rights.iter().any(|right| self.allows(*right, topic)) {
                    missing.add(right, ResourceKind::Topic, topic.as_str(), self.sees(topic));
                }
                if let Some(owner) = self.check_state_topic(catalog, topic, missing)
                    && seen.insert(owner.clone())
                {
                    self.check_active_version(catalog, &owner, missing);
                    pending.push((owner, Right::ReadState));
                }
            }
        }
    }

    /// Returns the module whose timers or request corrections `topic` holds, or `None` for any
    /// other topic. For request corrections, also checks for `consume` on every topic whose data
    /// they reveal, and adds the grants that the principal lacks to `missing`.
    fn check_state_topic(
        &self,
        catalog: &Catalog,
        topic: &TopicName,
        missing: &mut MissingGrants,
    ) -> Option<DeploymentName> {
        let Some((owner, active)) = catalog.users(topic, Role::RequestCorrections).next() else {
            return catalog.timers_owner(topic);
        };

        let mut revealed = catalog.deployment(owner)?.revealed.clone();
        for (_, version) in catalog.stored_versions(owner) {
            revealed.add_revealed(&version.settings, active);
        }

        if revealed.is_truncated && !self.allows_everywhere(Right::Consume) {
            missing.add(Right::Consume, ResourceKind::Topic, "*", true);
        }
        for topic in revealed.topics.iter().filter(|topic| !self.allows(Right::Consume, topic)) {
            missing.add(Right::Consume, ResourceKind::Topic, topic.as_str(), self.sees(topic));
        }
        Some(owner.clone())
    }

    /// Authorizes reading those `topics` that hold timers or corrections, since they reveal the
    /// state of a module or the records of another topic. Other topics are ignored.
    ///
    /// # Errors
    /// [`Error::Forbidden`] if the principal may not read what one of them reveals.
    pub fn authorize_state_topics<'a>(
        &self,
        catalog: &Catalog,
        topics: impl IntoIterator<Item = &'a TopicName>,
    ) -> Result<(), Error> {
        for topic in topics {
            if let Some(corrected) = catalog.topic_corrected_in(topic) {
                if !self.allows(Right::Deploy, &corrected) {
                    self.require(Right::Consume, [&corrected])?;
                }
                self.authorize_exclusive(catalog, [&corrected])?;
            }

            let mut missing = MissingGrants::default();
            let Some(owner) = self.check_state_topic(catalog, topic, &mut missing) else {
                continue;
            };
            self.check_active_version(catalog, &owner, &mut missing);
            self.check_inputs(catalog, &owner, Right::ReadState, &mut missing);
            if !missing.is_empty() {
                return Err(self.state_denial(&owner, &missing));
            }
        }
        Ok(())
    }

    /// Authorizes using `topics` directly, if one of them belongs to an exclusive queue. That takes
    /// `admin` on all topics.
    ///
    /// # Errors
    /// [`Error::Forbidden`], which names the queue.
    pub fn authorize_exclusive<'a>(
        &self,
        catalog: &Catalog,
        topics: impl IntoIterator<Item = &'a TopicName>,
    ) -> Result<(), Error> {
        if self.allows_everywhere(Right::Admin) {
            return Ok(());
        }
        match topics.into_iter().find(|topic| is_exclusive(catalog, topic)) {
            Some(topic) => Err(self.exclusive_denial(topic.as_str())),
            None => Ok(()),
        }
    }

    /// Returns the error for using an exclusive queue other than through its connection.
    #[must_use]
    pub fn exclusive_denial(&self, queue: &str) -> Error {
        let resource = format!(
            "all topics, which is required because queue {queue} is exclusive to a connection"
        );
        self.denial(Right::Admin, &resource)
    }

    /// Authorizes the reads of a deployment with these settings that `deploy` on its sources does
    /// not cover: of its tables, and of the timers, corrections and exclusive topics of other
    /// deployments.
    ///
    /// # Errors
    /// [`Error::Forbidden`] if a right is missing.
    pub fn authorize_reads(
        &self,
        catalog: &Catalog,
        settings: &DeploymentSpec,
    ) -> Result<(), Error> {
        let tables = settings.tables();
        self.require(Right::Consume, tables)?;
        // The deploy creates those that are missing.
        self.require(Right::Deploy, tables.iter().filter(|table| catalog.topic(table).is_none()))?;
        self.authorize_exclusive(catalog, settings.on.iter().chain(tables))?;
        self.authorize_state_topics(catalog, settings.on.iter().chain(tables))
    }

    /// Authorizes using the history of a stream module's state. Other deployments need no further right.
    ///
    /// # Errors
    /// [`Error::Forbidden`], which names no topic.
    pub fn authorize_state_history(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
    ) -> Result<(), Error> {
        let mut missing = MissingGrants::default();
        // A principal that may deploy on a topic can read it through a module.
        self.check_inputs(catalog, name, Right::Deploy, &mut missing);
        if missing.is_empty() {
            return Ok(());
        }
        Err(self.denial(Right::Consume, &format!("a current or former source or table of {name}")))
    }

    /// Authorizes choosing the settings of a deployment directly. For the binding of an SNS
    /// subscription, only an administrator may: its settings were authorized when it was declared,
    /// and later requests apply them with their own rights.
    pub(crate) fn authorize_definition(&self, name: &DeploymentName) -> Result<(), Error> {
        if ForeignName::is_subscription(name) && !self.is_administrator() {
            let resource = "all topics, which is required to define a subscription other than through the SNS API";
            return Err(self.denial(Right::Admin, resource));
        }
        Ok(())
    }

    /// Authorizes making these topics reachable as an alternate exchange, which takes `produce` and
    /// `deploy` on each.
    pub(crate) fn authorize_alternate(
        &self,
        mut topics: impl Iterator<Item = TopicName>,
    ) -> Result<(), Error> {
        topics.try_for_each(|topic| {
            self.require(Right::Produce, [&topic])?;
            self.require(Right::Deploy, [&topic])
        })
    }

    /// Authorizes letting an alternate exchange resolve to either of the topics that can be that
    /// exchange, instead of [only one](ExchangeRef::only).
    ///
    /// # Errors
    /// [`Error::Forbidden`] if the principal lacks `produce` or `deploy` on a topic that can be the
    /// exchange.
    pub fn authorize_widening(&self, alternate: &ExchangeRef) -> Result<(), Error> {
        self.authorize_alternate(alternate.candidates())
    }

    /// Authorizes activating a version with these `settings`. `active` is the version that it
    /// replaces, or `None` for a new deployment.
    ///
    /// # Errors
    /// [`Error::Forbidden`] if the principal lacks a right on a topic or filter of the deployment,
    /// or if the version needs an administrator.
    pub fn authorize_version(
        &self,
        settings: &DeploymentSpec,
        active: Option<&DeploymentSpec>,
    ) -> Result<(), Error> {
        for version in active.into_iter().chain([settings]) {
            self.require(Right::Deploy, version.sources_and_outputs())?;
        }
        self.authorize_failure_topics(settings, active)?;
        if let Some(timers) = settings.timers()
            && !self.allows(Right::Deploy, timers)
        {
            return Err(self.denial(Right::Deploy, &format!("topic {timers}, the timers topic")));
        }

        if let Some(filter) = settings.selection().filter {
            // An administrator may have chosen the filter for these sources.
            let is_kept = active.is_some_and(|active| {
                active.on == settings.on && active.selection().filter.as_ref() == Some(&filter)
            });
            if !is_kept {
                self.authorize_filter(&filter)?;
            }
        }

        if widens_privileges(settings, active) && !self.is_administrator() {
            let resource =
                "all topics, which is required to grant a host secrets or private-network access";
            return Err(self.denial(Right::Admin, resource));
        }
        Ok(())
    }

    /// Authorizes the topics to which a version with these `settings` sends its failed records. A
    /// denial does not name a topic that the `active` version already has, since an administrator
    /// may have chosen another tenant's topic.
    fn authorize_failure_topics(
        &self,
        settings: &DeploymentSpec,
        active: Option<&DeploymentSpec>,
    ) -> Result<(), Error> {
        // The broker may have given a binding its dead-letter topic, which must not lock its owner out.
        let keeps_binding_dlq = settings.world() == logmill_model::World::Binding
            && active
                .is_some_and(|active| (active.dlq(), &active.on) == (settings.dlq(), &settings.on));
        if let Some(dlq) = settings.dlq()
            && !keeps_binding_dlq
            && !self.allows(Right::Deploy, dlq)
        {
            let resource = if active.and_then(DeploymentSpec::dlq) == Some(dlq) {
                "the current dead-letter topic".to_owned()
            } else {
                format!("topic {dlq}, the dead-letter topic")
            };
            return Err(self.denial(Right::Deploy, &resource));
        }

        let Some(route) = settings.dead_letter_route() else { return Ok(()) };
        let topics = route.topics();
        if topics.is_empty() && !self.is_administrator() {
            let resource = "all topics, which is required to route failed records to any queue that their keys name";
            return Err(self.denial(Right::Admin, resource));
        }
        if let Some(topic) = topics.iter().find(|topic| !self.allows(Right::Deploy, topic)) {
            let current = active.and_then(DeploymentSpec::dead_letter_route);
            let resource = if current.is_some_and(|current| current.topics().contains(topic)) {
                "the current topic for failed records".to_owned()
            } else {
                format!("topic {topic}, the topic for failed records")
            };
            return Err(self.denial(Right::Deploy, &resource));
        }
        Ok(())
    }
}

/// Returns whether a topic is owned by the exclusive queue of the same name. A topic that existed
/// before the queue is not, so declaring such a queue does not lock that topic's readers out.
pub fn is_exclusive(catalog: &Catalog, topic: &TopicName) -> bool {
    let Ok(name) = topic.as_str().parse::<DeploymentName>() else { return false };
    owns(catalog, &name, topic)
        && catalog
            .active_version(&name)
            .is_some_and(|version| version.settings.queue_lifetime().owner_connection.is_some())
}

/// Returns whether `settings` give a host a secret or private-network access that the `active`
/// version does not give it. Both reach beyond topics: a secret can be any file that the broker can
/// read, and private services trust the broker's machine.
fn widens_privileges(settings: &DeploymentSpec, active: Option<&DeploymentSpec>) -> bool {
    let url = private_webhook_url(settings);
    if url.is_some() && url != active.and_then(private_webhook_url) {
        return true;
    }

    if let Some(webhook) = settings.webhook() {
        let current = active.and_then(DeploymentSpec::webhook);
        return webhook.secret_headers.iter().any(|header| {
            match current.filter(|current| current.secret_headers.contains(header)) {
                Some(current) => current.url != webhook.url,
                // An SNS subscriber provides its own credentials, which are encrypted for only its webhook.
                None => header.name != "authorization" || settings.webhook_subscriber().is_none(),
            }
        });
    }

    let grants = settings.http();
    grants.is_privileged()
        && active.map(DeploymentSpec::http).is_none_or(|active| {
            (grants.allow_private && !active.allow_private)
                || grants.secrets.iter().any(|secret| !active.secrets.contains(secret))
                || HttpAccess::adds_hosts(grants, active)
        })
}

/// Returns the URL of a webhook that may reach private networks, or `None` for any other
/// deployment.
fn private_webhook_url(settings: &DeploymentSpec) -> Option<&str> {
    settings.webhook().filter(|webhook| webhook.allow_private).map(|webhook| webhook.url.as_str())
}

/// The grants that a principal lacks. The list may name other tenants' topics, so show it to that
/// principal only through [`Principal::state_denial`].
#[derive(Debug, Default)]
pub struct MissingGrants {
    /// The missing grants, each as `RIGHT:KIND:NAME`.
    grants: BTreeSet<String>,
    /// Whether the list would reveal a topic or deployment that the principal may not see.
    is_hidden: bool,
}

impl MissingGrants {
    /// Returns whether no grant is missing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.grants.is_empty()
    }

    /// Adds a missing grant. `is_visible` tells whether the principal may see the resource `name`.
    fn add(&mut self, right: Right, kind: ResourceKind, name: &str, is_visible: bool) {
        self.grants.insert(format!("{right}:{kind}:{name}"));
        self.is_hidden |= !is_visible;
    }
}

impl fmt::Display for MissingGrants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "missing grants: {}", self.grants.iter().join(" "))
    }
}

/// Returns `rights` plus the `read-state` grants that are currently required to read the state of
/// these modules. Each added grant names a single resource.
///
/// # Errors
/// - [`Error::UnknownDeployment`] if a module does not exist.
/// - [`Error::InvalidChange`] if a module is not a consumer or needs a wider grant, or if `rights`
///   already allow reading the state of modules with any name.
pub(crate) fn with_state_grants(
    catalog: &Catalog,
    rights: &Rights,
    modules: &[DeploymentName],
) -> Result<Rights, Error> {
    let missing = |rights: &Rights, name| {
        let token = Token::transient(TokenName::anonymous(), rights.clone());
        Principal::Token(token).missing_state_grants(catalog, name)
    };

    let mut rights = rights.clone();
    // The first grant on a deployment restricts the deployments of all other rights too.
    if !modules.is_empty() && !rights.restricts(ResourceKind::Deployment) {
        if rights.has(Right::ReadState) {
            return Err(Error::InvalidChange(
                "the token reads the state of all modules on its topics; to add others, first name all its deployments, as in read-state:deployment:billing.*".into(),
            ));
        }
        if rights.has(Right::Consume) {
            rights.grants.push(Grant::on_deployments(Right::Consume, TopicPattern::all()));
        }
    }

    for name in modules {
        catalog.existing(name)?;
        if catalog.settings(name).is_none_or(|settings| settings.consumer().is_none()) {
            return Err(Error::InvalidChange(format!(
                "{name} is not a consumer, so it has no state"
            )));
        }

        // Add the grant on the module first. Without one, the names of deployments may be
        // unrestricted, and none of them would be reported as missing.
        let own = Grant::on_deployments(Right::ReadState, name.as_str().parse()?);
        if !rights.grants.contains(&own) {
            rights.grants.push(own);
        }

        let grants = missing(&rights, name).grants;
        let is_narrow =
            |grant: &&String| grant.starts_with(Right::ReadState.as_str()) && !grant.ends_with('*');
        for grant in grants.iter().filter(is_narrow) {
            rights.grants.push(grant.parse()?);
        }

        let missing = missing(&rights, name);
        if !missing.is_empty() {
            return Err(Error::InvalidChange(format!(
                "reading the state of {name} allows access to more than that state; grant it explicitly ({missing})"
            )));
        }
    }
    Ok(rights)
}

/// A token that a client has presented.
#[derive(Debug, Clone)]
pub struct Token {
    pub name: TokenName,
    /// The token's definition, which includes its rights.
    pub token: Arc<TokenRecord>,
}

impl Token {
    /// Creates a token that is not stored, as for anonymous access or for a verified webhook
    /// signature.
    #[must_use]
    pub fn transient(name: TokenName, rights: Rights) -> Self {
        let token = TokenRecord {
            hash: None,
            rights,
            created_ts: Timestamp::ZERO,
            expires_ts: None,
            access_key: None,
            owner: None,
            scram: None,
        };
        Self { name, token: Arc::new(token) }
    }

    /// Returns the token's name.
    #[must_use]
    pub fn name(&self) -> &TokenName {
        &self.name
    }

    /// Returns the SHA-256 hash of the token's secret, or `None` for anonymous access and for a
    /// transient token.
    #[must_use]
    pub fn hash(&self) -> Option<[u8; 32]> {
        self.token.hash
    }

    /// Returns the token's rights.
    #[must_use]
    pub fn rights(&self) -> &Rights {
        &self.token.rights
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::internal::{CatalogRecord, DeploymentRecord, VersionRecord};
    use logmill_model::{DeploymentId, DeploymentKind, SecretHeader, World};

    use super::*;

    fn add_queue(catalog: &mut Catalog, number: u64) {
        let name: DeploymentName = format!("q{number}").parse().unwrap();
        let mut settings = DeploymentSpec::new(&name, World::Queue);
        settings.on = vec!["a.jobs".parse().unwrap()];
        let record = DeploymentRecord::new(DeploymentId(number), World::Queue);
        let version = VersionRecord {
            digest: None,
            settings,
            created_ts: Timestamp(0),
            note: None,
            records: 0,
        };
        catalog.apply(&CatalogRecord::Deployment(name.clone(), Some(record)));
        catalog.apply(&CatalogRecord::Version(name, 1, Some(version)));
    }

    fn token(right: Right, topics: &str, deployments: Option<u64>) -> Principal {
        let mut rights = Rights::new([right], topics.parse().unwrap());
        rights.quotas.deployments = deployments;
        Principal::Token(Token::transient("app".parse().unwrap(), rights))
    }

    #[test]
    fn only_the_credentials_of_a_subscriber_are_a_secret_that_needs_no_administrator() {
        let webhook = |subscriber: &str, url: &str, header: &str| {
            let mut settings = DeploymentSpec::new(&"w".parse().unwrap(), World::Webhook);
            if let DeploymentKind::Webhook { target, .. } = &mut settings.kind {
                target.subscriber =
                    logmill_model::FanOutSubscriber::parse(subscriber).map(|subscriber| {
                        logmill_model::SubscriberWebhook { subscriber, api_url: String::new() }
                            .into()
                    });
                url.clone_into(&mut target.url);
                target.secret_headers.push(SecretHeader { name: header.to_owned(), value: None });
            }
            settings
        };
        let subscriber = "sns https raw arn:aws:sns:r:0:t:1";
        let own = webhook(subscriber, "https://h/a", "authorization");
        assert!(!widens_privileges(&own, None) && !widens_privileges(&own, Some(&own)));
        let moved = webhook(subscriber, "https://h/b", "authorization");
        assert!(widens_privileges(&moved, Some(&own)));
        assert!(widens_privileges(&webhook(subscriber, "https://h/a", "cookie"), None));
        assert!(widens_privileges(&webhook("", "https://h/a", "authorization"), None));
    }

    #[test]
    fn an_alternate_needs_rights_on_each_topic_that_it_may_reach() {
        let open = ExchangeRef::new("", "pay");
        let restricted = ExchangeRef { only: Some(open.declared_topic()), ..open.clone() };
        let tenant = token(Right::Admin, "exchange..*", None);
        tenant.authorize_alternate(restricted.topics()).unwrap();
        assert!(tenant.authorize_alternate(open.topics()).is_err());
        assert!(tenant.authorize_widening(&restricted).is_err());
        assert!(token(Right::Produce, "*", None).authorize_alternate(open.topics()).is_err());
    }

    #[test]
    fn a_token_without_a_quota_has_a_default_limit_of_deployments() {
        let mut catalog = Catalog::default();
        for number in 1..TOKEN_DEPLOYMENTS_DEFAULT {
            add_queue(&mut catalog, number);
        }
        let new: DeploymentName = "new".parse().unwrap();
        let tenant = token(Right::Deploy, "a.*", None);
        tenant.check_quotas(&catalog, &new, 0).unwrap();
        add_queue(&mut catalog, TOKEN_DEPLOYMENTS_DEFAULT);
        tenant.check_quotas(&catalog, &"q1".parse().unwrap(), 0).unwrap();
        for limited in [tenant, token(Right::Deploy, "*", None)] {
            let error = limited.check_quotas(&catalog, &new, 0).unwrap_err().to_string();
            assert!(error.contains("a quota of 100 deployments"), "{error}");
            assert!(error.contains("logmill token alter"), "{error}");
        }
        for allowed in [
            Principal::Operator,
            token(Right::Admin, "*", None),
            token(Right::Deploy, "b.*", None),
            token(Right::Deploy, "a.*", Some(TOKEN_DEPLOYMENTS_DEFAULT + 1)),
        ] {
            allowed.check_quotas(&catalog, &new, 0).unwrap();
        }
    }
}
