//! A topic's rules apply to every write, and each stored record has exactly one cause.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Model;
use super::deployments::Letter;
use super::topics::{Commit, Content, Position, Stored};
use crate::feature::Feature;
use crate::operation::DEDUPE_MS;
use crate::violation::{Checked, ensure};

/// A record that the broker has undertaken to write.
#[derive(Debug, Clone)]
pub(crate) struct Write {
    pub(crate) topic: usize,
    pub(crate) content: Content,
    pub(crate) cause: Cause,
    /// Whether dedupe windows neither drop nor remember it, or its copies.
    pub(crate) is_exempt: bool,
    /// The writes of one sequence keep their order within a partition.
    pub(crate) sequence: Option<String>,
    /// The partition and offset that the broker has acknowledged.
    pub(crate) acknowledged: Option<(u32, u64)>,
    /// Whether its outcome is unknown. All such writes are one commit.
    pub(crate) is_unknown: bool,
    /// The deployment that may redrive it, and what that would restore.
    pub(crate) letter: Option<(String, Letter)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    Produced,
    Delayed,
    Cron,
    Output,
    DeadLetter,
    Edit,
    Routed,
    /// The route of a queue for its failed records.
    RoutedFailure,
}

impl Write {
    pub(crate) fn new(topic: usize, content: Content, cause: Cause) -> Self {
        let is_exempt =
            matches!(cause, Cause::DeadLetter | Cause::Edit | Cause::Routed | Cause::RoutedFailure);
        Self {
            topic,
            content,
            cause,
            is_exempt,
            sequence: None,
            acknowledged: None,
            is_unknown: false,
            letter: None,
        }
    }

    pub(super) fn is(&self, topic: usize, found: &Content) -> bool {
        let expected = &self.content;
        // The broker chooses the key of a request.
        topic == self.topic
            && (&found.value, &found.letter) == (&expected.value, &expected.letter)
            && (found.key == expected.key || expected.key.is_empty())
            && found.idempotency_key == expected.idempotency_key
            && (found.ttl, found.data) == (expected.ttl, expected.data)
            && (&found.via, &found.deaths) == (&expected.via, &expected.deaths)
    }
}

/// The new records of a snapshot, while their causes are being found.
#[derive(Default)]
struct Accounts {
    unexplained: Vec<(Position, Stored)>,
    /// The records to which a dedupe window applies.
    checked: Vec<(Position, Stored, String)>,
    /// The writes that must have been duplicates.
    missing: Vec<(Write, String)>,
    /// The last offset of each sequence in each partition.
    sequences: BTreeMap<(String, usize, u32), u64>,
}

impl Model {
    pub(super) fn account_for(&mut self, appended: Vec<(Position, Stored)>) -> Checked {
        let mut writes = std::mem::take(&mut self.writes);
        let is_stored = |write: &Write| {
            appended.iter().any(|(at, found)| match self.layout.route_only[write.topic] {
                // A client's values are unique, and a router only adds a prefix.
                true => found.content.value.ends_with(&write.content.value),
                false => write.is(at.topic, &found.content),
            })
        };
        if !writes.iter().any(|write| write.is_unknown && is_stored(write)) {
            writes.retain(|write| !write.is_unknown);
        }
        writes.retain(|write| !self.may_repeat_explicit_key(write) || is_stored(write));
        // A copy is found by its commit, so copies are claimed before records that only look the same.
        writes.sort_by_key(|write| write.topic);
        let mut accounts = Accounts { unexplained: appended, ..Accounts::default() };
        for write in writes {
            self.follow(&write, None, &mut accounts)?;
        }
        self.check_duplicates(&mut accounts)?;
        let unexplained = accounts.unexplained.first();
        ensure!(unexplained.is_none(), "each record has exactly one cause", "{unexplained:?}");
        Ok(())
    }

    /// Whether a topic without a dedupe window may drop a delayed record, because it remembers its
    /// key. The other records of clients are produced as by a gateway, whose keys are not explicit.
    fn may_repeat_explicit_key(&self, write: &Write) -> bool {
        let topic = &self.topics[write.topic];
        let is_seen = |key| self.layout.route_only[write.topic] || topic.keys.contains_key(&key);
        write.cause == Cause::Delayed
            && !topic.policy.dedupe
            && write.content.identity(self.layout).is_some_and(is_seen)
    }

