//! Decides what happens to the HTTP requests that a repair retracts or adds. **A repair never sends
//! one.**
//!
//! A request is *retracted* if the lane made it but the repaired version does not, and *added* in
//! the opposite case. A retracted request may already have *arrived* at its receiver, and sending
//! an added one could repeat that effect. So the repair *withholds* such requests: it turns them
//! into dead letters, about which an operator decides.
//!
//! | Request | Result |
//! |---|---|
//! | Retracted, and has certainly not arrived | It is withdrawn, and any dead letter of it is purged |
//! | Retracted, and may have arrived | The same, and it gets a dead letter with the reason `retracted` |
//! | Added | A dead letter with the reason `unsent` |
//! | Added, and a retracted request of its record key may have arrived, or a reset may have sent it | A dead letter with the reason `conflicting` |
//!
//! Requests wait in the internal topic `_requests` for the *sender*, the lane that sends them. The
//! sender keeps working during a repair, so each *round* of the repair decides anew, and only the
//! final round counts. To find a retracted request, the repair indexes the unfinished requests and
//! the dead letters of requests by their source record and hash. A request that is in neither
//! counts as delivered. A *conflict key* identifies the record that made a request, by hashes of
//! its key and its position.

use std::collections::BTreeMap;

use logmill_model::{
    Csn, DeadLetter, FailureReason, HttpOutput, Offset, PartitionId, Record, TopicName,
};
use logmill_runtime::requests::origin::RequestSource;
use logmill_runtime::requests::tries::is_unfinished;
use logmill_runtime::requests::withheld::Withheld;
use logmill_state::database::Database;
use logmill_state::internal::{RecordPosition, RecordWrite, SwapStep};
use logmill_state::views::cursors::LaneCursor;
use logmill_wire::{DeadLetterStatus, RepairSummary};
use serde::{Deserialize, Serialize};

use crate::replay::Result;
use crate::replay::amendments::RepairEntry;
use crate::replay::findings::{AddedRequest, RequestChanges, RetractedRequest};
use crate::replay::history::HistoryReader;
use crate::replay::job::Job;
use crate::replay::outputs::possible_hashes;
use crate::replay::pages::Pages;
use crate::spill::{SpillMap, key_of};

/// The maximum length of an earlier request's URL, in characters, and of its body, in bytes, when a
/// dead letter quotes them.
const QUOTED_BODY_MAX: usize = 300;

/// An index of the deployment's unfinished and failed HTTP requests, which each round extends.
pub(super) struct RequestIndex {
    /// The indexed requests, by their offset in `_requests`.
    requests: SpillMap<IndexedRequest>,
    /// The requests that each source record has made: the offset of each in `_requests`, and the
    /// hashes that the lane may have recorded for it.
    by_source: SpillMap<Vec<(Offset, Vec<u32>)>>,
    /// The offsets of the requests that a repair has withheld.
    withheld: SpillMap<Offset>,
    /// The next offset to read in `_requests` and in each partition of the dead-letter topic.
    next: BTreeMap<PartitionId, Offset>,
}

/// The facts about an indexed request that decide whether it may have arrived.
#[derive(Default, Serialize, Deserialize)]
struct IndexedRequest {
    /// The reason why an earlier repair has withheld the request, or `None` if none has.
    withheld: Option<FailureReason>,
    /// The request's latest dead letter, or `None` if it has never become one.
    dead_letter: Option<IndexedDeadLetter>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct IndexedDeadLetter {
    position: RecordPosition,
    /// The commit that appended the dead letter.
    csn: Csn,
    /// Whether any try before the dead letter may have reached the receiver.
    may_have_arrived: bool,
}

/// How far the sender has come with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// The request has no final outcome, and none of its tries since it was appended or redriven
    /// can have arrived.
    Waiting,
    /// The request has no final outcome, and a try since it was appended or redriven may have
    /// arrived.
    Uncertain,
    /// The request was delivered, or has become a dead letter.
    Finished,
}

/// The buffers to which the final round adds its decisions about requests, which the repair then
/// logs in the internal topic `_repairs`.
pub(super) struct RequestSteps<'a> {
    /// Receives the withheld requests, which are published after the lanes have resumed.
    pub(super) entries: &'a mut Pages,
    /// Receives the withdrawals, which are applied before the lanes resume.
    pub(super) swap: &'a mut Pages,
}

