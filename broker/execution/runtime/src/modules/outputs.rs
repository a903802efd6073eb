//! The outputs of modules: resolves their topics, checks them, and packs them into batches.
//! Performs no IO.
//!
//! A *grant* allows a module to write to a topic, under a name of the module's choice. A *control*
//! is a header that the broker acts on, such as a time to live. A module sets controls only through
//! the options of an output.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::Itertools;
use logmill_catalog::Catalog;
use logmill_catalog::egress::access::HttpAccess;
use logmill_catalog::egress::url::host_of;
use logmill_model::internal::TopicRecord;
use logmill_model::{
    BatchBuilder, DeliverAt, DeploymentId, DeploymentSpec, FailureReason, Header, HeaderRef,
    HeaderRole, HttpOutput, Idempotency, Output, OutputGrant, OutputOptions, OutputRef,
    OutputSources, PartitionId, Record, RecordBatch, RecordIndex, RecordParts, RecordView,
    TTL_HEADER, Timestamp, TopicName, limits,
};
use logmill_state::Append;
use logmill_state::internal::{RecordWrite, ScheduleRecord};
use logmill_state::schedule_ids::ScheduleIds;
use logmill_wasm::Failure;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::requests::descent::Descent;
use crate::requests::origin::key_of;

/// A record to write to a topic, which borrows its content. The owned form is [`RecordWrite`].
#[derive(Debug, Clone)]
pub(crate) struct WriteRef<'a> {
    pub(crate) topic: &'a TopicName,
    record: RecordParts<'a>,
    /// The control headers that the output's options stand for. They follow the headers of
    /// `record`.
    controls: Vec<Header>,
    hops: u8,
    /// When a delayed record is due; `None` if it is written at once.
    pub(crate) deliver_at: Option<Timestamp>,
    /// Whether the module has set a create time other than the default one.
    has_custom_time: bool,
}

impl<'a> From<&'a RecordWrite> for WriteRef<'a> {
    fn from(write: &'a RecordWrite) -> Self {
        let RecordWrite { ref topic, ref record, hops, deliver_at, has_custom_time } = *write;
        Self {
            topic,
            record: record.into(),
            controls: Vec::new(),
            hops,
            deliver_at,
            has_custom_time,
        }
    }
}

impl WriteRef<'_> {
    /// Returns the record with all its headers, including the controls.
    #[inline]
    fn record(&self) -> Cow<'_, RecordParts<'_>> {
        let mut record = Cow::Borrowed(&self.record);
        if !self.controls.is_empty() {
            record.to_mut().headers.extend(self.controls.iter().map(Header::borrowed));
        }
        record
    }

    /// Gives the record the lineage of an attempt's output with this number.
    pub(crate) fn descend_from(&mut self, descent: &Descent, number: u64) {
        self.controls.push(descent.output(number, self.deliver_at).to_header());
    }

    /// Returns a copy of the write with one more `header`; `None` if it already has a header of
    /// that name.
    pub(crate) fn with_default_header<'s>(&'s self, header: &'s Header) -> Option<WriteRef<'s>> {
        if self.record.find_header(&header.name).is_some() {
            return None;
        }
        let mut record = self.record().into_owned();
        record.headers.push(header.borrowed());
        Some(WriteRef { record, controls: Vec::new(), ..*self })
    }
}

/// The outputs and HTTP requests of one module invocation, after they were validated.
#[derive(Debug)]
pub struct Writes<'a> {
    /// The records for topics, each with the index of its topic in [`Grants::topics`].
    pub(crate) outputs: Vec<(usize, WriteRef<'a>)>,
    /// The HTTP requests, which are written after the `outputs`.
    pub(crate) requests: Vec<RecordWrite>,
    /// Whether the invocation handles a timer that had already sent HTTP requests before a repair
    /// armed it again.
    pub were_sent: bool,
}

