//! Decides which rights an operation needs. The engine additionally authorizes the settings that a deploy,
//! rollback or replay resolves to, since those depend on stored versions.

use std::fmt;

use logmill_engine::{CatalogError, Engine, Error, MissingGrants, Principal, StateError};
use logmill_model::Right::{Admin, Consume, Deploy, Produce, ReadState};
use logmill_model::internal::ResourceName;
use logmill_model::{
    CronName, DeploymentName, GroupName, ProducerName, ResourceKind, Right, ScheduleId, TokenName,
    TopicName, TransactionalId,
};
use logmill_wire::ReplayId;

/// The resource that an operation uses, and how.
#[derive(Debug, Clone)]
pub enum Permission<'a> {
    /// Any principal. The response is filtered.
    Authenticated,
    /// A right on at least one topic.
    AnyTopic(Right),
    /// Reading the state of the whole broker.
    Monitor,
    /// Managing the broker.
    Administrator,
    /// Managing a token.
    Token(&'a TokenName),
    /// A right on a topic.
    Topic(Right, &'a TopicName),
    /// Any right on a topic, other than `read-state`.
    Describe(&'a TopicName),
    /// Like `Describe`, as the first step of a request that needs this right. A denial names that right. None
    /// stands for a declaration, which needs `deploy` only if the topic is missing.
    Find(Option<Right>, &'a TopicName),
    /// Binding from a topic. The engine authorizes the destination and the conditions.
    Bind(&'a TopicName),
    /// Removing a binding. The engine authorizes its topics.
    Unbind(&'a DeploymentName),
    /// Registering a producer name, which fences its current holder.
    Producer(&'a ProducerName),
    /// Using a transactional ID, which needs the same rights.
    Transaction(&'a TransactionalId),
    /// Managing a deployment.
    Deployment(&'a DeploymentName),
    /// The same, including its dead-letter topic.
    DeadLetters(&'a DeploymentName),
    /// The same, including the topics of its earlier versions.
    History(&'a DeploymentName),
    /// Reading a deployment's state. Unless the principal could create it, a missing deployment is
    /// treated like a missing queue.
    State(&'a DeploymentName),
    /// A right on the topics of a queue. A missing queue counts as one on the topic of the same name,
    /// so that a denial does not reveal whether it exists.
    Queue(Right, &'a DeploymentName),
    /// The same, for clients that are not redirected: a queue of another shard counts as missing.
    LocalQueue(Right, &'a DeploymentName),
    /// Taking part in a group, with these topics.
    Member(&'a GroupName, Vec<&'a TopicName>),
    /// Describing or deleting a group.
    Group(&'a GroupName),
    /// Managing a replay.
    Replay(ReplayId),
    /// A right on the topic of a delayed record.
    Schedule(Right, ScheduleId),
    /// Managing a cron entry.
    Cron(&'a CronName),
}

impl Permission<'_> {
    /// The topic or deployment that the operation is about.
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
            | Self::Replay(_)
            | Self::Schedule(..)
            | Self::Cron(_) => None,
        }
    }

    /// A denial names only resources that the request itself names, or that the principal may see.
    pub(crate) fn check(&self, principal: &Principal, engine: &Engine) -> Result<(), Error> {
        self.check_grants(principal, engine, &mut MissingGrants::default())
    }

    /// Like [`check`](Self::check). A state read also sets `missing`, which its denial may omit.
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
        let require = |right, is_allowed| match is_allowed {
            true => Ok(()),
            false => Err(denial(right, &self.to_string())),
        };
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
            Self::Find(None, topic) => principal.sees(topic).then_some(()).ok_or_else(|| {
                denial(Deploy, &format!("{self} (if it exists, any right is enough)"))
            }),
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
                engine
                    .transactions()
                    .missing_right(id, |right, topic| principal.allows(right, topic))
                    .map_or(Ok(()), |right| Err(foreign(right)))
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

    fn check_queue(
        &self,
        principal: &Principal,
        engine: &Engine,
        right: Right,
        name: &DeploymentName,
    ) -> Result<(), Error> {
        let is_local = matches!(self, Self::LocalQueue(..));
        // The owner of a private queue needs neither right on any other topic.
        if principal.is_creator(name.as_str())
            && !principal.allows_everywhere(Admin)
            && (right == Consume || (right == Deploy && is_local))
        {
            return authorize_private(principal, engine, name);
        }
        let may_use = |right| principal.allows_name(right, ResourceKind::Deployment, name.as_str());
        let missing = match right {
            // Sending to a queue is producing to its topic.
            Produce => None,
            Consume => Some(Consume),
            ReadState | Right::Monitor | Deploy | Admin => Some(Deploy),
        };
        let missing = missing.filter(|right| !may_use(*right));
        if let Some(right) = missing.or_else(|| (!principal.has(right)).then_some(right)) {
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

/// Authorizes reading the topics of a queue through it. An exclusive queue checks the connection itself.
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

/// Authorizes changing a queue or its topic other than through a connection, in case it is exclusive.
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

/// Authorizes reading a deployment's state.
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
    is_allowed.then_some(()).ok_or_else(|| principal.state_denial(name, missing).into())
}

/// Whether a principal's topic grants allow a state read for a deployment that this shard does not have.
fn covers_unknown(principal: &Principal, engine: &Engine, name: &DeploymentName) -> bool {
    // Only the deployment's shard knows its topics.
    let missing = engine.redirect(CatalogError::UnknownDeployment(name.clone()).into());
    matches!(missing, Error::State(StateError::OtherShard { .. }))
        || principal.has(Deploy)
        || principal.allows_name(ReadState, ResourceKind::Topic, name.as_str())
}

/// The resource, for denials and the audit log.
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
            Self::Member(name, _) | Self::Group(name) => write!(f, "group {name}"),
            Self::Replay(id) => write!(f, "replay {id}"),
            Self::Schedule(_, id) => write!(f, "delayed record {id}"),
            Self::Cron(name) => write!(f, "cron entry {name}"),
        }
    }
}
