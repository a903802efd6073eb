//! The errors with which a change or lookup of the catalog is rejected, and their codes in the wire
//! protocol.

use logmill_model::{DeploymentName, Offset, Right, TopicName};
use logmill_wire::{ErrorCode, Fault, Impact, ImpactKind, Mode};

/// The reason why the catalog does not allow a request.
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
    /// The topic cannot be deleted, because a deployment reads from or writes to it.
    #[error(
        "topic {topic} is in use by deployment {deployment}; first delete or redeploy that and any other deployment that uses the topic"
    )]
    TopicInUse {
        topic: TopicName,
        /// One of the deployments that use the topic.
        deployment: DeploymentName,
    },
    /// The topic holds the timers of a stream module, so clients cannot write to, change or delete
    /// it.
    #[error(
        "topic {0} holds the timers of a stream module; only the broker writes and changes it, and deletes it with the module"
    )]
    TimersTopic(TopicName),
    /// The topic holds corrections, so clients cannot write to or delete it.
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
    /// The deployment's settings are incompatible with its module, its kind or the broker.
    #[error("deployment refused: {0}")]
    DeploymentRejected(String),
    /// A request for a queue names a deployment of another kind.
    #[error("{name} is a {world}, not a queue")]
    NotAQueue {
        /// The name in the request.
        name: DeploymentName,
        /// The actual kind of the deployment.
        world: logmill_model::World,
    },
    /// The queue is exclusive to another connection.
    #[error("queue {0} is exclusive to the connection that created it")]
    QueueLocked(DeploymentName),
    /// The filter that should select the records is compiling, paused or failed.
    #[error("filter not ready: deployment {deployment} is {state}")]
    FilterNotReady {
        /// The name of the filter.
        deployment: DeploymentName,
        /// The state of the filter, such as `paused`.
        state: String,
    },
    /// The deployment that should select the records is not a filter on their topic.
    #[error("cannot use filter {deployment}: {what}")]
    FilterUnusable {
        /// The deployment that was named as the filter.
        deployment: DeploymentName,
        /// The reason why the deployment cannot be used.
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
        /// The unit of the quota, such as `deployments`.
        quota: &'static str,
        /// The most that the token may use.
        max: u64,
        /// The usage after the change.
        needed: u64,
    },
    /// The request has these destructive effects, and has not accepted all of them. Nothing was
    /// changed.
    #[error("this would {}; add {} to confirm", Impact::join(.0), confirming_flag(.0))]
    ConfirmationRequired(Vec<Impact>),
    /// The client asked to delete the queue only if it is empty, and it is not.
    #[error("queue {0} is not empty")]
    QueueNotEmpty(DeploymentName),
    /// A new lane would start at the offset `asked`, which is outside the range from `start` to
    /// `end` of its partition.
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
    /// The request was built from earlier reads of the catalog, and a resource has changed since.
    /// The caller must read it again and repeat the request.
    #[error("the resources of this request are being modified concurrently; try again")]
    OutdatedLookup,
    /// Concurrent changes invalidated the request's plan each time that it was made.
    #[error("the resources of this request are being modified concurrently; try again")]
    Conflict,
    /// The broker could not provide something that the planner needs from outside the catalog (see
    /// [`Facts`](crate::Facts)), such as random bytes or the encryption of a secret.
    #[error("{}", .0.text)]
    NoFact(Box<Fault>),
}

impl Error {
    /// Checks that a request's mode accepts all of its impacts, the destructive effects of the
    /// request.
    ///
    /// # Errors
    /// [`Error::ConfirmationRequired`], which lists all impacts, including the accepted ones.
    pub fn unless_accepted(mode: &Mode, impacts: Vec<Impact>) -> Result<(), Self> {
        if impacts.iter().all(|impact| mode.accepts(impact)) {
            Ok(())
        } else {
            Err(Self::ConfirmationRequired(impacts))
        }
    }
}

/// Returns the CLI flag that accepts these impacts.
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
