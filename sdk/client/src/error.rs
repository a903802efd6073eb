//! Errors of the client, and how to act on them.

use logmill_model::ShardId;
use logmill_wire::{ErrorCode, Fault};

use crate::Fingerprint;

/// The reason that a request failed, or may have failed.
///
/// Act on [`is_retryable`](Self::is_retryable) and
/// [`has_no_side_effects`](Self::has_no_side_effects), or on [`code`](Self::code); the text is for
/// humans. The client has already retried failures caused by a lost connection, within the time set
/// in its options. Only idempotent producers resend requests that may have had an effect.
///
/// ```
/// use logmill_client::Error;
///
/// fn advice(error: &Error) -> &'static str {
///     if !error.has_no_side_effects() {
///         "check whether the request was applied"
///     } else if error.is_retryable() {
///         "send the request again later"
///     } else {
///         "change the request"
///     }
/// }
///
/// assert_eq!(advice(&Error::NoSuchPartition { partition: 4, partitions: 2 }), "change the request");
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The broker rejected the request.
    #[error("{code}: {text}")]
    Rejected {
        /// The broker's code for the cause of the rejection.
        code: ErrorCode,
        /// The index of the record or change in the request that caused the rejection, if any. For
        /// [`ErrorCode::OtherShard`], it is instead the number of the shard to send the request to.
        index: Option<u32>,
        /// Whether the same request may succeed later, unchanged.
        retryable: bool,
        /// Whether the request certainly had no effect.
        no_side_effects: bool,
        /// A human-readable message that says what failed, why, and what to do.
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
        /// The reason that no response arrived.
        reason: String,
    },
    /// The connection was lost before the request was sent.
    #[error("not connected: {}{reason}; connect again", code.map_or_else(String::new, |code| format!("{code}: ")))]
    Disconnected {
        /// The broker's code for closing the connection, if any.
        code: Option<ErrorCode>,
        /// The reason that the connection was lost.
        reason: String,
    },
    /// The client could not establish a connection to the broker.
    #[error("cannot connect to the broker at {address} ({origin}): {reason}")]
    Connect {
        /// The broker's address.
        address: String,
        /// The source of the address, such as a connection file or a flag.
        origin: String,
        /// The reason that connecting failed.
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
        /// The fingerprint that the client trusts.
        expected: Fingerprint,
        /// The fingerprint of the certificate that the broker presented.
        found: Fingerprint,
    },
    /// No broker address was given or found.
    #[error(
        "no broker found: start one with `logmill dev` or `logmill serve`, or specify its data directory with --connect or LOGMILL_CONNECT"
    )]
    NoBroker,
    /// A connection file was found, but its broker is not running. The broker did not remove the
    /// file, so its process or the machine was killed.
    #[error(
        "no broker found: the broker in {path} is no longer running at {address}; restart it, or specify another with --connect or LOGMILL_CONNECT"
    )]
    BrokerStopped {
        /// The broker's last address.
        address: String,
        /// The path of the connection file.
        path: String,
    },
    /// A connection file cannot be used.
    #[error("cannot use the connection file {path}: {what}")]
    ConnectionFile {
        /// The path of the connection file.
        path: String,
        /// The problem with the file.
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
    /// Returns the broker's error code, or `None` for an error that has none.
    /// [`Error::OutcomeUnknown`] has [`ErrorCode::Unknown`].
    #[must_use]
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Rejected { code, .. } => Some(*code),
            Self::Disconnected { code, .. } => *code,
            Self::OutcomeUnknown { .. } => Some(ErrorCode::Unknown),
            _ => None,
        }
    }

    /// Returns whether the same request may succeed later, unchanged. If
    /// [`has_no_side_effects`](Self::has_no_side_effects) is false, retrying the request may apply
    /// it twice.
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

    /// Returns whether a request that is safe to repeat should be repeated after this error.
    /// Besides retryable errors, this includes those of a broker whose storage fails. Denial,
    /// deletion and fencing are permanent.
    pub(crate) fn is_transient(&self) -> bool {
        self.is_retryable() || matches!(self.code(), Some(ErrorCode::Unknown | ErrorCode::Internal))
    }

    /// Returns whether the failed request certainly had no effect.
    #[must_use]
    pub fn has_no_side_effects(&self) -> bool {
        match self {
            Self::Rejected { no_side_effects, .. } => *no_side_effects,
            Self::OutcomeUnknown { .. } | Self::Protocol(_) => false,
            _ => true,
        }
    }

    /// Returns the shard that the broker redirects the request to, if the topic or deployment is in
    /// another one.
    pub(crate) fn shard(&self) -> Option<ShardId> {
        match self {
            Self::Rejected { code: ErrorCode::OtherShard, index, .. } => {
                index.and_then(|shard| u16::try_from(shard).ok()).map(ShardId)
            }
            _ => None,
        }
    }

    /// Returns the index of the record that caused the rejection of its batch, if the error names
    /// one and the batch had no effect.
    pub(crate) fn rejected_record(&self) -> Option<u32> {
        match self {
            Self::Rejected { code: ErrorCode::OtherShard, .. } => None,
            Self::Rejected { index, no_side_effects: true, .. } => *index,
            _ => None,
        }
    }

    /// Converts the rejection of one record into the error for the other records of its batch,
    /// which may be sent again.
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

    /// Returns whether the request had no effect, and may succeed on a new connection. That is so
    /// if the connection was lost or could not be made, the broker was shutting down or did not own
    /// the shard, or the token was altered.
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

    /// Converts the error that ended a stream into the error for the requests that were not yet
    /// sent on it.
    pub(crate) fn for_unsent(&self) -> Self {
        match self {
            Self::Disconnected { .. } => self.clone(),
            Self::Rejected { code, text, .. } => {
                Self::Disconnected { code: Some(*code), reason: text.clone() }
            }
            other => Self::Disconnected { code: other.code(), reason: other.to_string() },
        }
    }

    /// Converts the error that ended a stream into the error for the requests that had no response
    /// on it yet. Their outcome is unknown, unless the broker ended the stream with a fault without
    /// side effects: such a fault follows the responses to everything that the broker accepted.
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

        let code = to_error_code(close.error_code);
        let text = String::from_utf8_lossy(&close.reason);
        let reason = match code {
            Some(_) if !text.is_empty() => text.into_owned(),
            _ => "the broker closed the connection".to_owned(),
        };
        Self::Disconnected { code, reason }
    }
}

/// Converts the code with which the broker has closed a connection or reset a stream. Returns `None`
/// for 0, which is a regular close, and for a number that is too large.
fn to_error_code(code: quinn::VarInt) -> Option<ErrorCode> {
    match u16::try_from(code.into_inner()) {
        Ok(0) | Err(_) => None,
        Ok(number) => Some(ErrorCode::from_number(number)),
    }
}

fn stream_reset(code: quinn::VarInt) -> Error {
    Error::Disconnected {
        code: to_error_code(code),
        reason: "the broker reset the stream".to_owned(),
    }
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