impl Writes<'_> {
    /// Returns the encoded size of the outputs and HTTP requests, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let outputs =
            self.outputs.iter().map(|(_, write)| BatchBuilder::encoded_bytes(&*write.record()));
        let requests = self.requests.iter().map(|write| BatchBuilder::encoded_bytes(&write.record));
        outputs.chain(requests).sum()
    }

    /// Returns the [`OutputsHash`] of the outputs and HTTP requests; `None` if there are none.
    pub fn hash(&self) -> Option<u32> {
        self.hash_each(|_| {})
    }

    /// Returns the same value as [`hash`](Self::hash), and passes the hash of each single output or
    /// request to `visit`.
    #[inline]
    pub(crate) fn hash_each(&self, mut visit: impl FnMut(u32)) -> Option<u32> {
        let mut hash = OutputsHash::default();
        self.outputs.iter().for_each(|(_, write)| visit(hash.add_borrowed(write)));
        self.requests.iter().for_each(|request| visit(hash.add(request)));
        hash.take()
    }

    pub fn count(&self) -> usize {
        self.outputs.len() + self.requests.len()
    }

    /// Copies the outputs and HTTP requests out of the module's verdict, which they borrow.
    pub fn into_owned(self) -> Vec<RecordWrite> {
        let outputs = self.outputs.into_iter().map(|(_, write)| {
            let WriteRef { topic, hops, deliver_at, has_custom_time, .. } = write;
            RecordWrite {
                topic: topic.clone(),
                record: write.record().to_owned_record(),
                hops,
                deliver_at,
                has_custom_time,
            }
        });
        outputs.chain(self.requests).collect()
    }
}

/// The topics that a deployment may write to, by the names that its module uses.
#[derive(Debug, Clone)]
pub struct Grants {
    /// The granted topics, as pairs of the name that the module uses and the topic's own name.
    /// Sorted by the former.
    by_name: Vec<(String, TopicName)>,
    /// The hosts and secrets that the module's HTTP requests may use.
    pub(crate) http: Arc<HttpAccess>,
}

impl Grants {
    pub fn new(grants: &[OutputGrant]) -> Self {
        Self {
            by_name: grants
                .iter()
                .map(|grant| (grant.name().to_owned(), grant.topic.clone()))
                .sorted()
                .collect(),
            http: Arc::default(),
        }
    }

    /// Creates the grants of a deployment, including those for HTTP requests.
    pub(crate) fn from_settings(settings: &DeploymentSpec) -> Self {
        // The settings were validated at deploy time.
        let http = HttpAccess::new(settings.http()).unwrap_or_default();
        Self { http: Arc::new(http), ..Self::new(&settings.out) }
    }

    /// Returns the granted topics, in the order of the names that the module uses.
    pub fn topics(&self) -> impl Iterator<Item = &TopicName> {
        self.by_name.iter().map(|(_, topic)| topic)
    }

    /// Returns the index and the topic of the grant with this name. An output without a name goes
    /// to the only granted topic.
    #[inline]
    fn resolve(&self, name: Option<&str>) -> Result<(usize, &TopicName), Failure> {
        let index = match name {
            Some(name) => self.by_name.binary_search_by_key(&name, |(name, _)| name).ok(),
            None => (self.by_name.len() == 1).then_some(0),
        };
        match index {
            Some(index) => Ok((index, &self.by_name[index].1)),
            None => Err(self.not_granted(name)),
        }
    }

    #[cold]
    fn not_granted(&self, name: Option<&str>) -> Failure {
        let granted = self.by_name.iter().map(|(name, _)| name).join(", ");
        let detail = match name {
            Some(name) => format!("output to {name:?} is not granted; granted topics: {granted}"),
            None => {
                format!("output without a topic needs exactly one --out; granted topics: {granted}")
            }
        };
        output_failure(FailureReason::NotGranted, detail)
    }

    /// Validates the outputs for the record `input` as [`check`](Self::check) does, and returns
    /// owned copies of them.
    ///
    /// # Errors
    /// Fails if an output is not granted or is invalid.
    pub fn writes(
        &self,
        outputs: &[Output],
        input: &Record,
        hops: u8,
        now: Timestamp,
    ) -> Result<Vec<RecordWrite>, Failure> {
        let outputs = outputs.iter().map(Output::borrowed).collect();
        Ok(self.check(outputs, input, hops, input.create_ts, now)?.into_owned())
    }

