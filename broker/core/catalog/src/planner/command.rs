//! The commands that the planner accepts, and their dispatch.
//!
//! A *client's* queue or binding is one that was declared through a protocol such as SQS or AMQP.
//! Commands for those carry an `Option<u64>`: the ID of the requesting connection, if it can own
//! exclusive queues.

use logmill_model::internal::{DeploymentRecord, TopicRecord};
use logmill_model::{
    DeploymentId, DeploymentName, DeploymentSpec, DesiredState, PartitionId, Timestamp, TopicName,
};
use logmill_wire::{Change, Mode, ops};

use crate::Error;
use crate::cascade::{Deletion, Ending, Unbind};
use crate::planner::declarations::{
    Binding, BindingEnds, DeclaredTopics, QueueDeclaration, RemoveIf,
};
use crate::planner::expiry::TopicExpiry;
use crate::planner::secrets::SecretHolder;
use crate::planner::tokens::{AccessKeyChange, NewToken};
use crate::planner::{Condition, Observed, Planner};
use crate::settings::MANUAL_PAUSE_REASON;

/// A change of the catalog that a client, a gateway or the broker requests.
#[derive(Debug, Clone)]
pub enum Command {
    /// A change of the native protocol, which any client can send.
    Change(Change),
    /// Rejects the whole request unless these results of earlier reads of the catalog still hold
    /// for the catalog before the request.
    Expect(Vec<Observed>),
    /// Creates a token whose secrets the caller has already generated.
    CreateToken(Box<NewToken>),
    /// Deploys a version. Missing topics that are in the map, such as its dead-letter topic, are
    /// created with the policy and lifetime given there.
    DeployWithTopics(ops::ModuleDeploy, DeclaredTopics),
    /// Creates a topic unless it exists.
    DeclareTopic(Box<ops::TopicCreate>),
    /// Lets the alternate exchange of this topic resolve to either of the two topics that can be
    /// that exchange, if it was [restricted](logmill_model::ExchangeRef::only) to one.
    WidenAlternate(TopicName),
    /// Deletes a topic with the bindings to and from it.
    RemoveTopic {
        /// The topic to delete.
        topic: TopicName,
        /// Whether to reject the deletion if a binding copies records from the topic.
        if_unused: bool,
    },
    /// Deletes a topic once no deployment uses it. Until then, the topic is
    /// [draining](logmill_model::TopicLifetime::Draining). The command is rejected while a queue
    /// routes dead letters to the topic.
    DrainTopic(TopicName),
    /// Sets or removes the time at which a topic is deleted.
    SetTopicExpiry(TopicExpiry),
    /// Deletes a topic if it has expired by the given time. Only the broker issues this command.
    EndExpiredTopic(TopicName, Timestamp),
    /// Creates a client's queue with its topic, unless the queue exists.
    DeclareQueue(Box<QueueDeclaration>, Option<u64>),
    /// Sets the retention time of a queue's own topic. If the queue does not own the topic, the
    /// topic must already have that retention time.
    RetainForQueue {
        /// The queue whose retention period is set.
        queue: DeploymentName,
        /// The topic that the queue reads.
        topic: TopicName,
        /// The retention time in milliseconds, or `None` for no limit.
        time_ms: Option<u64>,
    },
    /// Deletes a client's queue with its messages, its topic and the bindings to that topic.
    RemoveQueue(DeploymentName, RemoveIf, Option<u64>),
    /// Creates a client's binding, unless it exists.
    Bind(Box<Binding>, Box<BindingEnds>, Option<u64>),
    /// Changes a client's existing binding.
    Rebind(Box<Binding>, Box<BindingEnds>, Option<u64>),
    /// Deletes a client's binding, if it exists.
    Unbind(DeploymentName, Option<u64>),
    /// Makes a change to a deployment that the broker has decided on by itself. It has no effect if
    /// the deployment does not exist.
    Maintain(DeploymentName, Maintenance),
    /// Encrypts the secrets of a resource with the current secrets key.
    Reencrypt(SecretHolder),
}

/// A change of a deployment that the broker makes without a request from a client.
#[derive(Debug, Clone)]
pub enum Maintenance {
    /// Pauses the deployment with the given reason, if it is still running the version with this
    /// number.
    Pause(u32, String),
    /// Gives a binding the default dead-letter topic that it
    /// [lacks](DeploymentSpec::missing_binding_dlq), unless a topic of that name exists.
    AddDeadLetterTopic,
    /// Notes that the auto-delete queue with this ID has had a session.
    NoteSession(DeploymentId),
    /// Notes in the source topics of a queue that the queue was purged at this time.
    NotePurge(Timestamp),
    /// Deletes a queue if its connection has closed, its last session has ended or it was unused
    /// for too long, as far as its settings call for that.
    EndQueue,
    /// Deletes an SNS subscription if its confirmation is overdue at this time.
    EndSubscription(Timestamp),
    /// Deletes the deployment with its messages, even if it is exclusive to a connection.
    Discard,
}