/// Makes one round's decisions about the requests of all lanes.
struct Decider<'a> {
    job: &'a Job,
    index: &'a RequestIndex,
    /// The cursor of the sender; `None` if the deployment may no longer make requests.
    cursor: Option<LaneCursor>,
    /// Reads the dead letters of requests.
    dead_letter_reader: HistoryReader,
    /// The offsets of the requests that this repair retracts.
    retracted: SpillMap<()>,
    /// Descriptions of the requests that this repair retracts and that may have arrived, by
    /// conflict key.
    arrived: SpillMap<String>,
    /// The result of [`RequestIndex::decide`].
    withdrawn: SpillMap<bool>,
    summary: &'a mut RepairSummary,
    /// The buffers to which the decisions are added, to be logged and applied. `None` unless this
    /// is the final round, since earlier rounds only count.
    steps: Option<RequestSteps<'a>>,
}

impl IndexedRequest {
    /// Whether any try of the request may have reached the receiver. `dead_letter_status` is the
    /// current status of its dead letter, if it has one.
    fn may_have_arrived(
        &self,
        progress: Progress,
        dead_letter_status: Option<DeadLetterStatus>,
    ) -> bool {
        let failed_try_may_have_arrived =
            self.dead_letter.is_some_and(|dead_letter| dead_letter.may_have_arrived);
        match (progress, dead_letter_status) {
            (Progress::Waiting, _) => failed_try_may_have_arrived,
            // The sender tries a withheld request only after a redrive.
            (Progress::Uncertain, None) => self.withheld.is_none(),
            (Progress::Uncertain, Some(_)) => true,
            (Progress::Finished, Some(DeadLetterStatus::Open | DeadLetterStatus::Purged)) => {
                failed_try_may_have_arrived
            }
            (Progress::Finished, _) => true,
        }
    }
}

impl RequestIndex {
    pub(super) fn new(db: &Database) -> Self {
        Self {
            requests: SpillMap::new(db),
            by_source: SpillMap::new(db),
            withheld: SpillMap::new(db),
            next: BTreeMap::new(),
        }
    }

