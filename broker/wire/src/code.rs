//! Error codes of the protocol, with stable numbers.

use std::fmt;

macro_rules! codes {
    ($($(#[doc = $doc:literal])* $name:ident = $number:literal $text:literal $retry:ident $effects:ident;)*) => {
        /// The reason for a fault. Numbers are stable; `PROTOCOL.md` has their meaning.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum ErrorCode {
            $($(#[doc = $doc])* $name,)*
            /// A code unknown to this version; the fault's own flags say how to act on it.
            Unlisted(u16),
        }

        impl ErrorCode {
            /// All codes known to this version, by number.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The code with this number.
            pub fn from_number(number: u16) -> Self {
                match number {
                    $($number => Self::$name,)*
                    _ => Self::Unlisted(number),
                }
            }

            /// The code's number on the wire.
            pub fn number(self) -> u16 {
                match self {
                    $(Self::$name => $number,)*
                    Self::Unlisted(number) => number,
                }
            }

            /// The code's name in documentation and messages.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                    Self::Unlisted(_) => "unlisted error",
                }
            }

            /// Whether the same request may succeed later, unchanged.
            pub fn is_retryable(self) -> bool {
                match self {
                    $(Self::$name => codes!(@ $retry),)*
                    Self::Unlisted(_) => false,
                }
            }

            /// Whether the request certainly had no effect.
            pub fn has_no_side_effects(self) -> bool {
                match self {
                    $(Self::$name => codes!(@ $effects),)*
                    Self::Unlisted(_) => false,
                }
            }
        }
    };
    (@ retry) => { true };
    (@ no_retry) => { false };
    (@ no_effect) => { true };
    (@ unknown) => { false };
}

codes! {
    /// The token is invalid.
    Unauthenticated = 1 "unauthenticated" no_retry no_effect;
    /// The request violates the protocol or is invalid.
    BadRequest = 2 "bad request" no_retry no_effect;
    /// The broker does not support the client's version.
    UnsupportedVersion = 3 "unsupported version" no_retry no_effect;
    /// The broker has reached a limit on concurrent work.
    Overloaded = 4 "overloaded" retry no_effect;
    /// The broker is stopping.
    ShuttingDown = 5 "shutting down" retry no_effect;
    /// An internal error.
    Internal = 6 "internal" no_retry unknown;
    /// The outcome is unknown; only reading back can determine it.
    Unknown = 7 "unknown" no_retry unknown;
    /// The disk is full.
    DiskFull = 8 "disk full" retry no_effect;
    /// The requested records are corrupt on disk.
    Corrupt = 9 "corrupt" no_retry no_effect;
    /// Invalid name for a topic or deployment.
    BadName = 10 "bad name" no_retry no_effect;
    /// The topic does not exist.
    UnknownTopic = 11 "unknown topic" no_retry no_effect;
    /// The topic does not have this partition.
    UnknownPartition = 12 "unknown partition" no_retry no_effect;
    /// The topic already exists.
    TopicExists = 13 "topic exists" no_retry no_effect;
    /// A deployment reads or writes the topic.
    TopicInUse = 14 "topic in use" no_retry no_effect;
    /// The partition does not have this offset.
    OffsetOutOfRange = 15 "offset out of range" no_retry no_effect;
    /// A partition is at its topic's `retention_bytes`, and the policy is to reject records.
    TopicFull = 16 "topic full" retry no_effect;
    /// A partition does not end at the expected offset.
    EndMoved = 17 "end moved" no_retry no_effect;
    /// The topic was deleted and created again since it was last read.
    TopicReplaced = 18 "topic replaced" no_retry no_effect;
    /// A batch has an invalid layout.
    MalformedBatch = 20 "malformed batch" no_retry no_effect;
    /// A batch does not match its checksum.
    Checksum = 21 "checksum" retry no_effect;
    /// A batch exceeds the size limit.
    BatchTooLarge = 22 "batch too large" no_retry no_effect;
    /// A record exceeds the size limit.
    RecordTooLarge = 23 "record too large" no_retry no_effect;
    /// A record has a header with a reserved name.
    ReservedHeader = 24 "reserved header" no_retry no_effect;
    /// A router rejected a record, or failed on it.
    RouterRejected = 25 "router refused batch" no_retry no_effect;
    /// A router of the topic is compiling, paused or failed.
    RouterNotReady = 26 "router not ready" retry no_effect;
    /// The deployment does not exist.
    UnknownDeployment = 30 "unknown deployment" no_retry no_effect;
    /// No module with this digest was uploaded.
    UnknownModule = 31 "unknown module" no_retry no_effect;
    /// The broker cannot run the uploaded module; the text has the reason.
    ModuleRejected = 32 "module refused" no_retry no_effect;
    /// The deployment's settings are incompatible; the text has the reason.
    DeploymentRejected = 33 "deployment refused" no_retry no_effect;
    /// The filter of a subscription failed on a record.
    FilterFailed = 34 "filter failed" no_retry no_effect;
    /// The filter of a subscription is compiling, paused or failed.
    FilterNotReady = 35 "filter not ready" retry no_effect;
    /// Reserved: another broker owns the shard.
    NotOwner = 40 "not owner" retry no_effect;
    /// Another client registered the producer's name again, or (reserved) the shard has a newer
    /// owner.
    Fenced = 41 "fenced" no_retry no_effect;
    /// The producer never registered, or was idle for too long.
    UnknownProducer = 42 "unknown producer" no_retry no_effect;
    /// A batch does not follow the producer's last one.
    SequenceGap = 43 "sequence gap" no_retry no_effect;
    /// A batch was already appended, but its position is no longer known.
    Duplicate = 44 "duplicate" no_retry no_effect;
    /// The token does not permit this operation.
    Forbidden = 45 "forbidden" no_retry no_effect;
    /// A group member has lost its partitions and must poll for its assignment before it continues.
    NotMember = 46 "not a member" no_retry no_effect;
    /// The group does not exist.
    UnknownGroup = 47 "unknown group" no_retry no_effect;
    /// The topic or deployment is in another shard, whose number is the index of the fault.
    OtherShard = 48 "other shard" retry no_effect;
    /// The request has a destructive side effect, which the text states. Repeat it with confirmation.
    ConfirmationRequired = 49 "confirmation required" no_retry no_effect;
    /// The group has members.
    GroupInUse = 50 "group in use" no_retry no_effect;
    /// A quota of the token does not allow the change.
    QuotaExceeded = 51 "quota exceeded" no_retry no_effect;
    /// The token is still valid, but has other rights than when the client authenticated.
    RightsChanged = 52 "rights changed" retry no_effect;
    /// The lease has expired or was already settled. Only HTTP reports this as an error.
    LeaseLost = 53 "lease lost" no_retry no_effect;
}

impl ErrorCode {
    /// The side effect in the text of a [`ConfirmationRequired`](Self::ConfirmationRequired), as a verb
    /// phrase for a prompt.
    pub fn consequence(text: &str) -> &str {
        text.rsplit_once("; ").map_or(text, |(effect, _)| effect).trim_start_matches("this would ")
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unlisted(number) => write!(f, "error {number}"),
            _ => f.write_str(self.name()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn a_code_is_its_number() {
        let mut numbers = HashSet::new();
        for code in ErrorCode::ALL {
            assert_eq!(ErrorCode::from_number(code.number()), *code);
            assert!(numbers.insert(code.number()), "{code}");
        }
        for number in 0..=u16::MAX {
            assert_eq!(ErrorCode::from_number(number).number(), number);
        }
    }

    #[test]
    fn a_retry_is_advised_only_where_nothing_happened() {
        for code in ErrorCode::ALL {
            assert!(!code.is_retryable() || code.has_no_side_effects(), "{code}");
        }
    }
}