    /// Checks that dedupe windows have dropped all duplicates, and nothing else.
    fn check_duplicates(&mut self, accounts: &mut Accounts) -> Checked {
        accounts.checked.sort_by_key(|(_, stored, _)| stored.commit);
        for (position, stored, what) in &accounts.checked {
            let Some(key) = stored.content.identity(self.layout) else { continue };
            let topic = &mut self.topics[position.topic];
            let before = topic.keys.insert(key, (stored.append_ms, topic.policy.dedupe));
            ensure!(
                before
                    .is_none_or(|(before_ms, is_known)| !is_known
                        || before_ms + DEDUPE_MS < stored.append_ms),
                format!("a dedupe window drops a duplicate ({what})"),
                "{position:?}: {stored:?}"
            );
        }
        for (write, what) in &accounts.missing {
            let topic = &self.topics[write.topic];
            let first = write.content.identity(self.layout).and_then(|key| topic.keys.get(&key));
            let is_duplicate =
                first.is_some_and(|(first_ms, _)| first_ms + DEDUPE_MS > self.now_ms);
            ensure!(
                topic.policy.dedupe
                    && is_duplicate
                    && !write.is_exempt
                    && write.acknowledged.is_none(),
                format!("a write is stored ({what})"),
                "t{} lacks {:?}; unexplained: {:?}",
                write.topic,
                write.content,
                accounts.unexplained
            );
            self.exercised.mark(write.topic, Feature::Dedupe);
        }
        Ok(())
    }

    /// Finds a write, and what bindings and routers derive from it in the same commit. A forwarded record
    /// has two commits, and its rules apply in one of them.
    fn follow(
        &mut self,
        first: &Write,
        commits: Option<[Commit; 2]>,
        accounts: &mut Accounts,
    ) -> Checked {
        let mut reached = BTreeSet::from([first.topic]);
        let mut headers = BTreeMap::new();
        let mut next = VecDeque::from([(first.clone(), format!("{:?}", first.cause), commits)]);
        while let Some((write, what, commits)) = next.pop_front() {
            let (content, commits) = if self.layout.route_only[write.topic] {
                (write.content.clone(), commits)
            } else {
                let Some(stored) = self.find(&write, &what, commits, accounts)? else { continue };
                (stored.content, Some([stored.origin, stored.commit]))
            };
            if write.topic == first.topic {
                headers = self.constant_headers(write.topic, &content);
            }
            self.mark_routing(write.topic, &content);
            for output in self.router_outputs(write.topic, &content) {
                self.exercised.mark(write.topic, Feature::Routers);
                self.follow(&output, commits, accounts)?;
            }
            for to in self.next_topics(write.topic, &content) {
                if reached.insert(to) {
                    self.exercised.mark(write.topic, Feature::Bindings);
                    let content = Content { via: headers[&to].clone(), ..content.clone() };
                    let copy = Write {
                        is_exempt: write.is_exempt,
                        ..Write::new(to, content, write.cause)
                    };
                    next.push_back((copy, format!("copy of {:?}", first.cause), commits));
                }
            }
        }
        Ok(())
    }

    /// Returns the record of a write; `None` if it was not stored.
    fn find(
        &mut self,
        write: &Write,
        what: &str,
        commits: Option<[Commit; 2]>,
        accounts: &mut Accounts,
    ) -> Checked<Option<Stored>> {
        let candidates = accounts.unexplained.iter().enumerate().filter(|(_, (at, stored))| {
            write.is(at.topic, &stored.content)
                && commits.is_none_or(|commits| commits.contains(&stored.origin))
                && write
                    .acknowledged
                    .is_none_or(|acknowledged| acknowledged == (at.partition, at.offset))
        });
        // After a seek, outputs may differ only in their count.
        let found =
            candidates.min_by_key(|(_, (_, stored))| stored.content.count != write.content.count);
        let Some((found, _)) = found else {
            accounts.missing.push((write.clone(), what.to_owned()));
            return Ok(None);
        };
        let (position, stored) = accounts.unexplained.remove(found);
        ensure!(
            write.content.count.is_none_or(|count| Some(count) == stored.content.count),
            "a module sees its exact state",
            "{stored:?} instead of the count {:?}",
            write.content.count
        );
        if let Some(sequence) = write.sequence.clone() {
            let partition = (sequence, position.topic, position.partition);
            let before = accounts.sequences.insert(partition, position.offset);
            ensure!(
                before < Some(position.offset),
                "writes keep their order",
                "{position:?}: {stored:?}"
            );
        }
        if !write.is_exempt {
            accounts.checked.push((position, stored.clone(), what.to_owned()));
        }
        // A queue may have ended since.
        if let Some((name, letter)) = &write.letter
            && let Some(deployment) = self.deployments.get_mut(name)
        {
            deployment.letters.push((position, letter.clone()));
        }
        Ok(Some(stored))
    }

    /// Whether a write to this topic may have to wait: it leads to a full topic, or to a paused route.
    pub(crate) fn may_block(&self, topic: usize) -> bool {
        self.topics[topic].policy.full
            || self.routes(topic).any(|(_, route)| {
                route.is_paused || route.destinations().iter().any(|to| self.may_block(*to))
            })
    }
}