    /// Validates a module's outputs for the record `input`, and gives them the hop count `hops`.
    /// Each inherits `input_ts` as its create time, unless it sets another or is delayed.
    ///
    /// # Errors
    /// Fails if an output is not granted or is invalid.
    #[inline]
    pub fn check<'a>(
        &'a self,
        outputs: Vec<OutputRef<'a>>,
        input: &impl RecordView,
        hops: u8,
        input_ts: Timestamp,
        now: Timestamp,
    ) -> Result<Writes<'a>, Failure> {
        let mut writes = Writes {
            outputs: Vec::with_capacity(outputs.len()),
            requests: Vec::new(),
            were_sent: false,
        };
        for (index, OutputRef { topic, mut record, options }) in outputs.into_iter().enumerate() {
            if topic == Some(HttpOutput::TOPIC) {
                record.create_ts = now;
                let mut request = self.request(&record.to_owned_record())?;
                request.record.key = key_of(request.record.key, input.key());
                check(index, &(&request.record).into())?;
                writes.requests.push(RecordWrite { hops, ..request });
                continue;
            }

            let (grant, topic) = self.resolve(topic)?;
            record.create_ts = input_ts;
            // Only the options control an output. The role is stored, so copies, delays and
            // recovery agree.
            for header in &mut record.headers {
                if is_control(header) {
                    header.role = HeaderRole::Data;
                }
            }

            let mut write = WriteRef {
                topic,
                record,
                controls: Vec::new(),
                hops,
                deliver_at: None,
                has_custom_time: false,
            };
            if let Some(options) = options {
                apply_options(index, &mut write, *options, now)?;
            }
            check(index, &write.record())?;
            writes.outputs.push((grant, write));
        }
        Ok(writes)
    }

    /// Validates an HTTP request and converts it to a record keyed by its host.
    fn request(&self, record: &Record) -> Result<RecordWrite, Failure> {
        let invalid =
            |what| output_failure(FailureReason::InvalidOutput, format!("HTTP request: {what}"));
        let request = HttpOutput::from_record(record).map_err(invalid)?;
        let url =
            self.http.check(&request).map_err(|(reason, detail)| output_failure(reason, detail))?;
        let Output { value, headers, .. } = request.into_output();
        let key = Some(host_of(&url).into());
        let record = Record { key, value, headers, create_ts: record.create_ts };
        Ok(RecordWrite::new(TopicName::requests(), record, 0))
    }
}

/// Builds the failure for the invalid output with this index. `what` completes the sentence "output
/// N".
#[cold]
fn invalid(index: usize, what: String) -> Failure {
    output_failure(FailureReason::InvalidOutput, format!("output {index} {what}"))
}

/// Whether the broker would act on a header.
#[inline]
fn is_control(header: &HeaderRef<'_>) -> bool {
    header.role == HeaderRole::Native && Header::CONTROLS.contains(&header.name)
}

/// Applies the options of the output with this index: its create time, delay, time to live and
/// idempotency key. The output must still have the create time of its input.
fn apply_options(
    index: usize,
    write: &mut WriteRef<'_>,
    options: OutputOptions,
    now: Timestamp,
) -> Result<(), Failure> {
    let OutputOptions { create_ts, deliver_at, ttl_ms, idempotency_key } = options;
    if let Some(Err(error)) = deliver_at.map(|due| DeliverAt::Time(due).time(now)) {
        return Err(invalid(index, format!("is rejected: {error}")));
    }
    // A due time that has passed counts too, so that the result does not depend on the lane's lag.
    let input_ts = write.record.create_ts;
    let default_ts = deliver_at.filter(|due| *due > now.min(input_ts)).unwrap_or(input_ts);
    write.record.create_ts = create_ts.unwrap_or(default_ts);
    write.has_custom_time = write.record.create_ts != default_ts;
    write.deliver_at = deliver_at.filter(|due| *due > now);

    if let Some(ms) = ttl_ms {
        write.controls.push(Header::new(TTL_HEADER, ms.to_string()));
    }
    if let Some(key) = idempotency_key {
        if !Idempotency::is_key(&key) {
            return Err(invalid(index, "has an empty idempotency key".to_owned()));
        }
        write.controls.push(Header::new(Idempotency::HEADER, key));
    }
    Ok(())
}

