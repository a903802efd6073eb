//! Error codes of the protocol, with stable numbers.

use std::fmt;

/// Declares [`ErrorCode`] from rows of a variant, its number, its name, whether a retry may succeed
/// (`retry` or `no_retry`), and whether the request may have had an effect (`unknown` or
/// `no_effect`). The doc comment of a row is also the code's description for users.
macro_rules! codes {
    ($($(#[doc = $doc:literal])* $name:ident = $number:literal $text:literal $retry:ident $effects:ident;)*) => {
        /// The reason for a fault. Numbers are stable and never reused.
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

            /// The code's meaning: one paragraph of Markdown.
            pub fn description(self) -> &'static str {
                match self {
                    $(Self::$name => concat!($($doc),*).trim_start(),)*
                    Self::Unlisted(_) => "The code is unknown to this version.",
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
    /// The token is missing, invalid, expired or revoked.
    Unauthenticated = 1 "unauthenticated" no_retry no_effect;
    /// The request violates the protocol or is invalid.
    BadRequest = 2 "bad request" no_retry no_effect;
    /// The broker does not support the client's protocol version.
    UnsupportedVersion = 3 "unsupported version" no_retry no_effect;
    /// The broker has reached a limit on concurrent requests, streams or bytes, or a memory budget.
    Overloaded = 4 "overloaded" retry no_effect;
    /// The broker is stopping and accepts no new work.
    ShuttingDown = 5 "shutting down" retry no_effect;
    /// An internal error; the broker's log has the details.
    Internal = 6 "internal" no_retry unknown;
    /// The broker stopped with the request in flight. Each of its commits was applied completely or
    /// not at all: a produce is one commit, but a redrive or a queue purge may be several. Read
    /// back to determine the outcome.
    Unknown = 7 "unknown" no_retry unknown;
    /// The broker's disk is full.
    DiskFull = 8 "disk full" retry no_effect;
    /// The requested records are corrupt on disk.
    Corrupt = 9 "corrupt" no_retry no_effect;
    /// The name is invalid for a topic or deployment.
    BadName = 10 "bad name" no_retry no_effect;
    /// The topic does not exist.
    UnknownTopic = 11 "unknown topic" no_retry no_effect;
    /// The topic does not have this partition.
    UnknownPartition = 12 "unknown partition" no_retry no_effect;
    /// The topic already exists.
    TopicExists = 13 "topic exists" no_retry no_effect;
    /// A deployment reads or writes the topic.
    TopicInUse = 14 "topic in use" no_retry no_effect;
    /// The partition does not have this offset; the message has its range.
    OffsetOutOfRange = 15 "offset out of range" no_retry no_effect;
    /// A partition is at its topic's `retention_bytes`, and `on_full` is `reject`.
    TopicFull = 16 "topic full" retry no_effect;
    /// A partition does not end at the expected offset; the message has its end.
    EndMoved = 17 "end moved" no_retry no_effect;
    /// The topic was deleted and created again since it was last read, so there is no offset to
    /// resume at.
    TopicReplaced = 18 "topic replaced" no_retry no_effect;
    /// A batch has an invalid layout: a wrong count or length, gaps in its deltas, or records that
    /// do not decompress to the size in its header.
    MalformedBatch = 20 "malformed batch" no_retry no_effect;
    /// A batch does not match its checksum: it was damaged in transit.
    Checksum = 21 "checksum" retry no_effect;
    /// A batch exceeds `batch_bytes_max`, as sent or decompressed.
    BatchTooLarge = 22 "batch too large" no_retry no_effect;
    /// The value of a record exceeds its topic's `max_record_bytes`, or its key and headers 1 MiB; the error has the record's index.
    RecordTooLarge = 23 "record too large" no_retry no_effect;
    /// A header name begins with `dlq-` or `logmill-`; the error has the record's index.
    ReservedHeader = 24 "reserved header" no_retry no_effect;
    /// A router failed on a record, or has no route for it and its deployment rejects such records;
    /// the error has the record's index.
    RouterRejected = 25 "router refused batch" no_retry no_effect;
    /// A router of the topic is compiling, paused or failed.
    RouterNotReady = 26 "router not ready" retry no_effect;
    /// The deployment does not exist.
    UnknownDeployment = 30 "unknown deployment" no_retry no_effect;
    /// No module with this digest was uploaded.
    UnknownModule = 31 "unknown module" no_retry no_effect;
    /// The module is not a component, exports no world, has an import that is not granted, or is
    /// too large; the message has the reason.
    ModuleRejected = 32 "module refused" no_retry no_effect;
    /// The deployment's settings are incompatible; the message has the reason.
    DeploymentRejected = 33 "deployment refused" no_retry no_effect;
    /// The filter of a subscription failed on a record; the subscription ends.
    FilterFailed = 34 "filter failed" no_retry no_effect;
    /// The filter of a subscription is compiling, paused or failed.
    FilterNotReady = 35 "filter not ready" retry no_effect;
    /// No broker owns the shard at the moment.
    NotOwner = 40 "not owner" retry no_effect;
    /// Another client registered the producer's name again.
    Fenced = 41 "fenced" no_retry no_effect;
    /// The producer never registered, or was idle for 7 days. Register it again.
    UnknownProducer = 42 "unknown producer" no_retry no_effect;
    /// A batch does not follow the producer's last one in the partition; the message has the last
    /// sequence number.
    SequenceGap = 43 "sequence gap" no_retry no_effect;
    /// A batch was already appended, but its position is no longer known.
    Duplicate = 44 "duplicate" no_retry no_effect;
    /// The token does not permit this operation; the message names the missing right.
    Forbidden = 45 "forbidden" no_retry no_effect;
    /// The group member is unknown, or another member has its partition. Poll for the assignment
    /// again.
    NotMember = 46 "not a member" no_retry no_effect;
    /// The group has neither members nor committed offsets.
    UnknownGroup = 47 "unknown group" no_retry no_effect;
    /// The topic or deployment is in another shard, whose number is the index of the error. Connect
    /// to that shard and repeat the request there.
    OtherShard = 48 "other shard" retry no_effect;
    /// The request has a destructive side effect, which the message states. Repeat it with a `mode`
    /// that accepts its impacts, or with `replace` for a token.
    ConfirmationRequired = 49 "confirmation required" no_retry no_effect;
    /// The group has members.
    GroupInUse = 50 "group in use" no_retry no_effect;
    /// A quota of the token does not allow the change.
    QuotaExceeded = 51 "quota exceeded" no_retry no_effect;
    /// The token was altered after the client authenticated. Reconnect to get its new rights.
    RightsChanged = 52 "rights changed" retry no_effect;
    /// The lease has expired or was already settled. Only HTTP reports this as an error;
    /// `queue.poll` reports it as an outcome.
    LeaseLost = 53 "lease lost" no_retry no_effect;
    /// The module's state is being loaded or repaired, or other data is temporarily unavailable.
    Unavailable = 54 "unavailable" retry no_effect;
    /// The record had no final outcome when the wait ended.
    NotProcessed = 55 "not processed" retry no_effect;
    /// The module's state does not have the key. Only HTTP reports this as an error; `state.read`
    /// returns an empty page.
    UnknownKey = 56 "unknown key" no_retry no_effect;
    /// The awaited record was dead-lettered, or dropped without a call, so the module's state does not
    /// include it.
    RecordFailed = 57 "record failed" no_retry no_effect;
    /// The request does not fit the state of its transaction. Only Kafka clients have transactions.
    TransactionState = 58 "transaction state" no_retry no_effect;
    /// The queue is exclusive to another connection. Records can still be produced to its topic.
    QueueLocked = 59 "queue locked" no_retry no_effect;
    /// The queue has an exclusive consumer, or has consumers and so cannot get an exclusive one.
    ConsumerConflict = 60 "consumer conflict" no_retry no_effect;
    /// The `Idempotency-Key` of an HTTP request was already used for a record with another key or value.
    IdempotencyKeyReused = 61 "idempotency key reused" no_retry no_effect;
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
