//! Selects the dead letters that `logmill dlq` commands act on: the flags, and the search. A dead
//! letter is *open* until it is redriven or purged.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use anyhow::ensure;
use bytes::Bytes;
use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser};
use logmill_client::{
    Client, ConsumedRecord, DeadLetterEntry, DeadLetterStatus, DeadLetterSummary,
    DeploymentDescription, DeploymentName, Error, ErrorCode, Offset, SubscribeOptions, Subscriber,
    TopicDescription, TopicName,
};
use logmill_model::{
    DeadLetter, FailureReason, HttpOutput, Record, StartPosition, cause_of, parse_key,
};

use super::dead_letters::require_topic;
use crate::{Result, usage};

/// The number of dead letters at which a batch ends. A batch is held in memory to be sorted, at
/// about 200 bytes per dead letter.
const BATCH_MAX: usize = 65_536;
/// The maximum number of dead letters to list per request.
const PAGE_MAX: u32 = 1000;

/// The flags that select dead letters. A dead letter must match all of them.
#[derive(Debug, Clone, Default, clap::Args)]
#[group(skip)]
pub(super) struct Filter {
    /// Only dead letters whose first or latest failure has this reason
    #[arg(
        long,
        value_name = "R",
        value_parser = PossibleValuesParser::new(FailureReason::ALL.map(FailureReason::as_str))
    )]
    reason: Option<String>,
    /// Only dead letters whose latest error contains these whole words, or has this cause in `dlq show`
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    cause: Option<String>,
    /// Only dead letters with this record key, such as `ada` or `b"\xff\x00"`; repeatable
    #[arg(long = "key", value_name = "KEY", value_parser = parse_key)]
    keys: Vec<Bytes>,
    /// Only the dead letter at this offset of the dead-letter topic; repeatable
    #[arg(long = "offset", value_name = "O")]
    pub(super) offsets: Vec<u64>,
    /// Only this partition of the dead-letter topic
    #[arg(long, value_name = "P")]
    pub(super) partition: Option<u32>,
}

impl Filter {
    /// Returns the failure reason that `--reason` selects, if any.
    pub(super) fn reason(&self) -> Option<FailureReason> {
        self.reason.as_ref()?.parse().ok()
    }

    /// Whether the filter selects individual dead letters by offset.
    pub(super) fn has_offsets(&self) -> bool {
        !self.offsets.is_empty()
    }

    /// Whether the filter selects by key or cause, for which the records must be read.
    pub(super) fn needs_records(&self) -> bool {
        self.cause.is_some() || !self.keys.is_empty()
    }

    /// Whether a dead letter matches `--key` and `--cause`. `failure` is stored in the headers
    /// of `record`.
    fn matches_record(&self, record: &Record, failure: &DeadLetter) -> bool {
        let mut key = record.key.as_deref();
        if failure.source.topic == HttpOutput::TOPIC {
            // A module's HTTP request is selected by the key of the record that has caused it.
            key = key.and_then(HttpOutput::source_key);
        }
        let has_key = self.keys.is_empty() || self.keys.iter().any(|own| Some(&own[..]) == key);

        let has_cause = self.cause.as_ref().is_none_or(|text| {
            let DeadLetter { reason, detail, .. } = failure.clone().latest();
            contains_words(&detail, text) || contains_words(&cause_of(&reason, &detail), text)
        });
        has_key && has_cause
    }
}

/// Whether `text` contains `words`, and not merely as a part of a longer word, number or field path.
/// So `cents` is found neither in `tax_cents` nor in `lines[].cents`, which are other fields.
fn contains_words(text: &str, words: &str) -> bool {
    let is_in_word = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(words).any(|(start, _)| {
        let (before, after) = (&text[..start], &text[start + words.len()..]);
        let splits_start =
            words.starts_with(is_in_word) && before.ends_with(|c| is_in_word(c) || c == '.');
        let splits_end = words.ends_with(is_in_word) && after.starts_with(is_in_word);
        !splits_start && !splits_end
    })
}

