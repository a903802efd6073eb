//! The table of internal topics, in which the broker stores its own state.
//!
//! A *view* is the in-memory state that the broker builds by applying the records of an internal
//! topic in order.

/// Calls the macro `$with` with the table of internal topics. Each row starts with the topic's ID,
/// the name of the constant for that ID, and the topic's name.
///
/// - The topics under `broker` have one partition and are compacted. Their rows end with the field
///   and the type of their view.
/// - The topics under `consumer` have one partition for each consumer, and are either compacted or
///   expire. Their rows also name the function that returns this partition.
/// - The topics under `log` have one partition and no view, and are trimmed.
#[macro_export]
macro_rules! internal_topics {
    ($with:ident) => {
        $with! {
            broker {
                /// `_catalog`: topics and deployments.
                1 CATALOG "_catalog" catalog: Catalog,
                /// `_cursors`: the cursor of each lane, with its counts and parked records.
                2 CURSORS "_cursors" cursors: Cursors,
                /// `_segments`: which files hold the log, and where partitions start.
                3 SEGMENTS "_segments" segments: Segments,
                /// `_producers`: the producers, and the last batches of each.
                4 PRODUCERS "_producers" producers: Producers,
                /// `_letters`: which dead letters were redriven or purged.
                7 DEAD_LETTERS "_letters" dead_letters: DeadLetterIndex,
                /// `_replays`: the replays, their progress, and their differences.
                9 REPLAYS "_replays" replays: Replays,
                /// `_groups`: the offsets that consumer groups have committed.
                10 GROUPS "_groups" groups: Groups,
                /// `_tokens`: tokens and their rights.
                11 TOKENS "_tokens" tokens: Tokens,
                /// `_schedules`: delayed records and cron entries.
                14 SCHEDULES "_schedules" schedules: Schedules,
                /// `__transaction_state`: the transactions of Kafka producers. It has Kafka's name.
                15 TRANSACTIONS "__transaction_state" transactions: Transactions,
                /// `_discards`: the records that clients have discarded.
                18 DISCARDS "_discards" discards: Discards,
                /// `_erasures`: the record keys that users have erased.
                19 ERASURES "_erasures" erasures: Erasures,
            }
            consumer {
                /// `_claims`: the idempotency keys that a consumer has claimed.
                5 CLAIMS "_claims" claims_of compacted: false,
                /// `_keys`: the idempotency keys of a consumer, or of a topic with a dedupe window,
                /// saved in bulk so that recovery need not read the records that they came from.
                16 KEYS "_keys" keys_of compacted: false,
                /// `_state`: the keys and values of a consumer's module.
                6 STATE "_state" state_of compacted: true,
                /// `_decisions`: the outcome of each attempt at a record.
                8 DECISIONS "_decisions" decisions_of compacted: false,
                /// `_requests`: HTTP requests from a consumer's module.
                13 REQUESTS "_requests" requests_of compacted: false,
                /// `_repairs`: the changes that repairs have made to a consumer's history.
                0 REPAIRS "_repairs" repairs_of compacted: false,
            }
            log {
                /// `_audit`: administrative changes and denied requests.
                12 AUDIT "_audit",
                /// `_copies`: the records whose copies by bindings were too large for their commit.
                /// They stay here until later commits have written those copies.
                17 COPIES "_copies",
            }
        }
    };
}