impl<C: Into<Change>> From<C> for Command {
    fn from(change: C) -> Self {
        Self::Change(change.into())
    }
}

impl Command {
    /// Returns the partition of the internal topic that stores the command's resource: a token, a
    /// cron entry, or a definition in the catalog.
    pub fn store(&self) -> PartitionId {
        match self {
            Self::CreateToken(_)
            | Self::Reencrypt(SecretHolder::Token(_))
            | Self::Change(
                Change::TokenAlter(_) | Change::TokenDefine(_) | Change::TokenRevoke(_),
            ) => PartitionId::TOKENS,
            Self::Change(Change::CronCreate(_) | Change::CronDefine(_) | Change::CronDelete(_)) => {
                PartitionId::SCHEDULES
            }
            _ => PartitionId::CATALOG,
        }
    }

    /// Returns the topic that the command may create with settings of its own, rather than with
    /// defaults. For the deploy of a module, that is its timers topic.
    pub(super) fn defined_topic(&self) -> Option<TopicName> {
        match self {
            Self::Change(Change::TopicCreate(new)) | Self::DeclareTopic(new) => {
                Some(new.topic.clone())
            }
            Self::Change(Change::TopicDefine(spec)) => Some(spec.topic.clone()),
            Self::Change(Change::ModuleDeploy(deploy)) => {
                deploy.0.digest.map(|_| deploy.0.name.timers_topic())
            }
            _ => None,
        }
    }

    /// Returns the impacts (destructive effects) that this command accepts by itself, in addition
    /// to those that the whole request accepts. Returns `None` if only the request decides.
    pub(super) fn own_mode(&self) -> Option<&Mode> {
        match self {
            Self::Change(Change::TopicAlter(change)) => Some(&change.mode),
            Self::Change(Change::TopicWebhook(change)) => Some(&change.mode),
            Self::Change(Change::ModuleDeploy(change)) => Some(&change.0.mode),
            Self::Change(Change::ModuleRollback(change) | Change::ModuleSwitch(change)) => {
                Some(&change.mode)
            }
            Self::Change(Change::ModuleLimits(change)) => Some(&change.mode),
            Self::Change(Change::WebhookAlter(change)) => Some(&change.0.mode),
            Self::DeployWithTopics(change, _) => Some(&change.0.mode),
            Self::CreateToken(new) => new.replace.then_some(&Mode::Force),
            Self::Change(_) | Self::DeclareQueue(..) => None,
            // The remaining commands come from the broker itself, or from protocols that have no confirmations.
            _ => Some(&Mode::Force),
        }
    }
}

