//! What a client may do. Each request needs a right on the topics that it is about.

use logmill_engine::{Engine, Grant, Principal};
use logmill_model::{
    DeploymentName, GroupName, HttpOutput, ReplayDescription, Right, ScheduleId, TopicName, Trace,
};
use logmill_wire::{Fault, Request, Request as R, ops};
use tokio::time::{Instant, sleep};

use crate::broker::Broker;
use crate::token::{self, TokenHash};
use crate::{fault, limits};

/// The rights of a client.
#[derive(Debug, Clone)]
pub(crate) enum Access {
    /// All rights: its token is in the operator's files.
    Operator(TokenHash),
    /// Those of a token that was created with `logmill token create`.
    Granted(Grant),
}

impl Access {
    /// The rights that belong to a token; None if it is not accepted. Without a token, they are those of `anonymous`.
    pub(crate) fn of(broker: &Broker, token: &str) -> Option<Self> {
        let hash = token::hash(token);
        if broker.accepts(&hash) {
            return Some(Self::Operator(hash));
        }
        broker.engine.grant((!token.is_empty()).then_some(&hash)).map(Self::Granted)
    }

    /// The same, for a token that may have been created a moment ago in the shard that keeps the tokens.
    pub(crate) async fn find(broker: &Broker, token: &str) -> Option<Self> {
        let until = Instant::now() + limits::TOKEN_WAIT;
        loop {
            let found = Self::of(broker, token);
            let is_late = || Instant::now() >= until;
            if found.is_some() || broker.engine.require_first_shard().is_ok() || is_late() {
                return found;
            }
            sleep(limits::TOKEN_WAIT / 10).await;
        }
    }

    /// Waits until the token is no longer accepted, or its rights have changed.
    pub(crate) async fn ended(&self, broker: &Broker) {
        match self {
            Self::Operator(token) => broker.wait_until_removed(token).await,
            Self::Granted(grant) => broker.engine.grant_ended(grant).await,
        }
    }

    /// The identity that the engine authorizes.
    pub(crate) fn principal(&self) -> Principal {
        match self {
            Self::Operator(_) => Principal::Operator,
            Self::Granted(grant) => Principal::Token(grant.clone()),
        }
    }