    /// Decides about the retracted and added requests of all lanes, and counts them in `summary`.
    /// `arrived_earlier` describes the requests that earlier repairs have retracted and that may
    /// have arrived, by conflict key. Only the final round passes `steps`.
    ///
    /// The result maps a record to `true` if all its requests are withdrawn, and to `false` if a
    /// retracted one may have arrived.
    pub(super) fn decide<'a>(
        &'a mut self,
        job: &'a Job,
        lanes: &[&RequestChanges],
        arrived_earlier: &SpillMap<String>,
        summary: &'a mut RepairSummary,
        steps: Option<RequestSteps<'a>>,
    ) -> Result<SpillMap<bool>> {
        // The cursor is read first. If it shows a request as finished, any dead letter of that
        // request is then already in the log.
        let sender = job.db.views.requests_lane(job.record.deployment);
        if let Some((lane, cursor)) = &sender {
            self.read_requests(job, lane.source, cursor)?;
            self.read_dead_letters(job)?;
        }

        let mut decider = Decider {
            job,
            index: self,
            cursor: sender.map(|(_, cursor)| cursor),
            dead_letter_reader: HistoryReader::from_start(job),
            retracted: SpillMap::new(&job.db),
            arrived: SpillMap::new(&job.db),
            withdrawn: SpillMap::new(&job.db),
            summary,
            steps,
        };
        // A retraction conflicts with the additions of its key, whether they precede or follow it.
        for request in lanes.iter().flat_map(|lane| lane.retracted.values(&[])) {
            decider.retract(request?)?;
        }
        for request in lanes.iter().flat_map(|lane| lane.added.values(&[])) {
            decider.add(request?, arrived_earlier)?;
        }
        decider.count_earlier_withheld()?;
        Ok(decider.withdrawn)
    }

    /// Indexes the unfinished requests that were appended to `_requests` since the previous round.
    fn read_requests(
        &mut self,
        job: &Job,
        partition: PartitionId,
        cursor: &LaneCursor,
    ) -> Result<()> {
        let start = self.next.get(&partition).copied().unwrap_or_else(|| cursor.low_watermark());
        self.read(job, partition, start, |index, offset, _, request| {
            if is_unfinished(cursor, offset) {
                index.add(offset, request, None)?;
            }
            Ok(())
        })
    }

    /// Indexes the dead letters of this deployment's requests that were appended since the previous
    /// round.
    fn read_dead_letters(&mut self, job: &Job) -> Result<()> {
        let catalog = job.db.views.catalog();
        let settings = job.settings();
        let Some(topic) = settings.dlq().and_then(|name| catalog.topic(name)) else {
            return Ok(());
        };
        for partition in topic.local_partitions() {
            let start = match self.next.get(&partition) {
                Some(next) => *next,
                None => job.block_on(job.db.log.offset_at(partition, job.record.order.since))?,
            };
            self.read(job, partition, start, |index, offset, csn, record| {
                let Some(DeadLetter { source, deployment, .. }) = DeadLetter::from_record(record)
                else {
                    return Ok(());
                };
                if source.topic != HttpOutput::TOPIC || deployment != job.record.name.as_str() {
                    return Ok(());
                }
                let position = RecordPosition { partition, offset };
                let may_have_arrived = HttpOutput::may_have_arrived(record);
                index.add(
                    source.offset,
                    record,
                    Some(IndexedDeadLetter { position, csn, may_have_arrived }),
                )
            })?;
        }
        Ok(())
    }

    /// Passes the records of a partition from `start` up to its current end to `visit`, and
    /// remembers that end for the next round.
    fn read(
        &mut self,
        job: &Job,
        partition: PartitionId,
        start: Offset,
        visit: impl Fn(&Self, Offset, Csn, &Record) -> Result<()>,
    ) -> Result<()> {
        let end = job.db.log.end_offset(partition);
        let mut reader = HistoryReader::from_start(job);
        let mut offset = start;
        while offset < end
            && let Some((found, stored)) =
                reader.first_from(RecordPosition { partition, offset })?
        {
            job.check_running()?;
            visit(self, found, stored.envelope.csn, &stored.record.to_record())?;
            offset = found.next();
        }
        self.next.insert(partition, offset);
        Ok(())
    }

    /// Indexes the request at an offset of `_requests`. `record` is the request itself, or its dead
    /// letter if `dead_letter` is set.
    fn add(
        &self,
        offset: Offset,
        record: &Record,
        dead_letter: Option<IndexedDeadLetter>,
    ) -> Result<()> {
        let mut request = self.requests.get(&[offset.0])?.unwrap_or_default();
        request.withheld = Withheld::from_request(record).map(|withheld| withheld.reason);
        if dead_letter.map(|new| new.csn) >= request.dead_letter.map(|known| known.csn) {
            request.dead_letter = dead_letter;
        }
        self.requests.insert(&[offset.0], &request)?;
        if request.withheld.is_some() {
            self.withheld.insert(&[offset.0], &offset)?;
        }

        // A request that is withheld as `retracted` is only a copy for the operator. Its original
        // is already withdrawn.
        if request.withheld != Some(FailureReason::Retracted)
            && let Some(RequestSource { partition, offset: source, .. }) =
                RequestSource::from_request(record)
        {
            let hashes =
                possible_hashes(RecordWrite::new(TopicName::requests(), record.clone(), 0));
            let key = key_of(RecordPosition { partition, offset: source });
            self.by_source.update(&key, |requests| requests.push((offset, hashes)))?;
        }
        Ok(())
    }
}

