//! The outputs of modules: resolves their topics, checks them, and packs them into batches. Pure.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_catalog::egress::access::HttpAccess;
use logmill_catalog::egress::url::host_of;
use logmill_model::internal::TopicRecord;
use logmill_model::{
    BatchBuilder, DeliverAt, DeploymentId, DeploymentSpec, FailureReason, Header, HeaderRole,
    HttpOutput, Idempotency, Output, OutputGrant, OutputSources, PartitionId, Record, RecordBatch,
    RecordIndex, Timestamp, TopicName, limits,
};
use logmill_state::Append;
use logmill_state::delivery::RecordWrite;
use logmill_state::internal::ScheduleRecord;
use logmill_state::schedule_ids::ScheduleIds;
use logmill_wasm::Failure;

/// Fields larger than this many bytes are hashed in place instead of being buffered.
const GATHERED_FIELD_MAX: usize = 1 << 10;

/// The topics that a deployment may write to, by the names that its module uses.
#[derive(Debug, Clone)]
pub struct Grants {
    by_name: HashMap<String, TopicName>,
    only: Option<TopicName>,
    http: Arc<HttpAccess>,
    /// Whether an output keeps a due time that has passed, so that a live replay can compare it.
    pub keeps_past_due_times: bool,
}

impl Grants {
    pub fn new(grants: &[OutputGrant]) -> Self {
        Self {
            by_name: grants
                .iter()
                .map(|grant| (grant.name().to_owned(), grant.topic.clone()))
                .collect(),
            only: if let [grant] = grants { Some(grant.topic.clone()) } else { None },
            http: Arc::default(),
            keeps_past_due_times: false,
        }
    }

    /// Creates the grants of a deployment, including those for HTTP requests.
    pub(crate) fn from_settings(settings: &DeploymentSpec) -> Self {
        // Validated at deploy time.
        let http = HttpAccess::new(settings.http()).unwrap_or_default();
        Self { http: Arc::new(http), ..Self::new(&settings.out) }
    }

    /// The granted topics.
    pub fn topics(&self) -> impl Iterator<Item = &TopicName> {
        self.by_name.values()
    }

    fn resolve(&self, name: Option<&str>) -> Result<&TopicName, Failure> {
        let topic = match name {
            Some(name) => self.by_name.get(name),
            None => self.only.as_ref(),
        };
        topic.ok_or_else(|| {
            let mut granted: Vec<_> = self.by_name.keys().map(String::as_str).collect();
            granted.sort_unstable();
            let granted = granted.join(", ");
            output_failure(
                FailureReason::NotGranted,
                match name {
                    Some(name) => {
                        format!("output to {name:?} is not granted; granted topics: {granted}")
                    }
                    None => format!(
                        "output without a topic needs exactly one --out; granted topics: {granted}"
                    ),
                },
            )
        })
    }

    /// Validates outputs and converts them to records. `input_ts` is the time of their input, which each
    /// inherits as its create time unless it sets another or is delayed.
    pub fn writes(
        &self,
        outputs: Vec<Output>,
        hops: u8,
        input_ts: Timestamp,
        now: Timestamp,
    ) -> Result<Vec<RecordWrite>, Failure> {
        outputs
            .into_iter()
            .enumerate()
            .map(|(index, Output { topic, key, value, mut headers })| {
                if topic.as_deref() == Some(HttpOutput::TOPIC) {
                    let record = Record { key, value, headers, create_ts: now };
                    return Ok(RecordWrite { hops, ..self.request(index, &record)? });
                }
                let topic = self.resolve(topic.as_deref())?.clone();
                let due = take_time(index, &mut headers, DeliverAt::HEADER)?;
                if let Some(Err(error)) = due.map(|due| DeliverAt::Time(due).time(now)) {
                    return Err(invalid(index, format!("is rejected: {error}")));
                }
                // A due time that has passed counts too, so that the result does not depend on the lane's lag.
                let default_ts = due.filter(|due| *due > now.min(input_ts)).unwrap_or(input_ts);
                let create_ts =
                    take_time(index, &mut headers, Header::CREATE_TIME)?.unwrap_or(default_ts);
                let has_custom_time = create_ts != default_ts;
                let record = Record { key, value, headers, create_ts };
                check(index, &record)?;
                if record.headers.iter().any(Header::is_invalid_ttl) {
                    let what = "has a bad ttl header; use milliseconds or a duration such as 30s";
                    return Err(invalid(index, what.to_owned()));
                }
                let deliver_at = due.filter(|due| *due > now || self.keeps_past_due_times);
                Ok(RecordWrite { topic, record, hops, deliver_at, has_custom_time })
            })
            .collect()
    }