    /// The token's name, for people.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Operator(_) => "operator",
            Self::Granted(grant) => grant.name().as_str(),
        }
    }

    /// Whether this is the token's name. Those in the operator's files have none.
    pub(crate) fn is_of(&self, name: &str) -> bool {
        match self {
            Self::Operator(_) => true,
            Self::Granted(grant) => grant.name().as_str() == name,
        }
    }

    /// Whether they include a right on a topic.
    pub(crate) fn allows(&self, right: Right, topic: &TopicName) -> bool {
        match self {
            Self::Operator(_) => true,
            Self::Granted(grant) => grant.rights().allows(right, topic),
        }
    }

    /// Whether the client may know of a topic.
    pub(crate) fn sees(&self, topic: &TopicName) -> bool {
        Right::ALL.into_iter().any(|right| self.allows(right, topic))
    }

    /// Whether the client may know of a deployment.
    pub(crate) fn sees_deployment(&self, engine: &Engine, name: &DeploymentName) -> bool {
        engine.topics_of(name).iter().all(|topic| self.allows(Right::Deploy, topic))
    }

    /// # Errors
    /// A fault that names the missing right.
    pub(crate) fn require(&self, right: Right, topic: &TopicName) -> Result<(), Fault> {
        match self {
            Self::Granted(grant) if !grant.rights().allows(right, topic) => {
                Err(denied(grant, right, &format!("topic {topic}")))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn require_everywhere(&self, right: Right) -> Result<(), Fault> {
        match self {
            Self::Granted(grant) if !grant.rights().allows_everywhere(right) => {
                Err(denied(grant, right, "all topics"))
            }
            _ => Ok(()),
        }
    }

    /// Requires a right that isn't about certain topics.
    pub(crate) fn require_some(&self, right: Right) -> Result<(), Fault> {
        match self {
            Self::Granted(grant) if !grant.rights().has(right) => {
                Err(denied(grant, right, "any topic"))
            }
            _ => Ok(()),
        }
    }

    fn require_consume<'a>(
        &self,
        topics: impl IntoIterator<Item = &'a TopicName>,
    ) -> Result<(), Fault> {
        topics.into_iter().try_for_each(|topic| self.require(Right::Consume, topic))
    }

    pub(crate) fn require_deploy<'a>(
        &self,
        topics: impl IntoIterator<Item = &'a TopicName>,
    ) -> Result<(), Fault> {
        self.require_some(Right::Deploy)?;
        topics.into_iter().try_for_each(|topic| self.require(Right::Deploy, topic))
    }

    /// Removes recorded outputs that the client may not read: an earlier version may have written to
    /// other topics than the replayed one.
    pub(crate) fn redact_replay(&self, mut replay: ReplayDescription) -> ReplayDescription {
        for recorded in replay.examples.iter_mut().map(|example| &mut example.before) {
            let count = recorded.outputs.len();
            recorded.outputs.retain(|output| {
                output.topic.as_str() == HttpOutput::TOPIC
                    || self.allows(Right::Deploy, &output.topic)
            });
            if recorded.outputs.len() < count {
                recorded.missing = Some("outputs outside the token's topics are hidden".to_owned());
            }
        }
        replay
    }

    /// Removes the URLs of requests, which may hold credentials, unless the client may manage their deployment.
    pub(crate) fn redact_trace(&self, engine: &Engine, mut trace: Trace) -> Trace {
        for attempt in &mut trace.attempts {
            if !self.sees_deployment(engine, &attempt.deployment) {
                attempt.outputs.iter_mut().for_each(|output| output.request = None);
            }
        }
        trace
    }

    /// Requires the right to use a group with these topics.
    fn check_group<'a>(
        &self,
        engine: &Engine,
        group: &GroupName,
        topics: impl IntoIterator<Item = &'a TopicName>,
    ) -> Result<(), Fault> {
        self.require_consume(topics)?;
        engine.authorize_group(&self.principal(), group).map_err(|error| fault::of_engine(&error))
    }

    /// Requires a right on the topic of a delayed record.
    fn check_schedule(&self, engine: &Engine, id: ScheduleId, right: Right) -> Result<(), Fault> {
        match engine.topic_of_schedule(id) {
            Some(topic) => self.require(right, &topic),
            None => self.require_some(right),
        }
    }

    /// Checks the rights that a request needs.
    pub(crate) fn check(&self, engine: &Engine, request: &Request) -> Result<(), Fault> {
        if matches!(self, Self::Operator(_)) {
            return Ok(());
        }
        match request {
            R::TopicCreate(ops::TopicCreate { topic, .. })
            | R::TopicAlter(ops::TopicAlter { topic, .. })
            | R::TopicWebhook(ops::TopicWebhook { topic, .. })
            | R::TopicMove(ops::TopicMove { topic, .. })
            | R::TopicDelete(ops::TopicDelete { topic }) => self.require(Right::Admin, topic),
            R::TopicDescribe(ops::TopicDescribe { topic }) if self.sees(topic) => Ok(()),
            R::TopicDescribe(ops::TopicDescribe { topic }) | R::Trace(ops::Trace { topic, .. }) => {
                self.require(Right::Consume, topic)
            }
            // Only what the client may know of is listed.
            R::TopicLs(ops::TopicLs)
            | R::ModuleLs(ops::ModuleLs)
            | R::ReplayLs(ops::ReplayLs)
            | R::GroupLs(ops::GroupLs) => Ok(()),
            R::ProducerRegister(ops::ProducerRegister { name }) => {
                self.require_some(Right::Produce)?;
                // Registering a name fences its current holder.
                let topics = name.as_ref().map(|name| engine.topics_of_producer(name)).transpose();
                let topics = topics.map_err(|error| fault::of_engine(&error))?;
                topics.iter().flatten().try_for_each(|topic| self.require(Right::Produce, topic))
            }
            R::Status(ops::Status) | R::ClusterStatus(ops::ClusterStatus) => {
                self.require_everywhere(Right::Consume)
            }
            R::Backup(_)
            | R::ClockAccept(ops::ClockAccept)
            | R::TokenCreate(_)
            | R::TokenLs(ops::TokenLs)
            | R::TokenRevoke(_) => self.require_everywhere(Right::Admin),
            // For these, and for rollbacks and new replays, the engine also authorizes the resolved settings.
            R::WebhookCreate(ops::WebhookCreate(webhook)) => self.require_deploy(&webhook.on),
            R::ModuleDeploy(ops::ModuleDeploy(deploy)) => {
                self.require_deploy(&engine.topics_of(&deploy.name))
            }
            R::ReplayShow(ops::ReplayShow { replay, .. })
            | R::ReplaySet(ops::ReplaySet { replay, .. }) => engine
                .authorize_replay(&self.principal(), *replay)
                .map_err(|error| fault::of_engine(&error)),
            R::GroupPoll(ops::GroupPoll(poll)) => {
                self.check_group(engine, &poll.group, &poll.topics)
            }
            R::GroupCommit(ops::GroupCommit { group, offsets, .. }) => self.check_group(
                engine,
                group,
                offsets.iter().map(|(partition, _)| &partition.topic),
            ),
            R::GroupReset(ops::GroupReset(reset)) => {
                self.check_group(engine, &reset.group, [&reset.topic])
            }
            R::GroupLeave(ops::GroupLeave { group, .. }) => self.check_group(engine, group, []),
            R::GroupDescribe(ops::GroupDescribe { group })
            | R::GroupDelete(ops::GroupDelete { group }) => {
                self.check_group(engine, group, &engine.topics_of_group(group))
            }
            R::QueuePoll(ops::QueuePoll(poll)) => {
                self.require_consume(&engine.topics_of(&poll.queue))
            }
            R::ScheduleLs(_) | R::CronLs(ops::CronLs) => Ok(()),
            R::ScheduleCreate(ops::ScheduleCreate(it)) => self.require(Right::Produce, &it.topic),
            R::ScheduleDescribe(ops::ScheduleDescribe { id }) => {
                self.check_schedule(engine, *id, Right::Consume)
            }
            R::ScheduleCancel(ops::ScheduleCancel { id }) => {
                self.check_schedule(engine, *id, Right::Produce)
            }
            R::CronCreate(ops::CronCreate(entry)) => self.require_deploy([&entry.topic]),
            R::CronDelete(ops::CronDelete { name }) => {
                self.require_deploy(&engine.topic_of_cron(name))
            }
            R::ReplayStart(ops::ReplayStart(replay)) => {
                self.require_deploy(&engine.topics_of(&replay.name))
            }
            R::ModuleReset(ops::ModuleReset(reset)) => {
                self.require_deploy(&engine.topics_with_dlq(&reset.name))
            }
            R::TraceOf(ops::TraceOf(query)) => {
                self.require_deploy(&engine.topics_of_all_versions(&query.name))
            }
            R::ModuleVersions(ops::ModuleVersions { name })
            | R::ModuleDiff(ops::ModuleDiff { name, .. })
            | R::ModuleLogs(ops::ModuleLogs { name, .. }) => {
                self.require_deploy(&engine.topics_of_all_versions(name))
            }
            R::ModuleState(ops::ModuleState(query)) => {
                self.require_deploy(&engine.topics_of(&query.name))
            }
            R::ModuleDescribe(ops::ModuleDescribe { name })
            | R::ModulePause(ops::ModulePause { name })
            | R::ModuleResume(ops::ModuleResume { name, .. })
            | R::ModuleRollback(ops::ModuleRollback { name, .. })
            | R::ModuleLimits(ops::ModuleLimits { name, .. })
            | R::ModuleDelete(ops::ModuleDelete { name })
            | R::WebhookRotate(ops::WebhookRotate { name }) => {
                self.require_deploy(&engine.topics_of(name))
            }
            R::DlqLs(ops::DlqLs { name, .. })
            | R::DlqRedrive(ops::DlqRedrive { name, .. })
            | R::DlqPurge(ops::DlqPurge { name, .. }) => {
                self.require_deploy(&engine.topics_with_dlq(name))
            }
        }
    }
}

fn denied(grant: &Grant, right: Right, what: &str) -> Fault {
    fault::of_engine(&Principal::Token(grant.clone()).denial(right, what))
}