/// A search for the dead letters of a deployment that match a [`Filter`]. It finds only open ones,
/// unless [`include_closed`](Self::include_closed) is called, and none that are newer than the search.
#[derive(Debug)]
pub(super) struct Selection {
    client: Client,
    pub(super) deployment: DeploymentDescription,
    /// The dead-letter topic.
    pub(super) topic: TopicName,
    filter: Filter,
    includes_closed: bool,
    /// The partitions and offset ranges of the dead-letter topic that remain to be searched.
    rest: VecDeque<(u32, Range<Offset>)>,
    /// The page whose records [`next_entry`](Self::next_entry) is reading.
    reading: Option<PageReader>,
    /// The number of dead letters that were selected by offset, but are already redriven or purged.
    pub(super) not_open: u64,
}

/// The dead letters that one request has listed, and that have the selected status and reason.
#[derive(Debug)]
struct Page {
    partition: u32,
    dead_letters: Vec<DeadLetterSummary>,
}

/// Reads the records of a [`Page`].
#[derive(Debug)]
struct PageReader {
    /// The dead letters that have not been read yet, by offset.
    unread: BTreeMap<Offset, DeadLetterSummary>,
    records: Subscriber,
}

impl Selection {
    /// Starts a search. Fails if the deployment cannot have dead letters, or if the filter does not
    /// fit its dead-letter topic.
    pub(super) async fn open(
        client: Client,
        name: &DeploymentName,
        filter: Filter,
    ) -> Result<Self> {
        let admin = client.admin();
        let deployment = admin.deployment(name.clone()).await?;
        let world = deployment.world;
        ensure!(
            world.has_lanes() || deployment.settings.dlq().is_some(),
            "{world} {name} has no dead-letter topic"
        );
        Box::pin(require_topic(&admin, &deployment)).await?;
        let topic = deployment.dlq();
        let rest = match admin.topic(topic.clone()).await {
            Ok(description) => ranges(&description, &filter)?,
            Err(Error::Rejected { code: ErrorCode::UnknownTopic, .. }) => VecDeque::new(),
            Err(error) => return Err(error.into()),
        };
        Ok(Self {
            client,
            deployment,
            topic,
            filter,
            includes_closed: false,
            rest,
            reading: None,
            not_open: 0,
        })
    }

    /// Makes the search find redriven and purged dead letters too.
    pub(super) fn include_closed(&mut self) {
        self.includes_closed = true;
    }

    /// Returns the next batch: a partition of the dead-letter topic, and its matching dead letters
    /// in the order of their original records. Returns `None` at the end.
    pub(super) async fn next_batch(&mut self) -> Result<Option<(u32, Vec<DeadLetterSummary>)>> {
        let mut batch = Vec::new();
        while let Some(page) = self.next_page().await? {
            let partition = page.partition;
            if self.filter.needs_records() {
                self.start_reading(page).await?;
                while let Some((summary, _)) = self.read().await? {
                    batch.push(summary);
                }
            } else {
                batch.extend(page.dead_letters);
            }

            let continues = self.rest.front().is_some_and(|(next, _)| *next == partition);
            if batch.len() >= BATCH_MAX || (!continues && !batch.is_empty()) {
                // In source order, so that records of a key stay in order.
                batch.sort_by_key(|summary| {
                    (summary.source.offset, summary.source.partition, summary.offset)
                });
                return Ok(Some((partition, batch)));
            }
        }
        Ok(None)
    }

    /// Returns the next matching dead letter with its record, in the order of the dead-letter topic.
    /// Returns `None` at the end.
    pub(super) async fn next_entry(&mut self) -> Result<Option<DeadLetterEntry>> {
        loop {
            if let Some((_, entry)) = self.read().await? {
                return Ok(Some(entry));
            }
            let Some(page) = self.next_page().await? else { return Ok(None) };
            self.start_reading(page).await?;
        }
    }

