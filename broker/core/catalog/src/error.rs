//! The reasons to reject a change or a lookup, and their codes.

use logmill_model::{DeploymentName, Offset, Right, TopicName};
use logmill_wire::{ErrorCode, Fault, Impact, ImpactKind, Mode};

/// Why the catalog does not allow a request.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The topic does not exist.
    #[error(
        "topic {0} does not exist; list topics with `logmill topic ls`, or create it with `logmill topic create {0}`"
    )]
    UnknownTopic(TopicName),
    /// A topic of this name already exists.
    #[error("topic {0} already exists")]
    TopicExists(TopicName),
    /// A deployment reads from or writes to the topic.
    #[error(
        "topic {topic} is in use by deployment {deployment}; first delete or redeploy that and any other deployment that uses the topic"
    )]
    TopicInUse {
        /// The topic.
        topic: TopicName,
        /// The deployment.
        deployment: DeploymentName,
    },
    /// The topic belongs to a stream module. Nothing was changed.
    #[error(
        "topic {0} holds the timers of a stream module; only the broker writes and changes it, and deletes it with the module"
    )]
    TimersTopic(TopicName),
    /// The topic holds corrections.
    #[error(
        "topic {0} holds corrections; only the broker writes it, and deletes it with the topic or module that it belongs to"
    )]
    CorrectionsTopic(TopicName),
    /// The deployment does not exist.
    #[error(
        "deployment {0} does not exist; list deployments with `logmill module ls`, or only queues with `logmill queue ls`"
    )]
    UnknownDeployment(DeploymentName),
    /// The module was not uploaded.
    #[error("unknown module {0}; upload it first")]
    UnknownModule(logmill_model::ModuleDigest),
    /// The deployment's settings are incompatible with its module, its world or the broker.
    #[error("deployment refused: {0}")]
    DeploymentRejected(String),
    /// A request for a queue names a deployment of another kind.
    #[error("{name} is a {world}, not a queue")]
    NotAQueue {
        /// The deployment.
        name: DeploymentName,
        /// Its kind.
        world: logmill_model::World,
    },
    /// The queue is exclusive to another connection.
    #[error("queue {0} is exclusive to the connection that created it")]
    QueueLocked(DeploymentName),
    /// A subscription's filter is compiling, paused or failed.
    #[error("filter not ready: deployment {deployment} is {state}")]
    FilterNotReady {
        /// The filter.
        deployment: DeploymentName,
        /// Its state.
        state: String,
    },
    /// A subscription names a deployment that is not a filter on its topic.
    #[error("cannot use filter {deployment}: {what}")]
    FilterUnusable {
        /// The filter.
        deployment: DeploymentName,
        /// The reason.
        what: String,
    },
    /// The client's token lacks a right. Nothing was changed.
    #[error(
        "token {token} lacks the {right} right on {resource}; an administrator can grant it with `logmill token alter`"
    )]
    Forbidden {
        /// The token's name.
        token: String,
        /// The missing right.
        right: Right,
        /// The resource that requires the right, such as `topic orders`.
        resource: String,
    },
    /// The change would exceed a quota of the client's token. Nothing was changed.
    #[error(
        "token {token} has a quota of {max} {quota}, but this request requires {needed}; delete unused resources, or have an administrator raise the quota with `logmill token alter`"
    )]
    QuotaExceeded {
        /// The token's name.
        token: String,
        /// The unit of the quota.
        quota: &'static str,
        /// The quota.
        max: u64,
        /// The usage after the change.
        needed: u64,
    },
    /// The request has not accepted all of these impacts. Nothing was changed.
    #[error("this would {}; add {} to confirm", Impact::join(.0), confirming_flag(.0))]
    ConfirmationRequired(Vec<Impact>),
    /// The queue may only be deleted while it is empty.
    #[error("queue {0} is not empty")]
    QueueNotEmpty(DeploymentName),
    /// A new lane would start outside its partition.
    #[error(
        "offset out of range: requested {asked}, valid range is {start} to {end}; start from earliest or from an offset in this range"
    )]
    StartOutOfRange { asked: Offset, start: Offset, end: Offset },
    /// A setting is outside its range, or contradicts another.
    #[error("{0}")]
    InvalidChange(String),
    /// An expression does not compile.
    #[error("invalid expression: {0}")]
    BadExpression(#[from] logmill_matching::InvalidExpression),
    /// A name, policy or record is invalid.
    #[error(transparent)]
    Invalid(#[from] logmill_model::Error),
    /// A resource is no longer as the request has observed it, so the request must repeat its lookups.
    #[error("the resources of this request are being modified concurrently; try again")]
    OutdatedLookup,
    /// Concurrent changes invalidated the request's plan each time that it was made.
    #[error("the resources of this request are being modified concurrently; try again")]
    Conflict,
    /// The broker could not provide one of the [`Facts`](crate::Facts).
    #[error("{}", .0.text)]
    NoFact(Box<Fault>),
}

impl Error {
    /// Checks that a request's mode accepts all of its impacts.
    ///
    /// # Errors
    /// [`Error::ConfirmationRequired`], with all of them.
    pub fn unless_accepted(mode: &Mode, impacts: Vec<Impact>) -> Result<(), Self> {
        match impacts.iter().all(|impact| mode.accepts(impact)) {
            true => Ok(()),
            false => Err(Self::ConfirmationRequired(impacts)),
        }
    }
}

fn confirming_flag(impacts: &[Impact]) -> &'static str {
    if impacts.iter().any(|impact| impact.key.kind == ImpactKind::ReplacesToken) {
        "--replace"
    } else {
        "--yes"
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        let text = error.to_string();
        let code = match error {
            Error::Invalid(error) => return error.into(),
            Error::NoFact(fault) => return *fault,
            Error::ConfirmationRequired(impacts) => {
                return Self { impacts, ..Self::new(ErrorCode::ConfirmationRequired, text) };
            }
            Error::UnknownTopic(_) => ErrorCode::UnknownTopic,
            Error::TopicExists(_) => ErrorCode::TopicExists,
            Error::TopicInUse { .. } => ErrorCode::TopicInUse,
            Error::UnknownDeployment(_) => ErrorCode::UnknownDeployment,
            Error::UnknownModule(_) => ErrorCode::UnknownModule,
            Error::DeploymentRejected(_) | Error::FilterUnusable { .. } => {
                ErrorCode::DeploymentRejected
            }
            Error::QueueLocked(_) => ErrorCode::QueueLocked,
            Error::FilterNotReady { .. } => ErrorCode::FilterNotReady,
            Error::Forbidden { .. } => ErrorCode::Forbidden,
            Error::QuotaExceeded { .. } => ErrorCode::QuotaExceeded,
            Error::StartOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
            Error::OutdatedLookup | Error::Conflict => ErrorCode::Overloaded,
            Error::TimersTopic(_)
            | Error::CorrectionsTopic(_)
            | Error::NotAQueue { .. }
            | Error::QueueNotEmpty(_)
            | Error::InvalidChange(_)
            | Error::BadExpression(_) => ErrorCode::BadRequest,
        };
        Self::new(code, text)
    }
}
