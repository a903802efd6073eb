//! Errors of the client, and how to act on them.

use logmill_model::ShardId;
use logmill_wire::{ErrorCode, Fault};

use crate::Fingerprint;

/// Why a request failed, or may have failed.
///
/// Act on [`is_retryable`](Self::is_retryable) and
/// [`has_no_side_effects`](Self::has_no_side_effects), or on [`code`](Self::code); the text is for
/// humans. The client has already retried failures caused by a lost connection, within the time set
/// in its options. Only idempotent producers resend requests that may have had an effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The broker rejected the request.
    #[error("{code}: {text}")]
    Rejected {
        /// The error code.
        code: ErrorCode,
        /// Index of the record or change that caused the rejection, if any.
        index: Option<u32>,
        /// Whether the same request may succeed later, unchanged.
        retryable: bool,
        /// Whether the request certainly had no effect.
        no_side_effects: bool,
        /// What failed, why, and what to do.
        text: String,
        /// For [`ErrorCode::ConfirmationRequired`], the impacts to [accept](crate::Mode::accepting).
        impacts: Vec<logmill_wire::Impact>,
    },
    /// The connection was lost before the response arrived: the request may have been applied. A
    /// batch is appended completely or not at all, but a request that takes several commits, such as
    /// a redrive to several lanes, may have been applied in part.
    #[error(
        "the outcome is unknown: {reason}; it may have been applied; read back before sending it again"
    )]
    OutcomeUnknown {
        /// Why there is no reply.
        reason: String,
    },
    /// The connection was lost before the request was sent.
    #[error("not connected: {}{reason}; connect again", code.map_or_else(String::new, |code| format!("{code}: ")))]
    Disconnected {
        /// The broker's code for closing the connection, if any.
        code: Option<ErrorCode>,
        /// Why the connection was lost.
        reason: String,
    },
    /// Connecting failed.
    #[error("cannot connect to the broker at {address} ({origin}): {reason}")]
    Connect {
        /// The broker's address.
        address: String,
        /// Where the address comes from: a file or an option.
        origin: String,
        /// Why it failed.
        reason: String,
        /// Whether one end rejected the other, because of the certificate or the protocol version.
        is_rejected: bool,
    },
    /// The broker's certificate is not the trusted one.
    #[error(
        "the broker at {address} presented certificate {found}, expected {expected}; does the connection file belong to another broker?"
    )]
    Fingerprint {
        /// The broker's address.
        address: String,
        /// The trusted certificate.
        expected: Fingerprint,
        /// The broker's certificate.
        found: Fingerprint,
    },
    /// No broker address was given or found.
    #[error(
        "no broker found: start one with `logmill dev` or `logmill serve`, or specify its data directory with --connect or LOGMILL_CONNECT"
    )]
    NoBroker,
    /// The broker of a connection file is not running. It did not remove the file, so the process
    /// or the machine was killed.
    #[error(
        "no broker found: the broker in {path} is no longer running at {address}; restart it, or specify another with --connect or LOGMILL_CONNECT"
    )]
    BrokerStopped {
        /// The broker's last address.
        address: String,
        /// The file.
        path: String,
    },
    /// A connection file cannot be used.
    #[error("cannot use the connection file {path}: {what}")]
    ConnectionFile {
        /// The file.
        path: String,
        /// What is wrong with it.
        what: String,
    },
    /// Invalid options or arguments.
    #[error("{0}")]
    Options(String),
    /// A record or batch is invalid, and was not sent.
    #[error(transparent)]
    Invalid(#[from] logmill_model::Error),
    /// The topic does not have this partition, and the record was not sent.
    #[error("the topic has no partition {partition}; it has {partitions}, numbered from 0")]
    NoSuchPartition {
        /// The requested partition.
        partition: u32,
        /// The topic's number of partitions.
        partitions: u32,
    },
    /// The broker violated the protocol.
    #[error("protocol violation by the broker: {0}")]
    Protocol(String),
}