    /// Validates an HTTP request and converts it to a record keyed by its host.
    fn request(&self, index: usize, record: &Record) -> Result<RecordWrite, Failure> {
        let invalid =
            |what| output_failure(FailureReason::InvalidOutput, format!("HTTP request: {what}"));
        let mut request = HttpOutput::from_record(record).map_err(invalid)?;
        let url =
            self.http.check(&request).map_err(|(reason, detail)| output_failure(reason, detail))?;
        if let Some(name) = &request.reply_to {
            request.reply_to = Some(self.resolve(Some(name))?.to_string());
        }
        let Output { value, headers, .. } = request.into_output();
        let key = Some(host_of(&url).into());
        let record = Record { key, value, headers, create_ts: record.create_ts };
        check(index, &record)?;
        Ok(RecordWrite::new(TopicName::requests(), record, 0))
    }
}

/// Turns the idempotency keys that outputs have inherited from their input into data. Such a key identifies
/// the input, which may have many outputs. The role is stored, so copies, delays and recovery agree.
pub fn demote_inherited_keys(writes: &mut [RecordWrite], input: &Record) {
    let Some(key) = input.header(Idempotency::HEADER) else { return };
    let outputs = writes.iter_mut().filter(|write| !write.is_request());
    for header in outputs.flat_map(|write| &mut write.record.headers) {
        if header.is_control(Idempotency::HEADER) && header.value == *key {
            header.role = HeaderRole::Data;
        }
    }
}

fn invalid(index: usize, what: String) -> Failure {
    output_failure(FailureReason::InvalidOutput, format!("output {index} {what}"))
}

/// Removes an output's control headers of this name, and returns the time in the first.
fn take_time(
    index: usize,
    headers: &mut Vec<Header>,
    name: &str,
) -> Result<Option<Timestamp>, Failure> {
    let Some(header) = headers.iter().find(|header| header.is_control(name)) else {
        return Ok(None);
    };
    let time = Timestamp::from_header(&header.value).ok_or_else(|| {
        invalid(index, format!("has a bad {name} header; use milliseconds since 1970, or RFC 3339"))
    })?;
    headers.retain(|header| !header.is_control(name));
    Ok(Some(time))
}