/// Checks the output with this index against the limits on sizes and headers.
#[inline]
fn check(index: usize, record: &RecordParts<'_>) -> Result<(), Failure> {
    let invalid = |what: String| invalid(index, what);
    let bytes = record.value.map_or(0, <[u8]>::len);
    let max = limits::VALUE_BYTES_MAX;
    if bytes > max {
        return Err(invalid(format!("has {bytes} bytes, at most {max} are allowed")));
    }

    let bytes = BatchBuilder::metadata_bytes(record);
    let max = limits::METADATA_BYTES_MAX + limits::BROKER_HEADER_BYTES_MAX;
    if bytes > max {
        return Err(invalid(format!(
            "has {bytes} bytes besides its value, at most {max} are allowed"
        )));
    }

    if record.headers.len() > limits::PRODUCED_HEADERS_MAX {
        return Err(invalid(format!("has more than {} headers", limits::PRODUCED_HEADERS_MAX)));
    }
    for header @ HeaderRef { name, .. } in &record.headers {
        if header.stored_name_bytes() > usize::from(u16::MAX) {
            return Err(invalid("has a header name longer than 65,535 bytes".to_owned()));
        }
        if header.is_reserved() {
            return Err(invalid(format!(
                "has the header {name:?}, which is reserved for the broker"
            )));
        }
    }
    Ok(())
}

/// Builds a failure that an output has caused, after which the module's instance stays usable.
fn output_failure(reason: FailureReason, detail: String) -> Failure {
    Failure { reason, detail, instance_lost: false }
}

/// A hash of the outputs for one record, by which a replay detects that they have changed.
///
/// It covers the topics, keys, values, headers and the times that the module has set, in order. The
/// value is the low 32 bits of a chain of XXH3 hashes, in which each field's hash seeds the next.
/// If a record has a single output, that output's own hash is also the record's.
#[derive(Debug, Default)]
pub struct OutputsHash(Option<u32>);

impl OutputsHash {
    /// Adds an output, and returns its own hash.
    pub fn add(&mut self, write: &RecordWrite) -> u32 {
        self.add_borrowed(&write.into())
    }

    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "the low bits are stored")]
    pub(crate) fn add_borrowed(&mut self, write: &WriteRef<'_>) -> u32 {
        let record = write.record();
        let RecordParts { key, value, headers, create_ts } = &*record;
        let mut hash = 0_u64;
        let mut field = |bytes: Option<&[u8]>| {
            hash = match bytes {
                Some(bytes) => xxh3_64_with_seed(bytes, hash),
                None => hash.wrapping_add(1),
            };
        };

        field(Some(write.topic.as_str().as_bytes()));
        field(*key);
        field(*value);
        // Skip the broker's own headers, which a dry run does not add.
        for header in headers.iter().filter(|header| !header.is_reserved()) {
            field(Some(header.name.as_bytes()));
            field(Some(header.value));
            // A control differs from data of the same name.
            if is_control(header) {
                field(None);
            }
        }
        if write.has_custom_time {
            field(Some(b"create-time"));
            field(Some(&create_ts.0.to_le_bytes()));
        }
        if let Some(time) = write.deliver_at {
            field(Some(&time.0.to_le_bytes()));
        }

        let combined = match self.0 {
            Some(earlier) => xxh3_64_with_seed(&earlier.to_le_bytes(), hash),
            None => hash,
        };
        self.0 = Some(combined as u32);
        hash as u32
    }

    /// Returns the hash of the outputs that were added, or `None` if there were none, and starts
    /// over for the next record.
    pub fn take(&mut self) -> Option<u32> {
        self.0.take()
    }
}

/// Chooses the partition of a record that the broker writes, and returns its index. A record
/// without a key goes to `keyless` modulo the number of partitions. Dead letters, and keyless
/// records of a transaction, stay in this shard.
pub(crate) fn place(
    topic: &TopicRecord,
    key: Option<&[u8]>,
    is_dead_letter: impl FnOnce() -> bool,
    is_transactional: bool,
    keyless: u64,
) -> u32 {
    let index = topic.partition_for(key).unwrap_or_else(|| {
        u32::try_from(keyless % u64::from(topic.partitions.max(1))).expect("less than a u32")
    });
    // A dead letter stays in its lane's shard, which lists and redrives it.
    let is_local = (topic.is_spread() && is_dead_letter()) || (is_transactional && key.is_none());
    if is_local { topic.local_index(index) } else { index }
}