impl Planner<'_> {
    /// Applies a command to the planned catalog, and fills in the current step.
    pub(super) fn run(&mut self, command: &Command) -> Result<(), Error> {
        match command {
            Command::Change(change) => self.change(change),
            Command::Expect(all) => all.iter().try_for_each(|observed| observed.check(self.before)),
            Command::CreateToken(new) => self.create_token(new),
            Command::DeployWithTopics(deploy, declared) => self.deploy(&deploy.0, declared),
            Command::DeclareTopic(new) if self.catalog.topic(&new.topic).is_some() => {
                self.report().exists = true;
                Ok(())
            }
            Command::DeclareTopic(new) => self.create_topic(new),
            Command::WidenAlternate(topic) => self.widen_alternate(topic),
            Command::RemoveTopic { topic, if_unused } => {
                let unbind = if *if_unused { Unbind::Incoming } else { Unbind::All };
                self.delete(Deletion::Topic(topic, unbind))
            }
            Command::DrainTopic(topic) => self.drain_topic(topic),
            Command::SetTopicExpiry(expiry) => self.set_expiry(expiry),
            Command::EndExpiredTopic(topic, now) => self.end_expired_topic(topic, *now),
            Command::DeclareQueue(queue, connection) => self.declare_queue(queue, *connection),
            Command::RetainForQueue { queue, topic, time_ms } => {
                self.retain_for_queue(queue, topic, *time_ms)
            }
            Command::RemoveQueue(name, only, connection) => {
                self.remove_queue(name, *only, *connection)
            }
            Command::Bind(binding, ..) if binding.exists(&self.catalog)? => {
                self.report().exists = true;
                Ok(())
            }
            Command::Rebind(binding, ..) if !binding.exists(&self.catalog)? => {
                Err(Error::UnknownDeployment(binding.name.clone()))
            }
            Command::Bind(binding, ends, connection)
            | Command::Rebind(binding, ends, connection) => self.bind(binding, ends, *connection),
            Command::Unbind(name, connection) => self.unbind(name, *connection),
            Command::Maintain(name, what) => self.maintain(name, what),
            Command::Reencrypt(holder) => self.reencrypt(holder),
        }
    }

    /// Applies a change of the native protocol to the planned catalog.
    fn change(&mut self, change: &Change) -> Result<(), Error> {
        match change {
            Change::TopicCreate(new) => self.create_topic(new),
            Change::TopicAlter(change) => self.alter_topic(change),
            Change::TopicWebhook(change) => {
                self.set_topic_secret(&change.topic, change.webhook.as_ref(), change.owner.as_ref())
            }
            Change::TopicDefine(spec) => self.define_topic(spec),
            Change::TopicDelete(request) => self.delete_topic(request),
            Change::ModuleDeploy(deploy) => self.deploy(&deploy.0, &DeclaredTopics::new()),
            Change::ModuleRollback(request) => {
                self.roll_back(&request.name, request.to, Some(DesiredState::Running))
            }
            Change::ModuleSwitch(request) => self.roll_back(&request.name, request.to, None),
            Change::ModuleLimits(request) => self.set_limits(request),
            Change::ModulePause(request) => self.set_state(
                &request.name,
                DesiredState::Paused { reason: MANUAL_PAUSE_REASON.to_owned() },
                None,
            ),
            Change::ModuleResume(request) if request.skip_lost => Err(Error::InvalidChange(
                "skip_lost needs a module.resume request of its own".to_owned(),
            )),
            Change::ModuleResume(request) => {
                self.set_state(&request.name, DesiredState::Running, request.owner.as_ref())
            }
            Change::ModuleDelete(request) => self.delete_deployment(request),
            Change::WebhookCreate(new) => self.create_webhook(&new.0),
            Change::WebhookAlter(change) => self.alter_webhook(&change.0),
            Change::WebhookRotate(request) => self.rotate_webhook(&request.name, &request.headers),
            Change::WebhookDefine(spec) => self.define_webhook(spec),
            Change::CronCreate(new) => self.create_cron(&new.0),
            Change::CronDefine(entry) => self.define_cron(entry),
            Change::CronDelete(request) => self.delete_cron(&request.name, request.owner.as_ref()),
            Change::TokenAlter(change) => self.alter_token(
                &change.name,
                &change.rights,
                &change.read_state,
                if change.remove_aws { AccessKeyChange::Remove } else { AccessKeyChange::Keep },
                change.owner.as_ref(),
            ),
            Change::TokenDefine(spec) => self.alter_token(
                &spec.name,
                &spec.rights,
                &spec.read_state,
                if spec.aws { AccessKeyChange::Require } else { AccessKeyChange::Remove },
                spec.owner.as_ref(),
            ),
            Change::TokenRevoke(request) => {
                self.revoke_token(&request.name, request.owner.as_ref())
            }
        }
    }

    /// Applies a maintenance change to the deployment `name`. Does nothing if the deployment is
    /// gone or the change no longer applies.
    fn maintain(&mut self, name: &DeploymentName, what: &Maintenance) -> Result<(), Error> {
        let Some(record) = self.catalog.deployment(name).cloned() else { return Ok(()) };
        let discard = Deletion::Deployment(name, Ending::Discarded { is_admin: false });
        let subscription = self.catalog.settings(name).and_then(DeploymentSpec::subscription);
        match what {
            Maintenance::Pause(version, reason)
                if record.active_version == *version && record.state == DesiredState::Running =>
            {
                self.set_state(name, DesiredState::Paused { reason: reason.clone() }, None)
            }
            Maintenance::NoteSession(id) if record.id == *id => {
                self.put_deployment(
                    name,
                    DeploymentRecord { had_session: true, ..DeploymentRecord::clone(&record) },
                );
                Ok(())
            }
            Maintenance::NotePurge(now) => {
                self.note_purge(name, *now);
                Ok(())
            }
            Maintenance::EndSubscription(now)
                if subscription.is_some_and(|found| found.endpoint.has_expired(*now)) =>
            {
                self.delete(Deletion::Deployment(name, Ending::Deleted))
            }
            Maintenance::EndQueue => {
                self.step.conditions.push(Condition::QueueHasEnded(name.clone()));
                self.delete(discard)
            }
            Maintenance::Discard => self.delete(discard),
            Maintenance::AddDeadLetterTopic => self.add_dead_letter_topic(name),
            Maintenance::Pause(..)
            | Maintenance::NoteSession(_)
            | Maintenance::EndSubscription(_) => Ok(()),
        }
    }

    /// Stores the time of a purge in the source topics of `queue`. The stored time is always later
    /// than that of the topic's previous purge or queue deletion.
    fn note_purge(&mut self, queue: &DeploymentName, now: Timestamp) {
        let sources = self.catalog.settings(queue).map(|settings| settings.on.clone());
        for source in sources.unwrap_or_default() {
            let Some(topic) = self.catalog.topic(&source) else { continue };
            let mut topic = TopicRecord::clone(topic);
            let last = topic.queue_purged_ts.max(topic.queue_deleted_ts);
            topic.queue_purged_ts = Some(now).max(last.map(|last| last.plus_ms(1)));
            self.put_topic(&source, topic);
        }
    }
}