impl Decider<'_> {
    /// Withdraws a retracted request. If it may have arrived, also withholds a copy, so that the
    /// operator learns of it.
    fn retract(&mut self, mut request: RetractedRequest) -> Result<()> {
        self.job.check_running()?;
        let mut may_have_arrived = true;
        if let Some(offset) = self.find(&request)? {
            self.retracted.insert(&[offset.0], &())?;
            let indexed = self.index.requests.get(&[offset.0])?.unwrap_or_default();
            may_have_arrived =
                indexed.may_have_arrived(self.progress(offset), self.dead_letter_status(&indexed));
            let dead_letter = indexed.dead_letter.map(|dead_letter| dead_letter.position);
            // The swap purges the dead letter, which may be the last copy of the request.
            if request.record.is_none()
                && let Some(dead_letter) = dead_letter
                && let Some(stored) = self.dead_letter_reader.record(dead_letter)?
            {
                request.record = Some(DeadLetter::original(&stored.record.to_record()));
            }
            if let Some(steps) = &mut self.steps {
                steps.swap.push(&SwapStep::Withdraw(offset, dead_letter))?;
            }
        }
        if let Some(source) = request.source.map(key_of)
            && (may_have_arrived || !request.has_kept_sibling)
            && self.withdrawn.get(&source)? != Some(false)
        {
            self.withdrawn.insert(&source, &!may_have_arrived)?;
        }
        if !may_have_arrived {
            self.summary.counts.requests_withdrawn += 1;
            return Ok(());
        }

        let RetractedRequest { conflict_key, cause, record, .. } = request;
        let id = self.job.id;
        let text = format!("repair {id} has retracted {}", describe(record.as_ref()));
        self.summary.remaining.arrived_requests += 1;
        self.arrived.insert(&conflict_key, &text)?;
        if let Some(steps) = &mut self.steps {
            steps.entries.push(&RepairEntry::MayHaveArrived(conflict_key, text))?;
        }
        let detail = format!(
            "repair {id} has found that {cause} should not have made this request, which may have arrived"
        );
        let copy = RecordWrite::new(TopicName::requests(), record.unwrap_or_default(), 1);
        self.withhold(copy, &Withheld { reason: FailureReason::Retracted, detail })
    }

    /// Returns the offset of a retracted request in `_requests`, or `None` if it was delivered.
    /// Among identical requests, it chooses the newest one that is not retracted yet.
    fn find(&self, request: &RetractedRequest) -> Result<Option<Offset>> {
        let Some(source) = request.source else { return Ok(None) };
        let mut newest = None;
        for (offset, hashes) in self.index.by_source.get(&key_of(source))?.unwrap_or_default() {
            if hashes.contains(&request.hash) && self.retracted.get(&[offset.0])?.is_none() {
                newest = newest.max(Some(offset));
            }
        }
        Ok(newest)
    }

    /// Withholds an added request: as `conflicting` if it may repeat an effect, and otherwise as
    /// `unsent`.
    fn add(&mut self, request: AddedRequest, arrived_earlier: &SpillMap<String>) -> Result<()> {
        self.job.check_running()?;
        let conflict = find_conflict(&request, [&self.arrived, arrived_earlier])?;

        self.summary.remaining.withheld_requests += 1;
        let withheld = match conflict {
            Some(detail) => {
                self.summary.counts.requests_conflicting += 1;
                self.summary.remaining.conflicting_requests += 1;
                Withheld { reason: FailureReason::Conflicting, detail }
            }
            None => {
                let detail =
                    format!("repair {} has found that this request was missing", self.job.id);
                Withheld { reason: FailureReason::Unsent, detail }
            }
        };
        self.withhold(request.write, &withheld)
    }

    /// In the final round, logs a request with the header that makes the sender turn it into a dead
    /// letter.
    fn withhold(&mut self, mut write: RecordWrite, withheld: &Withheld) -> Result<()> {
        if let Some(steps) = &mut self.steps
            && self.cursor.is_some()
        {
            withheld.attach(&mut write.record);
            steps.entries.push(&RepairEntry::Request(Box::new(write)))?;
        }
        Ok(())
    }

    /// Counts the requests that earlier repairs have withheld, and about which the user has yet to decide.
    fn count_earlier_withheld(&mut self) -> Result<()> {
        let partition = PartitionId::requests_of(self.job.record.deployment);
        let withdrawn = partition.map(|id| self.job.db.views.discards().of(id)).unwrap_or_default();
        for offset in self.index.withheld.values(&[]) {
            let offset = offset?;
            let request = self.index.requests.get(&[offset.0])?.unwrap_or_default();
            let is_open = match self.dead_letter_status(&request) {
                Some(status) => status == DeadLetterStatus::Open,
                None => self.progress(offset) != Progress::Finished && !withdrawn.contains(offset),
            };
            if !is_open || self.retracted.get(&[offset.0])?.is_some() {
                continue;
            }
            let remaining = &mut self.summary.remaining;
            match request.withheld {
                Some(FailureReason::Retracted) => remaining.arrived_requests += 1,
                Some(FailureReason::Conflicting) => {
                    remaining.withheld_requests += 1;
                    remaining.conflicting_requests += 1;
                }
                _ => remaining.withheld_requests += 1,
            }
        }
        Ok(())
    }

    fn progress(&self, offset: Offset) -> Progress {
        if !self.cursor.as_ref().is_some_and(|cursor| is_unfinished(cursor, offset)) {
            Progress::Finished
        } else if self.job.store.request_tries.may_have_arrived(offset) {
            Progress::Uncertain
        } else {
            Progress::Waiting
        }
    }

    fn dead_letter_status(&self, request: &IndexedRequest) -> Option<DeadLetterStatus> {
        Some(self.job.db.views.dead_letters().status(request.dead_letter?.position))
    }
}