impl Error {
    /// The broker's error code, if any.
    #[must_use]
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Rejected { code, .. } => Some(*code),
            Self::Disconnected { code, .. } => *code,
            Self::OutcomeUnknown { .. } => Some(ErrorCode::Unknown),
            _ => None,
        }
    }

    /// Whether the same request may succeed later, unchanged. If
    /// [`has_no_side_effects`](Self::has_no_side_effects) is false, retrying it may apply it
    /// twice.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Rejected { retryable, .. } => *retryable,
            Self::Disconnected { code, .. } => code.is_none_or(ErrorCode::is_retryable),
            Self::Connect { is_rejected, .. } => !is_rejected,
            Self::BrokerStopped { .. } => true,
            _ => false,
        }
    }

    /// Whether a request that is safe to repeat should be repeated. Besides retryable errors, this
    /// includes those of a broker whose storage fails. Denial, deletion and fencing are permanent.
    pub(crate) fn is_transient(&self) -> bool {
        self.is_retryable() || matches!(self.code(), Some(ErrorCode::Unknown | ErrorCode::Internal))
    }

    /// Whether the request certainly had no effect.
    #[must_use]
    pub fn has_no_side_effects(&self) -> bool {
        match self {
            Self::Rejected { no_side_effects, .. } => *no_side_effects,
            Self::OutcomeUnknown { .. } | Self::Protocol(_) => false,
            _ => true,
        }
    }

    /// The shard that has the topic or deployment, if it is another one.
    pub(crate) fn shard(&self) -> Option<ShardId> {
        match self {
            Self::Rejected { code: ErrorCode::OtherShard, index, .. } => {
                index.and_then(|shard| u16::try_from(shard).ok()).map(ShardId)
            }
            _ => None,
        }
    }

    /// The record that caused the rejection of its batch.
    pub(crate) fn rejected_record(&self) -> Option<u32> {
        match self {
            Self::Rejected { code: ErrorCode::OtherShard, .. } => None,
            Self::Rejected { index, no_side_effects: true, .. } => *index,
            _ => None,
        }
    }

    /// The error of the other records in a batch that was rejected because of one record.
    pub(crate) fn for_neighbor(&self) -> Self {
        match self.clone() {
            Self::Rejected { code, text, .. } => Self::Rejected {
                code,
                index: None,
                impacts: Vec::new(),
                retryable: true,
                no_side_effects: true,
                text: format!(
                    "not appended, because another record of its batch was rejected; send it again ({text})"
                ),
            },
            other => other,
        }
    }

    /// Whether a new connection may help: this one was lost or could not be made, the broker was
    /// shutting down, the shard had no owner or the token was altered, before the request had any
    /// effect.
    pub(crate) fn is_connection_error(&self) -> bool {
        match self {
            Self::Disconnected { .. } | Self::Connect { .. } => self.is_retryable(),
            Self::Rejected { code, no_side_effects, .. } => {
                matches!(
                    code,
                    ErrorCode::ShuttingDown | ErrorCode::NotOwner | ErrorCode::RightsChanged
                ) && *no_side_effects
            }
            _ => false,
        }
    }

    /// The error of unsent requests when the stream ends with this error.
    pub(crate) fn for_unsent(&self) -> Self {
        match self {
            Self::Disconnected { .. } => self.clone(),
            Self::Rejected { code, text, .. } => {
                Self::Disconnected { code: Some(*code), reason: text.clone() }
            }
            other => Self::Disconnected { code: other.code(), reason: other.to_string() },
        }
    }

    /// The error of in-flight requests when the stream ends with this error. A fault that ends a
    /// stream comes after the replies to everything that the broker accepted.
    pub(crate) fn for_in_flight(&self) -> Self {
        let reason = match self {
            Self::Rejected { no_side_effects: true, .. } => return self.for_unsent(),
            Self::Disconnected { code: Some(code), reason } => format!("{code}: {reason}"),
            Self::Disconnected { code: None, reason } => reason.clone(),
            other => other.to_string(),
        };
        Self::OutcomeUnknown { reason }
    }
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Self {
        let Fault { code, index, retryable, no_side_effects, text, impacts, .. } = fault;
        Self::Rejected { code, index, retryable, no_side_effects, text, impacts }
    }
}

impl From<logmill_wire::Error> for Error {
    fn from(error: logmill_wire::Error) -> Self {
        Self::Protocol(error.to_string())
    }
}

impl From<quinn::ConnectionError> for Error {
    fn from(error: quinn::ConnectionError) -> Self {
        let close = match error {
            quinn::ConnectionError::ApplicationClosed(close) => close,
            quinn::ConnectionError::LocallyClosed => {
                let reason = "the broker stopped responding, or the client was closed".into();
                return Self::Disconnected { code: None, reason };
            }
            other => return Self::Disconnected { code: None, reason: other.to_string() },
        };
        let code = u16::try_from(close.error_code.into_inner()).ok().filter(|number| *number != 0);
        let text = String::from_utf8_lossy(&close.reason);
        let code = code.map(ErrorCode::from_number);
        let reason = match code {
            Some(_) if !text.is_empty() => text.into_owned(),
            _ => "the broker closed the connection".to_owned(),
        };
        Self::Disconnected { code, reason }
    }
}

fn stream_reset(code: quinn::VarInt) -> Error {
    let code = u16::try_from(code.into_inner()).ok().filter(|number| *number != 0);
    let code = code.map(ErrorCode::from_number);
    Error::Disconnected { code, reason: "the broker reset the stream".to_owned() }
}

impl From<quinn::ReadError> for Error {
    fn from(error: quinn::ReadError) -> Self {
        match error {
            quinn::ReadError::ConnectionLost(error) => error.into(),
            quinn::ReadError::Reset(code) => stream_reset(code),
            other => Self::Disconnected { code: None, reason: other.to_string() },
        }
    }
}

impl From<quinn::WriteError> for Error {
    fn from(error: quinn::WriteError) -> Self {
        match error {
            quinn::WriteError::ConnectionLost(error) => error.into(),
            quinn::WriteError::Stopped(code) => stream_reset(code),
            other => Self::Disconnected { code: None, reason: other.to_string() },
        }
    }
}