/// Collects records into batches, one or more for each destination partition.
///
/// A router's output can have *sources*: the produced records from which it was derived. The
/// sequencer omits it if all of them turn out to be duplicates.
#[derive(Debug, Default)]
pub struct BatchAccumulator {
    batches: Vec<OutputBatch>,
    /// The index in `batches` of each partition's newest batch. Only that one grows, to preserve
    /// order.
    open: BTreeMap<PartitionId, usize>,
    /// The delayed records, each with its destination and due time.
    delayed: Vec<(ScheduleRecord, Record)>,
    /// Pairs of a record's index in `delayed` and a produced record from which a router has derived
    /// it.
    delayed_sources: Vec<(usize, RecordIndex)>,
    records: usize,
    bytes: usize,
    /// The size in bytes beyond which a small record begins a new batch; `None` if a batch grows as
    /// far as it can.
    batch_bytes_max: Option<usize>,
    /// Whether the records join a Kafka transaction, whose copies cannot be forwarded to another
    /// shard.
    is_transactional: bool,
    /// The produced records from which the outputs that are added next are derived. Such an output
    /// is stored only if at least one of these produced records is. Empty for no such condition.
    pub sources: Vec<RecordIndex>,
}

/// A batch under construction. All its records have the same hop count.
#[derive(Debug)]
struct OutputBatch {
    partition: PartitionId,
    hops: u8,
    records: BatchBuilder,
    /// Pairs of a record's index in this batch and a produced record from which it was derived.
    /// Empty unless those may turn out to be duplicates.
    sources: Vec<(u32, RecordIndex)>,
}

/// The error for a record whose destination topic does not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicMissing(pub TopicName);

impl BatchAccumulator {
    /// Creates an accumulator for the outputs of routers. `is_transactional` is whether they join a
    /// Kafka transaction.
    pub fn for_routers(is_transactional: bool) -> Self {
        Self { is_transactional, ..Self::default() }
    }

    /// Creates an accumulator for the many outputs of a run. It starts a new batch at a fixed size,
    /// so that most batches have buffers of that size, which are never copied to grow, and which
    /// the allocator can reuse.
    pub(crate) fn for_run() -> Self {
        Self { batch_bytes_max: Some(crate::limits::RUN_BATCH_BYTES), ..Self::default() }
    }

    /// Adds a record, and returns its partition. A record without a key goes to partition `keyless`
    /// modulo the number of partitions, so that the same input always writes to the same partition.
    ///
    /// # Errors
    /// Fails if the record's topic is not in the catalog.
    pub fn add(
        &mut self,
        catalog: &Catalog,
        write: &RecordWrite,
        keyless: u64,
    ) -> Result<PartitionId, TopicMissing> {
        let topic = catalog.topic(&write.topic).ok_or_else(|| TopicMissing(write.topic.clone()))?;
        Ok(self.add_borrowed(topic, &write.into(), keyless))
    }

    /// The topic of each delayed record.
    pub fn delayed_topics(&self) -> impl Iterator<Item = logmill_model::TopicId> {
        self.delayed.iter().map(|(schedule, _)| schedule.topic)
    }

    /// Adds a record to `topic` as [`add`](Self::add) does, and returns its partition. For a
    /// delayed record, that is the partition of `_schedules`.
    #[inline]
    pub(crate) fn add_borrowed(
        &mut self,
        topic: &TopicRecord,
        write: &WriteRef<'_>,
        keyless: u64,
    ) -> PartitionId {
        let is_dead_letter =
            || write.record.find_control(logmill_model::DeadLetter::MARKER).is_some();
        let index = place(topic, write.record.key, is_dead_letter, self.is_transactional, keyless);
        let partition = PartitionId::new(topic.id, index);
        let record = write.record();

        if let Some(due) = write.deliver_at {
            self.count(BatchBuilder::encoded_bytes(&*record));
            // A record's key determines its partition only when it is due.
            let partition = write.record.key.is_none().then_some(index);
            let schedule = ScheduleRecord { due, topic: topic.id, partition, hops: write.hops };
            let at = self.delayed.len();
            self.delayed_sources.extend(self.sources.iter().map(|source| (at, *source)));
            self.delayed.push((schedule, record.to_owned_record()));
            return PartitionId::SCHEDULES;
        }
        self.add_to(partition, &*record, write.hops);
        partition
    }