/// Explains why an added request may repeat an effect, or returns `None` if it cannot. `arrived`
/// describes the retracted requests of this and of earlier repairs that may have arrived, by
/// conflict key.
fn find_conflict(
    request: &AddedRequest,
    arrived: [&SpillMap<String>; 2],
) -> Result<Option<String>> {
    for requests in arrived {
        if let Some(replaced) = requests.get(&request.conflict_key)? {
            return Ok(Some(format!("it replaces a request that may have succeeded: {replaced}")));
        }
    }
    for requests in arrived {
        // The first part of a conflict key is the hash of the record key.
        if let Some(other) = requests.values(&request.conflict_key[..1]).next().transpose()? {
            return Ok(Some(format!(
                "it is not a replacement, but a wrong request of another record with the same key may have succeeded: {other}"
            )));
        }
    }
    if request.was_processed_again {
        return Ok(Some(
            "its record was processed again after a reset, which may have sent it".to_owned(),
        ));
    }
    Ok(None)
}

/// Describes a request for an operator, by its method, its URL and the start of its body.
fn describe(record: Option<&Record>) -> String {
    let Some(Ok(HttpOutput { method, url, body, .. })) = record.map(HttpOutput::from_record) else {
        return "a request that is no longer retained".to_owned();
    };
    let url = String::from_iter(url.chars().take(QUOTED_BODY_MAX));
    let body = String::from_utf8_lossy(&body[..body.len().min(QUOTED_BODY_MAX)]);
    format!("{method} {url} {body}")
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;
    use logmill_wire::DeadLetterStatus::{Open, Purged, Redriven};

    use super::Progress::{Finished, Uncertain, Waiting};
    use super::*;

    fn failed(may_have_arrived: bool) -> IndexedRequest {
        let position =
            RecordPosition { partition: PartitionId::new(TopicId(40), 0), offset: Offset(0) };
        let dead_letter = IndexedDeadLetter { position, csn: Csn(1), may_have_arrived };
        IndexedRequest { withheld: None, dead_letter: Some(dead_letter) }
    }

    #[test]
    fn a_request_has_certainly_not_arrived_only_if_none_of_its_tries_can_have() {
        let new = IndexedRequest::default;
        let unsent = IndexedRequest { withheld: Some(FailureReason::Unsent), dead_letter: None };
        for (case, request, progress, status, expected) in [
            ("refused connections", new(), Waiting, None, false),
            ("a timeout", new(), Uncertain, None, true),
            ("delivered", new(), Finished, None, true),
            ("404", failed(false), Finished, Some(Open), false),
            ("404, and purged", failed(false), Finished, Some(Purged), false),
            ("503, and then 404", failed(true), Finished, Some(Open), true),
            ("404, and a redrive waits", failed(false), Waiting, Some(Redriven), false),
            ("503, and a redrive waits", failed(true), Waiting, Some(Redriven), true),
            ("404, and a redrive has timed out", failed(false), Uncertain, Some(Redriven), true),
            ("404, and delivered by a redrive", failed(false), Finished, Some(Redriven), true),
            ("withheld before a restart", unsent, Uncertain, None, false),
        ] {
            assert_eq!(request.may_have_arrived(progress, status), expected, "{case}");
        }
    }
}