fn check(index: usize, record: &Record) -> Result<(), Failure> {
    let invalid = |what: String| invalid(index, what);
    let bytes = BatchBuilder::encoded_bytes(record);
    let max = limits::RECORD_BYTES_MAX + limits::BROKER_HEADER_BYTES_MAX;
    if bytes > max {
        return Err(invalid(format!("has {bytes} bytes, at most {max} are allowed")));
    }
    if record.headers.len() > limits::PRODUCED_HEADERS_MAX {
        return Err(invalid(format!("has more than {} headers", limits::PRODUCED_HEADERS_MAX)));
    }
    for header @ Header { name, .. } in &record.headers {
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

/// A failure caused by an output: the instance stays usable.
fn output_failure(reason: FailureReason, detail: String) -> Failure {
    Failure { reason, detail, instance_lost: false }
}

/// A hash of a record's outputs: topics, keys, values, headers and the times that the module has set, in
/// order. CRC-32C over length-prefixed fields.
#[derive(Debug, Default)]
pub struct OutputsHash {
    /// None without outputs.
    crc: Option<u32>,
    /// Small fields not yet in `crc`: one long CRC is faster than many short ones.
    gathered: Vec<u8>,
}

impl OutputsHash {
    pub fn add(&mut self, write: &RecordWrite) {
        let Record { key, value, headers, create_ts } = &write.record;
        self.crc.get_or_insert_default();
        self.field(Some(write.topic.as_str().as_bytes()));
        self.field(key.as_deref());
        self.field(value.as_deref());
        // Skip the broker's own headers, which a dry run does not add.
        for Header { name, value, .. } in headers.iter().filter(|header| !header.is_reserved()) {
            self.field(Some(name.as_bytes()));
            self.field(Some(value));
        }
        if write.has_custom_time {
            self.field(Some(Header::CREATE_TIME.as_bytes()));
            self.field(Some(&create_ts.0.to_le_bytes()));
        }
        if let Some(time) = write.deliver_at {
            self.field(Some(&time.0.to_le_bytes()));
        }
    }

    fn field(&mut self, bytes: Option<&[u8]>) {
        let length =
            bytes.map_or(u32::MAX, |field| u32::try_from(field.len()).unwrap_or(u32::MAX - 1));
        self.gathered.extend(length.to_le_bytes());
        match bytes {
            Some(bytes) if bytes.len() > GATHERED_FIELD_MAX => {
                self.finish();
                self.crc = self.crc.map(|crc| crc32c::crc32c_append(crc, bytes));
            }
            bytes => self.gathered.extend(bytes.unwrap_or_default()),
        }
    }

    fn finish(&mut self) {
        self.crc = self.crc.map(|crc| crc32c::crc32c_append(crc, &self.gathered));
        self.gathered.clear();
    }

    /// Returns the hash, and starts the next record's.
    pub fn take(&mut self) -> Option<u32> {
        self.finish();
        self.crc.take()
    }
}

/// Batches under construction, one or more for each destination partition.
#[derive(Debug, Default)]
pub struct BatchAccumulator {
    batches: Vec<OutputBatch>,
    /// The newest batch of each partition. Only that one grows, to preserve order.
    open: HashMap<PartitionId, usize>,
    delayed: Vec<(ScheduleRecord, Record)>,
    /// The sources of the delayed records.
    pub delayed_sources: Vec<RecordIndex>,
    records: usize,
    bytes: usize,
    /// The number of appends that precede these batches in their commit.
    first_append: usize,
    /// Whether the records join a Kafka transaction, whose copies cannot be forwarded to another shard.
    is_transactional: bool,
    /// The sources of the next records: each is stored only if one of these is. Empty for no condition.
    pub sources: Vec<RecordIndex>,
}

#[derive(Debug)]
struct OutputBatch {
    partition: PartitionId,
    hops: u8,
    records: BatchBuilder,
    /// The sources of the records, if they may turn out to be duplicates.
    sources: Vec<(u32, RecordIndex)>,
}

/// The destination topic does not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicMissing(pub TopicName);

impl BatchAccumulator {
    /// Creates an accumulator whose batches follow this number of appends in their commit.
    pub fn after(appends: usize, is_transactional: bool) -> Self {
        Self { first_append: appends, is_transactional, ..Self::default() }
    }

    /// The place in the commit of the newest record for a partition.
    pub fn newest(&self, partition: PartitionId) -> Option<RecordIndex> {
        let at = *self.open.get(&partition)?;
        let index = self.batches[at].records.record_count() - 1;
        Some(RecordIndex { append: self.first_append + at, index })
    }

    /// Adds a record, and returns its partition. A record without a key goes to partition `keyless`
    /// modulo the number of partitions, so that the same input always writes to the same partition.
    pub fn add(
        &mut self,
        catalog: &Catalog,
        write: &RecordWrite,
        keyless: u64,
    ) -> Result<PartitionId, TopicMissing> {
        let topic = catalog.topic(&write.topic).ok_or_else(|| TopicMissing(write.topic.clone()))?;
        let is_dead_letter = || write.record.control(logmill_model::DeadLetter::MARKER).is_some();
        let index = self.place(topic, write.record.key.as_deref(), is_dead_letter, keyless);
        let partition = PartitionId::new(topic.id, index);
        if let Some(due) = write.deliver_at {
            self.records += 1;
            self.bytes += BatchBuilder::encoded_bytes(&write.record);
            // Its key determines the partition when it is due.
            let partition = write.record.key.is_none().then_some(index);
            let schedule = ScheduleRecord { due, topic: topic.id, partition, hops: write.hops };
            self.delayed.push((schedule, write.record.clone()));
            self.delayed_sources.extend_from_slice(&self.sources);
            return Ok(PartitionId::SCHEDULES);
        }
        self.add_to(partition, write);
        Ok(partition)
    }

    /// The index of the partition that [`add`](Self::add) chooses.
    pub(crate) fn place(
        &self,
        topic: &TopicRecord,
        key: Option<&[u8]>,
        is_dead_letter: impl FnOnce() -> bool,
        keyless: u64,
    ) -> u32 {
        let index = topic.partition_for(key).unwrap_or_else(|| {
            u32::try_from(keyless % u64::from(topic.partitions.max(1))).expect("less than a u32")
        });
        // A dead letter stays in its lane's shard, which lists and redrives it.
        let is_local =
            (topic.is_spread() && is_dead_letter()) || (self.is_transactional && key.is_none());
        if is_local { topic.local_index(index) } else { index }
    }

    /// Adds an output of a deployment, which may be an HTTP request.
    pub fn add_output(
        &mut self,
        deployment: DeploymentId,
        catalog: &Catalog,
        write: &RecordWrite,
        keyless: u64,
    ) -> Result<PartitionId, TopicMissing> {
        match PartitionId::requests_of(deployment).filter(|_| write.is_request()) {
            Some(partition) => {
                self.add_to(partition, write);
                Ok(partition)
            }
            None => self.add(catalog, write, keyless),
        }
    }

    /// Adds a record to this partition, whatever its key.
    pub(crate) fn add_to(&mut self, partition: PartitionId, write: &RecordWrite) {
        self.records += 1;
        self.bytes += BatchBuilder::encoded_bytes(&write.record);
        // The sequencer decides appends in order, so a record must follow its sources.
        let follows_sources =
            |at: &usize| self.sources.iter().all(|source| source.append < self.first_append + at);
        let open = self.open.get(&partition).copied().filter(follows_sources);
        if let Some(newest) = open.map(|at| &mut self.batches[at])
            && newest.hops == write.hops
            && newest.records.push(&write.record).is_ok()
        {
            let index = newest.records.record_count() - 1;
            newest.sources.extend(self.sources.iter().map(|source| (index, *source)));
            return;
        }
        let mut records = BatchBuilder::default();
        records.push(&write.record).expect("a checked record fits an empty batch");
        self.open.insert(partition, self.batches.len());
        let sources = self.sources.iter().map(|source| (0, *source)).collect();
        self.batches.push(OutputBatch { partition, hops: write.hops, records, sources });
    }

    /// The number of batches so far.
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

    /// Returns the appends, ordered by first record, with delayed records last.
    pub fn into_appends(self, ids: &ScheduleIds) -> impl Iterator<Item = Append> {
        let delayed =
            self.delayed.iter().map(|(schedule, record)| schedule.encode(ids.next(), record));
        let delayed = RecordBatch::pack(delayed).expect("a checked record fits a batch");
        let delayed = delayed.into_iter().map(|batch| Append::new(PartitionId::SCHEDULES, batch));
        let appends = self.batches.into_iter().map(|output| {
            let batch = output.records.seal();
            let sources = output.sources;
            let records = batch.plain().filter(|_| !sources.is_empty());
            let sources = records.map(|records| OutputSources { records, sources });
            Append { hops: output.hops, sources, ..Append::new(output.partition, batch) }
        });
        appends.chain(delayed)
    }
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
            .writes(vec![output], 1, Timestamp(0), Timestamp(0))
            .err()
            .map(|failure| failure.reason)
    }

    #[test]
    fn an_output_goes_only_where_it_is_granted() {
        let grants = Grants::new(&[grant(Some("a"), "topic.a"), grant(None, "topic.b")]);
        let outputs = vec![output(Some("a")), output(Some("topic.b"))];
        let writes = grants.writes(outputs, 1, Timestamp(0), Timestamp(0));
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
        let large = Output { value: Some(vec![0; 2 << 20].into()), ..Output::default() };
        assert_eq!(reason(&grants, large), Some(FailureReason::InvalidOutput));
        let ttl = Output { headers: vec![Header::new("ttl", "soon")], ..Output::default() };
        assert_eq!(reason(&grants, ttl), Some(FailureReason::InvalidOutput));
        let many = Output { headers: vec![Header::new("h", ""); 1025], ..Output::default() };
        assert_eq!(reason(&grants, many), Some(FailureReason::InvalidOutput));
    }

    #[test]
    fn an_output_has_the_time_of_its_input_unless_it_sets_another_or_is_delayed() {
        let grants = Grants::new(&[grant(None, "t")]);
        for (headers, create_ts, deliver_at) in [
            (&[][..], 10, None),
            (&[("create-time", "5")], 5, None),
            (&[("create-time", "1970-01-01T00:00:01Z"), ("create-time", "5")], 1000, None),
            (&[("deliver-at", "200")], 200, Some(200)),
            (&[("deliver-at", "50")], 50, None),
            (&[("deliver-at", "0")], 10, None),
            (&[("deliver-at", "200"), ("create-time", "5")], 5, Some(200)),
        ] {
            let controls = headers.iter().map(|(name, value)| Header::new(*name, *value));
            let output = Output { headers: controls.collect(), ..Output::default() };
            let writes = grants.writes(vec![output], 1, Timestamp(10), Timestamp(100)).unwrap();
            let record = Record { create_ts: Timestamp(create_ts), ..Record::default() };
            assert_eq!(writes[0].record, record, "{headers:?}");
            assert_eq!(writes[0].deliver_at, deliver_at.map(Timestamp), "{headers:?}");
        }
    }

    #[test]
    fn equal_outputs_have_equal_hashes_regardless_of_an_inherited_time() {
        let hash = |writes: &[RecordWrite]| {
            let mut hash = OutputsHash::default();
            writes.iter().for_each(|write| hash.add(write));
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
        // These hashes are persisted in decisions, so they must not change.
        let long = "v".repeat(GATHERED_FIELD_MAX + 1);
        let known = [write("a", Some("k"), Some("v"), 1), write("b", None, Some(&long), 1)];
        let fields = [
            &b"\x01\0\0\0a\x01\0\0\0k\x01\0\0\0v\x01\0\0\0b\xff\xff\xff\xff\x01\x04\0\0"[..],
            long.as_bytes(),
        ];
        assert_eq!(hash(&known), Some(crc32c::crc32c(&fields.concat())));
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
        let topic = TopicRecord::new(TopicId(16), 1, Timestamp(0));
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
        let topic = TopicRecord::new(TopicId(16), 1, Timestamp(0));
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
