//! Decides which rights an operation needs.
//!
//! A *principal* is the identity of a request, and has *grants*: rights on the names that match a
//! pattern. Using a deployment, a consumer group or a producer name usually needs a right both on
//! that name and on each of its topics. A *private* queue has a name that the broker generated for
//! one token, its *creator*. An *exclusive* queue belongs to one connection. A *shard* is a log
//! with one owning broker.
//!
//! The engine additionally authorizes the settings that a deploy, rollback or replay resolves to,
//! since those depend on stored versions.

use std::fmt;

use logmill_engine::{CatalogError, Engine, Error, MissingGrants, Principal, StateError};
use logmill_model::Right::{Admin, Consume, Deploy, Produce, ReadState};
use logmill_model::internal::ResourceName;
use logmill_model::{
    CronName, DeploymentName, GroupName, ProducerName, ResourceKind, Right, ScheduleId, TokenName,
    TopicName, TransactionalId,
};
use logmill_wire::ReplayId;

/// The resource that an operation uses, and the right that the client needs on it.
#[derive(Debug, Clone)]
pub enum Permission<'a> {
    /// Any authenticated client is allowed. The operation filters its response by the client's
    /// rights.
    Authenticated,
    /// The client needs this right on at least one topic.
    AnyTopic(Right),
    /// The client reads the status or the metrics of the whole broker. It needs `monitor` or
    /// `consume` on all topics.
    Monitor,
    /// The client must be an administrator, to manage the broker.
    Administrator,
    /// The client must be an administrator, to manage this token.
    Token(&'a TokenName),
    /// The client needs this right on the topic.
    Topic(Right, &'a TopicName),
    /// The client needs `produce`, `consume`, `deploy` or `admin` on the topic.
    Describe(&'a TopicName),
    /// The client looks up the topic, which needs `produce`, `consume`, `deploy` or `admin` on it.
    /// The lookup is the first step of a request that needs the given right, so a denial names that
    /// right. `None` stands for a declaration, which needs `deploy` only if the topic is missing.
    Find(Option<Right>, &'a TopicName),
    /// The client must be allowed to create a binding from this topic. The engine authorizes the
    /// binding's destination and conditions.
    Bind(&'a TopicName),
    /// The client removes this binding. Nothing is checked here, since the engine authorizes the
    /// binding's topics.
    Unbind(&'a DeploymentName),
    /// The client registers this producer name, which fences its current holder. It needs the right
    /// to produce on the name, and on the topics that the name's holder has written to.
    Producer(&'a ProducerName),
    /// The client uses this transactional ID. It needs the right to produce on the ID, and the
    /// rights on the topics that the ID has used.
    Transaction(&'a TransactionalId),
    /// The client manages this deployment. It needs the right to deploy on the name and on the
    /// deployment's topics.
    Deployment(&'a DeploymentName),
    /// The client needs the right to deploy on this deployment's name, on its sources and outputs,
    /// and on its dead-letter topic.
    DeadLetters(&'a DeploymentName),
    /// The client needs the right to deploy on this deployment's name, and on the sources and
    /// outputs of all its stored versions.
    History(&'a DeploymentName),
    /// The client reads this deployment's state, which needs `read-state` on its name and grants on
    /// the topics that it uses. Unless the client has `deploy`, a missing deployment is treated as
    /// if it used the topic of the same name, so that a denial does not reveal whether it exists.
    State(&'a DeploymentName),
    /// The client needs this right on the topics of a queue and, unless it only produces, `consume`
    /// or `deploy` on the queue's name. A missing queue is treated as if it read the topic of the
    /// same name, so that a denial does not reveal whether it exists.
    Queue(Right, &'a DeploymentName),
    /// The client needs this right on the topics of a queue, as for `Queue`, but cannot be
    /// redirected to another shard. So a queue of another shard counts as missing.
    LocalQueue(Right, &'a DeploymentName),
    /// The client takes part in this consumer group. It needs the right to consume on the group's
    /// name and on these topics.
    Member(&'a GroupName, Vec<&'a TopicName>),
    /// The client describes this consumer group. It needs the right to consume on the group's name
    /// and on all of the group's topics.
    Group(&'a GroupName),
    /// The client resets or deletes offsets of this consumer group. On these topics and all of the
    /// group's, it needs the right to deploy, or the right to consume with a grant for the group.
    GroupOffsets(&'a GroupName, Vec<&'a TopicName>),
    /// The client manages this replay, which needs the right to deploy.
    Replay(ReplayId),
    /// The client needs this right on the topic of a delayed record.
    Schedule(Right, ScheduleId),
    /// The client manages this cron entry, which needs the right to deploy on the entry's topic.
    Cron(&'a CronName),
}

impl Permission<'_> {
    /// The topic or deployment that the operation is about, if any.
    pub(crate) fn subject(&self) -> Option<ResourceName> {
        match *self {
            Self::Topic(_, name)
            | Self::Describe(name)
            | Self::Find(_, name)
            | Self::Bind(name) => Some(ResourceName::Topic(name.clone())),
            Self::Deployment(name)
            | Self::Unbind(name)
            | Self::DeadLetters(name)
            | Self::History(name)
            | Self::State(name)
            | Self::Queue(_, name)
            | Self::LocalQueue(_, name) => Some(ResourceName::Deployment(name.clone())),
            Self::Authenticated
            | Self::AnyTopic(_)
            | Self::Monitor
            | Self::Administrator
            | Self::Token(_)
            | Self::Producer(_)
            | Self::Transaction(_)
            | Self::Member(..)
            | Self::Group(_)
            | Self::GroupOffsets(..)
            | Self::Replay(_)
            | Self::Schedule(..)
            | Self::Cron(_) => None,
        }
    }

    /// Checks that a principal has this permission. A denial names only resources that the request
    /// itself names, or that the principal may see.
    pub(crate) fn check(&self, principal: &Principal, engine: &Engine) -> Result<(), Error> {
        self.check_grants(principal, engine, &mut MissingGrants::default())
    }

    /// Like [`check`](Self::check). For a read of a deployment's state, also sets `missing` to the
    /// grants that the principal lacks, which the denial itself may omit.
    pub(crate) fn check_grants(
        &self,
        principal: &Principal,
        engine: &Engine,
        missing: &mut MissingGrants,
    ) -> Result<(), Error> {
        if principal.is_administrator() {
            return Ok(());
        }

        let denial = |right, resource: &str| Error::from(principal.denial(right, resource));
        let require = |right, is_allowed: bool| {
            if is_allowed { Ok(()) } else { Err(denial(right, &self.to_string())) }
        };
        // The topics of a resource may be another tenant's, so a denial does not name them.
        let foreign = |right| denial(right, &format!("a topic of {self}"));
        let topics = |right, topics: &[TopicName]| {
            require(right, principal.has(right))?;
            principal.require(right, topics).map_err(|_| foreign(right))
        };
        let named =
            |right, kind, name: &str| require(right, principal.allows_name(right, kind, name));
        let deployment =
            |right, name: &DeploymentName| named(right, ResourceKind::Deployment, name.as_str());

        match *self {
            Self::Authenticated | Self::Unbind(_) => Ok(()),
            Self::AnyTopic(right) => topics(right, &[]),
            Self::Monitor => require(Right::Monitor, principal.may_monitor()),
            Self::Administrator | Self::Token(_) => require(Admin, false),
            Self::Topic(Consume, topic) => {
                require(Consume, principal.allows(Consume, topic))?;
                engine.topics().authorize_read(principal, [topic])
            }
            Self::Topic(Admin, topic) => {
                require(Admin, principal.allows(Admin, topic))?;
                authorize_exclusive(principal, engine, topic.as_str())
            }
            // `allows` is also true for the creator of a private queue, who must not gain the right to create
            // cron entries or other topics from that.
            Self::Topic(right, topic) => {
                require(right, principal.has(right) && principal.allows(right, topic))
            }
            Self::Describe(topic) => require(Consume, principal.sees(topic)),
            Self::Find(Some(right), topic) => require(right, principal.sees(topic)),
            Self::Find(None, topic) if principal.sees(topic) => Ok(()),
            Self::Find(None, _) => {
                Err(denial(Deploy, &format!("{self} (if it exists, any right is enough)")))
            }
            Self::Bind(topic) => {
                require(Principal::right_to_bind(topic), principal.may_bind_from(topic))
            }
            Self::Producer(name) => {
                named(Produce, ResourceKind::Producer, name.as_str())?;
                topics(Produce, &engine.topics().topics_of_producer(name)?)
            }
            Self::Transaction(id) => {
                named(Produce, ResourceKind::Producer, id.as_str())?;
                require(Produce, principal.has(Produce))?;
                let allows = |right, topic: &TopicName| principal.allows(right, topic);
                match engine.transactions().missing_right(id, allows) {
                    Some(right) => Err(foreign(right)),
                    None => Ok(()),
                }
            }
            Self::Deployment(name) => {
                deployment(Deploy, name)?;
                topics(Deploy, &engine.reports().topics_of(name))
            }
            Self::DeadLetters(name) => {
                deployment(Deploy, name)?;
                topics(Deploy, &engine.reports().topics_with_dlq(name))
            }
            Self::History(name) => {
                deployment(Deploy, name)?;
                topics(Deploy, &engine.reports().topics_of_all_versions(name))
            }
            Self::State(name) => authorize_state(principal, engine, name, missing),
            Self::Queue(right, name) | Self::LocalQueue(right, name) => {
                self.check_queue(principal, engine, right, name)
            }
            Self::Member(group, ref requested) => {
                named(Consume, ResourceKind::Group, group.as_str())?;
                principal.require(Consume, requested.iter().copied())?;
                engine.groups().authorize(principal, group)
            }
            Self::Group(group) => {
                Self::Member(group, Vec::new()).check(principal, engine)?;
                topics(Consume, &Vec::from_iter(engine.groups().topics_of(group)))
            }
            Self::GroupOffsets(group, ref requested) => {
                engine.groups().authorize_reset(principal, group, requested)
            }
            Self::Replay(id) => require(
                Deploy,
                principal.has(Deploy) && engine.replays().authorize(principal, id).is_ok(),
            ),
            Self::Schedule(right, id) => {
                topics(right, engine.schedules().topic_of_schedule(id).as_slice())
            }
            Self::Cron(name) => topics(Deploy, engine.schedules().topic_of_cron(name).as_slice()),
        }
    }

    /// Checks a `Queue` or `LocalQueue` permission: the right on the queue's name, and then `right`
    /// on each of its topics.
    fn check_queue(
        &self,
        principal: &Principal,
        engine: &Engine,
        right: Right,
        name: &DeploymentName,
    ) -> Result<(), Error> {
        let is_local = matches!(self, Self::LocalQueue(..));
        // The creator of a private queue may consume or delete it without having that right on any
        // other topic.
        if principal.is_creator(name.as_str())
            && !principal.allows_everywhere(Admin)
            && (right == Consume || (right == Deploy && is_local))
        {
            return authorize_private(principal, engine, name);
        }

        let right_on_name = match right {
            // Sending to a queue is producing to its topic.
            Produce => None,
            Consume => Some(Consume),
            ReadState | Right::Monitor | Deploy | Admin => Some(Deploy),
        };
        if let Some(needed) = right_on_name
            && !principal.allows_name(needed, ResourceKind::Deployment, name.as_str())
        {
            return Err(principal.denial(needed, &self.to_string()).into());
        }
        if !principal.has(right) {
            return Err(principal.denial(right, &self.to_string()).into());
        }

        let foreign = || principal.denial(right, &format!("a topic of {self}"));
        let used = engine.reports().topics_of(name);
        principal.require(right, &used).map_err(|_| foreign())?;
        if right == Consume {
            authorize_sources(principal, engine, name, &used)?;
        } else if right == Admin || (right == Deploy && !is_local) {
            authorize_exclusive(principal, engine, name.as_str())?;
        }

        // This shard knows no topics for a missing queue, which counts as one on the topic of its name.
        if !used.is_empty() || principal.allows_name(right, ResourceKind::Topic, name.as_str()) {
            return Ok(());
        }
        match (self, engine.redirect(CatalogError::UnknownDeployment(name.clone()).into())) {
            // Only the queue's shard knows its topics.
            (Self::Queue(..), Error::State(StateError::OtherShard { .. })) => Ok(()),
            _ => Err(foreign().into()),
        }
    }
}

/// Authorizes the use of a private queue by its creator.
fn authorize_private(
    principal: &Principal,
    engine: &Engine,
    name: &DeploymentName,
) -> Result<(), Error> {
    if !principal.owns(name.as_str()) {
        let resource = "any topic (a server-named queue needs that, or the produce right)";
        return Err(principal.denial(Consume, resource).into());
    }
    let used = engine.reports().topics_of(name);
    let foreign = |_| principal.denial(Consume, &format!("a topic of queue {name}"));
    principal.require(Consume, &used).map_err(foreign)?;
    authorize_sources(principal, engine, name, &used)
}

/// Authorizes reading a queue's `topics` through that queue. The own topic of an exclusive queue is
/// skipped, since the queue itself checks the connection.
fn authorize_sources(
    principal: &Principal,
    engine: &Engine,
    name: &DeploymentName,
    topics: &[TopicName],
) -> Result<(), Error> {
    let others = topics.iter().filter(|topic| {
        topic.as_str() != name.as_str() || !engine.topics().is_exclusive(name.as_str())
    });
    engine.topics().authorize_read(principal, Vec::from_iter(others))
}

/// Authorizes changing the queue or topic `name` from outside the connection that may own it. If
/// the queue is exclusive, that needs the admin right on all topics.
pub(crate) fn authorize_exclusive(
    principal: &Principal,
    engine: &Engine,
    name: &str,
) -> Result<(), Error> {
    if !principal.allows_everywhere(Admin) && engine.topics().is_exclusive(name) {
        return Err(principal.exclusive_denial(name).into());
    }
    Ok(())
}

/// Authorizes reading a deployment's state, and sets `missing` to the grants that the principal
/// lacks for that.
fn authorize_state(
    principal: &Principal,
    engine: &Engine,
    name: &DeploymentName,
    missing: &mut MissingGrants,
) -> Result<(), Error> {
    let exists = !engine.reports().topics_of(name).is_empty();
    *missing = engine.reports().missing_state_grants(principal, name);
    let is_allowed = principal.may_read_state(name)
        && if exists { missing.is_empty() } else { covers_unknown(principal, engine, name) };
    if is_allowed { Ok(()) } else { Err(principal.state_denial(name, missing).into()) }
}

/// Whether a principal's topic grants allow a state read for a deployment that this shard does not have.
fn covers_unknown(principal: &Principal, engine: &Engine, name: &DeploymentName) -> bool {
    // Only the deployment's shard knows its topics.
    let missing = engine.redirect(CatalogError::UnknownDeployment(name.clone()).into());
    matches!(missing, Error::State(StateError::OtherShard { .. }))
        || principal.has(Deploy)
        || principal.allows_name(ReadState, ResourceKind::Topic, name.as_str())
}

/// Names the permission's resource, for denials and the audit log.
impl fmt::Display for Permission<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Authenticated | Self::Administrator => f.write_str("the broker"),
            Self::AnyTopic(_) => f.write_str("any topic"),
            Self::Monitor => f.write_str("all topics"),
            Self::Token(name) => write!(f, "token {name}"),
            Self::Topic(_, name)
            | Self::Describe(name)
            | Self::Find(_, name)
            | Self::Bind(name) => write!(f, "topic {name}"),
            Self::Unbind(name) => write!(f, "binding {name}"),
            Self::Producer(name) => write!(f, "producer {name}"),
            Self::Transaction(id) => write!(f, "producer {id} (a transactional ID)"),
            Self::Deployment(name)
            | Self::DeadLetters(name)
            | Self::History(name)
            | Self::State(name) => {
                write!(f, "deployment {name}")
            }
            Self::Queue(_, name) | Self::LocalQueue(_, name) => write!(f, "queue {name}"),
            Self::Member(name, _) | Self::Group(name) | Self::GroupOffsets(name, _) => {
                write!(f, "group {name}")
            }
            Self::Replay(id) => write!(f, "replay {id}"),
            Self::Schedule(_, id) => write!(f, "delayed record {id}"),
            Self::Cron(name) => write!(f, "cron entry {name}"),
        }
    }
}