    /// Adds an output of a deployment as [`add`](Self::add) does. An HTTP request goes to the
    /// deployment's partition of pending requests instead.
    ///
    /// # Errors
    /// Fails if the record's topic is not in the catalog.
    pub fn add_output(
        &mut self,
        deployment: DeploymentId,
        catalog: &Catalog,
        write: &RecordWrite,
        keyless: u64,
    ) -> Result<PartitionId, TopicMissing> {
        if write.is_request()
            && let Some(partition) = PartitionId::requests_of(deployment)
        {
            self.add_to(partition, &write.record, write.hops);
            return Ok(partition);
        }
        self.add(catalog, write, keyless)
    }

    /// Adds a record to this partition, whatever its key.
    #[inline]
    pub fn add_to(&mut self, partition: PartitionId, record: &impl RecordView, hops: u8) {
        let bytes = BatchBuilder::encoded_bytes(record);
        self.count(bytes);
        let open = self.open.get(&partition).copied();

        // A small record that overfills its batch begins a new one. That will probably fill up too,
        // so it gets its full capacity at once.
        let mut capacity = None;
        if let Some(max) = self.batch_bytes_max
            && bytes <= max / 8
            && open.is_some_and(|at| self.batches[at].records.encoded_len() + bytes > max)
        {
            capacity = Some(max);
        }

        if capacity.is_none()
            && let Some(newest) = open.map(|at| &mut self.batches[at])
            && newest.hops == hops
            && newest.records.push(record).is_ok()
        {
            let index = newest.records.record_count() - 1;
            newest.sources.extend(self.sources.iter().map(|source| (index, *source)));
            return;
        }

        let mut records = BatchBuilder::with_capacity(capacity.unwrap_or(0));
        records.push(record).expect("a checked record fits an empty batch");
        self.open.insert(partition, self.batches.len());
        let sources = self.sources.iter().map(|source| (0, *source)).collect();
        self.batches.push(OutputBatch { partition, hops, records, sources });
    }

    #[inline]
    fn count(&mut self, record_bytes: usize) {
        self.records += 1;
        self.bytes += record_bytes;
    }

    /// Returns the number of batches so far. All delayed records together count as one.
    pub(crate) fn batches(&self) -> usize {
        self.batches.len() + usize::from(!self.delayed.is_empty())
    }

    /// The number of records so far.
    pub fn records(&self) -> usize {
        self.records
    }

    /// Size of the records so far, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Converts the batches to appends, in the order of their first records, with the delayed
    /// records last. `ids` supplies the IDs of those.
    pub fn into_appends(self, ids: &ScheduleIds) -> impl Iterator<Item = Append> {
        let delayed =
            self.delayed.iter().map(|(schedule, record)| schedule.encode(ids.next(), record));
        let delayed = RecordBatch::pack(delayed).expect("a checked record fits a batch");
        let mut delayed_sources = self.delayed_sources.into_iter().peekable();
        let mut next = 0;
        let delayed = delayed.into_iter().map(move |batch| {
            let mut sources = Vec::new();
            for index in 0..batch.record_count() {
                while let Some((_, source)) = delayed_sources.next_if(|(at, _)| *at == next) {
                    sources.push((index, source));
                }
                next += 1;
            }
            derived_append(PartitionId::SCHEDULES, batch, sources)
        });
        let appends = self.batches.into_iter().map(|output| Append {
            hops: output.hops,
            ..derived_append(output.partition, output.records.seal(), output.sources)
        });
        appends.chain(delayed)
    }
}