    /// Lists the next page, which may be empty. Returns `None` at the end.
    async fn next_page(&mut self) -> Result<Option<Page>> {
        let Some((partition, range)) = self.rest.pop_front() else { return Ok(None) };
        let mut dead_letters = Vec::new();
        if range.is_empty() {
            return Ok(Some(Page { partition, dead_letters }));
        }

        let name = self.deployment.name.clone();
        let admin = self.client.admin();
        let listed = admin.dead_letters(name, partition, range.clone(), PAGE_MAX).await?;
        ensure!(
            !(self.filter.has_offsets() && listed.dead_letters.is_empty()),
            "offset {} of {}/{partition} is not a dead letter of {}",
            range.start,
            self.topic,
            self.deployment.name
        );
        if let Some(next) = listed.next.filter(|next| *next < range.end) {
            self.rest.push_front((partition, next..range.end));
        }

        for dead_letter in listed.dead_letters {
            if self.selects(partition, &dead_letter)? {
                dead_letters.push(dead_letter);
            }
        }
        Ok(Some(Page { partition, dead_letters }))
    }

    /// Whether a dead letter has the selected status and reason. Fails if it was selected by offset but
    /// has a different reason.
    fn selects(&mut self, partition: u32, dead_letter: &DeadLetterSummary) -> Result<bool> {
        let DeadLetterSummary { offset, reason, latest_reason, status, .. } = dead_letter;
        let is_named = self.filter.has_offsets();
        if let Some(wanted) = &self.filter.reason
            && wanted != reason
            && Some(wanted) != latest_reason.as_ref()
        {
            let topic = &self.topic;
            ensure!(!is_named, "offset {offset} of {topic}/{partition} has reason {reason}");
            return Ok(false);
        }
        let is_open = *status == DeadLetterStatus::Open;
        if is_named && !is_open {
            self.not_open += 1;
        }
        Ok(is_open || self.includes_closed)
    }

    /// Subscribes to the records of a page, unless it is empty.
    async fn start_reading(&mut self, page: Page) -> Result<()> {
        let (Some(first), Some(last)) = (page.dead_letters.first(), page.dead_letters.last())
        else {
            return Ok(());
        };
        let options = SubscribeOptions::new(self.topic.clone())
            .partition(page.partition)
            .from(StartPosition::Offset(first.offset))
            .to(last.offset.next())
            .until_end();
        let records = self.client.subscribe(options).await?;
        let unread = page.dead_letters.into_iter().map(|summary| (summary.offset, summary));
        self.reading = Some(PageReader { unread: unread.collect(), records });
        Ok(())
    }

    /// Returns the next dead letter of the current page that matches `--key` and `--cause`, or `None`
    /// at the end of that page. Fails if one was selected by offset but does not match.
    async fn read(&mut self) -> Result<Option<(DeadLetterSummary, DeadLetterEntry)>> {
        let Some(PageReader { unread, records }) = &mut self.reading else { return Ok(None) };
        while let Some(consumed) = records.next().await.transpose()? {
            let ConsumedRecord { partition, offset, record, .. } = &consumed;
            let Some(summary) = unread.remove(offset) else { continue };
            let Some(failure) = DeadLetter::from_record(record) else { continue };
            if self.filter.matches_record(record, &failure) {
                let entry = DeadLetterEntry { consumed, cause: failure, status: summary.status };
                return Ok(Some((summary, entry)));
            }
            ensure!(
                !self.filter.has_offsets(),
                "offset {offset} of {}/{partition} has another key or cause",
                self.topic
            );
        }
        self.reading = None;
        Ok(None)
    }
}

/// Returns the partitions and offset ranges of the dead-letter topic that `filter` selects.
fn ranges(topic: &TopicDescription, filter: &Filter) -> Result<VecDeque<(u32, Range<Offset>)>> {
    let name = &topic.name;
    let count = topic.partitions.len();
    let mut partitions = topic.partitions.clone();
    partitions.retain(|found| filter.partition.is_none_or(|only| only == found.partition));
    if partitions.is_empty() {
        return Err(usage(format!("topic {name} has partitions 0 to {}", count - 1)));
    }
    if !filter.has_offsets() {
        return Ok(partitions.iter().map(|all| (all.partition, all.start..all.end)).collect());
    }

    let [partition] = partitions[..] else {
        return Err(usage(format!(
            "topic {name} has {count} partitions; --offset requires --partition"
        )));
    };
    let mut offsets = filter.offsets.clone();
    offsets.sort_unstable();
    offsets.dedup();
    let one = |at: u64| (partition.partition, Offset(at)..Offset(at.saturating_add(1)));
    Ok(offsets.into_iter().map(one).collect())
}