/// Builds the append for a batch of outputs. `sources` pairs the index of an output with a produced
/// record that it derives from, and may be empty.
fn derived_append(
    partition: PartitionId,
    batch: RecordBatch,
    sources: Vec<(u32, RecordIndex)>,
) -> Append {
    let records = if sources.is_empty() { None } else { batch.plain() };
    let sources = records.map(|records| OutputSources { records, sources });
    Append { sources, ..Append::new(partition, batch) }
}

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use logmill_model::TopicId;
    use logmill_state::internal::{CatalogRecord, TopicRecord};

    use super::*;

    fn grant(alias: Option<&str>, topic: &str) -> OutputGrant {
        OutputGrant { alias: alias.map(str::to_owned), topic: topic.parse().unwrap() }
    }

    fn ids() -> ScheduleIds {
        ScheduleIds::new(logmill_model::ShardId(0), logmill_model::Epoch(1))
    }

    fn output(topic: Option<&str>) -> Output {
        Output { topic: topic.map(str::to_owned), ..Output::default() }
    }

    fn reason(grants: &Grants, output: Output) -> Option<FailureReason> {
        grants
            .writes(&[output], &Record::default(), 1, Timestamp(0))
            .err()
            .map(|failure| failure.reason)
    }

    #[test]
    fn an_output_goes_only_where_it_is_granted() {
        let grants = Grants::new(&[grant(Some("a"), "topic.a"), grant(None, "topic.b")]);
        let outputs = vec![output(Some("a")), output(Some("topic.b"))];
        let writes = grants.writes(&outputs, &Record::default(), 1, Timestamp(0));
        let topics: Vec<_> = writes.unwrap().into_iter().map(|w| w.topic.to_string()).collect();
        assert_eq!(topics, ["topic.a", "topic.b"]);
        for not_granted in [Some("topic.a"), Some("x"), None] {
            assert_eq!(reason(&grants, output(not_granted)), Some(FailureReason::NotGranted));
        }
        let one = Grants::new(&[grant(Some("a"), "topic.a")]);
        assert_eq!(reason(&one, output(None)), None);
    }

    #[test]
    fn an_output_that_violates_a_record_rule_is_invalid() {
        let grants = Grants::new(&[grant(None, "t")]);
        let reserved =
            Output { headers: vec![Header::new("dlq-reason", "x")], ..Output::default() };
        assert_eq!(reason(&grants, reserved), Some(FailureReason::InvalidOutput));
        let large = Output { value: Some(vec![0; (16 << 20) + 1].into()), ..Output::default() };
        assert_eq!(reason(&grants, large), Some(FailureReason::InvalidOutput));
        let options = OutputOptions { idempotency_key: Some("".into()), ..Default::default() };
        let empty_key = Output { options: options.boxed(), ..Output::default() };
        assert_eq!(reason(&grants, empty_key), Some(FailureReason::InvalidOutput));
        let many = Output { headers: vec![Header::new("h", ""); 1025], ..Output::default() };
        assert_eq!(reason(&grants, many), Some(FailureReason::InvalidOutput));
    }

    #[test]
    fn an_output_has_the_time_of_its_input_unless_it_sets_another_or_is_delayed() {
        let grants = Grants::new(&[grant(None, "t")]);
        for ((set_create_ts, set_deliver_at), create_ts, deliver_at) in [
            ((None, None), 10, None),
            ((Some(5), None), 5, None),
            ((None, Some(200)), 200, Some(200)),
            ((None, Some(50)), 50, None),
            ((None, Some(0)), 10, None),
            ((Some(5), Some(200)), 5, Some(200)),
        ] {
            let options = OutputOptions {
                create_ts: set_create_ts.map(Timestamp),
                deliver_at: set_deliver_at.map(Timestamp),
                ..OutputOptions::default()
            };
            let output = Output { options: options.clone().boxed(), ..Output::default() };
            let input = Record { create_ts: Timestamp(10), ..Record::default() };
            let writes = grants.writes(&[output], &input, 1, Timestamp(100)).unwrap();
            let record = Record { create_ts: Timestamp(create_ts), ..Record::default() };
            assert_eq!(writes[0].record, record, "{options:?}");
            assert_eq!(writes[0].deliver_at, deliver_at.map(Timestamp), "{options:?}");
        }
    }

    #[test]
    fn only_the_options_of_an_output_control_it_and_never_its_headers() {
        let grants = Grants::new(&[grant(None, "t")]);
        let write = |output: Output| {
            grants.writes(&[output], &Record::default(), 1, Timestamp(100)).unwrap().remove(0)
        };

        let headers = Header::CONTROLS.map(|name| Header::new(name, "64000")).into();
        let plain = write(Output { headers, ..Output::default() });
        assert_eq!(plain.record.headers, Header::CONTROLS.map(|name| Header::data(name, "64000")));
        assert_eq!((plain.deliver_at, plain.record.create_ts), (None, Timestamp::ZERO));

        let idempotency_key = Some("k".into());
        let options = OutputOptions { ttl_ms: Some(64), idempotency_key, ..Default::default() };
        let controlled = write(Output { options: options.boxed(), ..Output::default() });
        let expected = [Header::new("ttl", "64"), Header::new("idempotency-key", "k")];
        assert_eq!(controlled.record.headers, expected);
    }

    #[test]
    fn equal_outputs_have_equal_hashes_regardless_of_an_inherited_time() {
        let hash = |writes: &[RecordWrite]| {
            let mut hash = OutputsHash::default();
            for write in writes {
                hash.add(write);
            }
            hash.take()
        };
        let write = |topic: &str, key: Option<&str>, value: Option<&str>, at| {
            let key = key.map(|text| text.to_owned().into());
            let value = value.map(|text| text.to_owned().into());
            let record = Record { key, value, headers: Vec::new(), create_ts: Timestamp(at) };
            RecordWrite::new(topic.parse().unwrap(), record, 1)
        };
        let one = write("a", Some("k"), Some("v"), 1);
        assert_eq!(hash(&[]), None);
        // Part of the stored format: never change these values. They were computed with Python's `xxhash`.
        assert_eq!(hash(&[write("a", None, Some("v"), 1)]), Some(0x1cb5_3064));
        assert_eq!(hash(&[one.clone(), one.clone()]), Some(0x8822_afda));
        assert_eq!(hash(from_ref(&one)), hash(&[write("a", Some("k"), Some("v"), 2)]));
        let others = [
            write("b", Some("k"), Some("v"), 1),
            write("a", Some("kv"), None, 1),
            write("a", Some("kv"), Some(""), 1),
            write("a", None, Some("kv"), 1),
        ];
        let mut hashes: Vec<_> = others.iter().map(|other| hash(from_ref(other))).collect();
        hashes.extend([hash(from_ref(&one)), hash(&[one.clone(), one])]);
        hashes.sort_unstable();
        hashes.dedup();
        assert_eq!(hashes.len(), 6);
    }

    #[test]
    fn records_with_different_hops_go_to_separate_batches_in_order() {
        let mut catalog = Catalog::default();
        let topic = TopicRecord::new(TopicId(32), 1, Timestamp(0));
        let name: TopicName = "t".parse().unwrap();
        catalog.apply(&CatalogRecord::Topic(name.clone(), Some(topic)));
        let mut accumulator = BatchAccumulator::default();
        for (value, hops) in [("a", 1), ("b", 1), ("c", 2), ("d", 1)] {
            let record = Record { value: Some(value.into()), ..Record::default() };
            accumulator.add(&catalog, &RecordWrite::new(name.clone(), record, hops), 0).unwrap();
        }
        let batches: Vec<_> = accumulator
            .into_appends(&ids())
            .map(|append| (append.hops, append.batch.record_count()))
            .collect();
        assert_eq!(batches, [(1, 2), (2, 1), (1, 1)]);
    }

    #[test]
    fn a_full_batch_is_followed_by_another_in_the_same_partition() {
        let mut catalog = Catalog::default();
        let topic = TopicRecord::new(TopicId(32), 1, Timestamp(0));
        let name: TopicName = "t".parse().unwrap();
        catalog.apply(&CatalogRecord::Topic(name.clone(), Some(topic)));
        let record = Record { value: Some(vec![0; 900_000].into()), ..Record::default() };
        let write = RecordWrite::new(name, record, 1);
        let mut accumulator = BatchAccumulator::default();
        for _ in 0..5 {
            accumulator.add(&catalog, &write, 0).unwrap();
        }
        let counts: Vec<_> =
            accumulator.into_appends(&ids()).map(|append| append.batch.record_count()).collect();
        assert_eq!(counts, [2, 2, 1]);
        let missing = RecordWrite { topic: "gone".parse().unwrap(), ..write };
        assert!(BatchAccumulator::default().add(&catalog, &missing, 0).is_err());
    }
}