#[cfg(test)]
mod tests {
    use logmill_client::{PartitionDescription, Timestamp, TopicPolicy};
    use logmill_model::{ModuleDigest, RecordSource};

    use super::*;
    use crate::Failure;

    fn topic(partitions: u32) -> TopicDescription {
        let describe = |partition| PartitionDescription {
            partition,
            start: Offset(2),
            end: Offset(9),
            stable_end: None,
            bytes: 0,
            lost: 0,
        };
        TopicDescription {
            name: "t".parse().unwrap(),
            created_ts: Timestamp(0),
            policy: TopicPolicy::default(),
            partitions: (0..partitions).map(describe).collect(),
            placement: Default::default(),
            shard: None,
            webhook: None,
            webhook_key: None,
            owner: None,
            shards: Vec::new(),
            kafka_settings: Default::default(),
            labels: Default::default(),
            gateway: None,
            exchange: None,
            corrections: 0,
        }
    }

    fn found(partitions: u32, offsets: &[u64], partition: Option<u32>) -> Result<String> {
        let filter = Filter { offsets: offsets.to_vec(), partition, ..Filter::default() };
        let ranges = ranges(&topic(partitions), &filter)?;
        let shown = |(partition, range): &(u32, Range<Offset>)| {
            format!("{partition}:{}..{}", range.start, range.end)
        };
        Ok(ranges.iter().map(shown).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn a_record_is_selected_by_its_key_and_its_latest_cause() {
        let failure = |topic: &str, detail: &str| {
            let source = RecordSource { topic: topic.into(), partition: 0, offset: Offset(0) };
            DeadLetter::new(FailureReason::Error, detail, source, "d", 1, ModuleDigest([0; 32]))
        };
        let matches = |filter: &Filter, topic: &str, key: &'static str| {
            let record = Record { key: Some(key.into()), ..Record::default() };
            let record = failure(topic, "no amount").attach_to(&record);
            let record = failure(topic, "order 17 is unknown").attach_to(&record);
            filter.matches_record(&record, &DeadLetter::from_record(&record).unwrap())
        };

        let by_key = Filter { keys: vec!["ada".into(), "bob".into()], ..Filter::default() };
        assert!(matches(&by_key, "in", "bob") && !matches(&by_key, "in", "eve"));
        assert!(matches(&by_key, HttpOutput::TOPIC, "example.com ada"));
        assert!(!matches(&by_key, "in", "example.com ada"));
        for (text, expected) in [("order 17", true), ("order … is", true), ("no amount", false)] {
            let by_cause = Filter { cause: Some(text.to_owned()), ..Filter::default() };
            assert_eq!(matches(&by_cause, "in", "ada"), expected, "{text}");
        }
    }

    #[test]
    fn a_cause_does_not_select_a_longer_field_or_number() {
        assert!(contains_words("cents: is missing (app.py:14)", "cents: is missing"));
        assert!(contains_words("cents: is missing (app.py:14)", "app.py:14"));
        assert!(contains_words("KeyError: 'cents'", "cents"));
        assert!(!contains_words("tax_cents: is missing", "cents: is missing"));
        assert!(!contains_words("lines[].cents: is missing", "cents: is missing"));
        assert!(!contains_words("order 170 is unknown", "order 17"));
    }

    #[test]
    fn all_partitions_are_searched_unless_offsets_are_named() {
        for (partitions, offsets, partition, expected) in [
            (1, &[][..], None, "0:2..9"),
            (2, &[], None, "0:2..9 1:2..9"),
            (2, &[], Some(1), "1:2..9"),
            (1, &[7, 3, 7], None, "0:3..4 0:7..8"),
            (3, &[7], Some(2), "2:7..8"),
        ] {
            assert_eq!(found(partitions, offsets, partition).unwrap(), expected);
        }
        for (partitions, offsets, partition, says) in [
            (2, &[7][..], None, "--partition"),
            (2, &[7], Some(2), "partitions 0 to 1"),
            (1, &[], Some(1), "partitions 0 to 0"),
        ] {
            let error = found(partitions, offsets, partition).unwrap_err();
            assert!(error.is::<Failure>() && error.to_string().contains(says), "{error}");
        }
    }
}
