//! `logmill produce`: produces a record, or the lines of a file.

mod sending;

use std::path::PathBuf;
use std::time::Instant;

use bytes::Bytes;
use logmill_client::{Ack, Producer, ProducerOptions};
use logmill_model::{
    DeliverAt, Header, Idempotency, Pointer, Record, TopicName, counted, parse_binary_key,
};
use logmill_wire::{ScheduleDescription, ScheduleRequest};
use serde::Serialize;

use super::schedule::DelayFlags;
use crate::codec::Codec;
use crate::input::{Delimiter, Records};
use crate::mapping::{LineFormat, Mapping};
use crate::pointer_misses::MissedPointer;
use crate::quantity::{format_bytes, format_time, parse_assignment};
use crate::{Result, Session, terminal, usage};
use sending::send;
pub(crate) use sending::{Sent, send_all};

/// Produce a record, or the lines, CSV rows or JSON values of a file
///
/// Returns when all records are durable. JSON pointers select parts of a line: a string yields its
/// text, null is absent, and anything else yields its exact source bytes. A missing value or
/// idempotency key is an error. Lines without the key or a header are counted; if the first 1000
/// lines all lack one, nothing is produced. A binary file, such as Parquet or gzip, is rejected.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill produce orders '{\"total\":12}' --key customer-7\n  \
    logmill produce github.events --file webhooks.jsonl --value-from /payload --header-from event=/event\n  \
    logmill produce orders --file orders.ndjson --format ndjson --compression zstd\n  \
    logmill produce customers --file customers.csv --format csv --key-from /id\n  \
    logmill produce reminders pay --delay 5m")]
pub(crate) struct Args {
    /// Topic to produce to
    topic: TopicName,
    /// The record's value
    #[arg(conflicts_with_all = ["file", "tombstone"])]
    value: Option<String>,
    /// The record's key; records with the same key stay in order
    #[arg(long, value_name = "K", conflicts_with = "file", allow_hyphen_values = true)]
    key: Option<String>,
    /// The record's key as a bytes literal, such as `b"\xff\x00"`
    #[arg(long, value_name = "LITERAL", value_parser = parse_binary_key, conflicts_with_all = ["key", "file"])]
    binary_key: Option<Bytes>,
    /// Header of the record, or of every record of the file; repeatable
    #[arg(long, value_name = "N=V", value_parser = parse_header, allow_hyphen_values = true)]
    header: Vec<(String, String)>,
    /// Partition to produce to, regardless of the key
    #[arg(long, value_name = "P")]
    partition: Option<u32>,
    /// Value of the header idempotency-key; the topic stores a repeated record only once
    #[arg(
        long,
        value_name = "K",
        value_parser = parse_idempotency_key,
        conflicts_with = "file",
        allow_hyphen_values = true
    )]
    idempotency_key: Option<String>,
    /// Produce a record without a value, which deletes its key from a compacted topic
    #[arg(long, conflicts_with = "file")]
    tombstone: bool,
    /// Produce the records in this file; - reads stdin
    #[arg(long, value_name = "FILE|-")]
    file: Option<PathBuf>,
    /// Format of the file [default: text]
    #[arg(long, value_enum, value_name = "text|lines|ndjson|json|csv|record")]
    format: Option<LineFormat>,
    /// Character that separates the fields of CSV, such as ';' or tab [default: a comma]
    #[arg(long, value_name = "CHAR|tab")]
    delimiter: Option<Delimiter>,
    /// JSON pointer to the key in a line
    #[arg(long, value_name = "/POINTER")]
    key_from: Option<Pointer>,
    /// JSON pointer to the value in a line [default: the whole line]
    #[arg(long, value_name = "/POINTER")]
    value_from: Option<Pointer>,
    /// Header, and JSON pointer to its value in a line; repeatable
    #[arg(long, value_name = "NAME=/POINTER", value_parser = parse_header_from)]
    header_from: Vec<(String, Pointer)>,
    /// JSON pointer to the value of the header idempotency-key in a line
    #[arg(long, value_name = "/POINTER")]
    idempotency_key_from: Option<Pointer>,
    /// Batch compression codec. Batches are stored and served compressed; a batch that would not
    /// shrink is sent uncompressed
    #[arg(long, value_enum, value_name = "none|lz4|zstd", default_value_t)]
    compression: Codec,
    #[command(flatten)]
    delay: DelayFlags,
}

/// Parses a header given as `NAME=VALUE`, and normalizes its name.
pub(super) fn parse_header(text: &str) -> Result<(String, String)> {
    let (name, value) = parse_assignment(text)?;
    Ok((header_name(&name), value))
}

/// Normalizes a header name that the user has typed. Warns if it differs only in case from a header
/// that the broker interprets.
fn header_name(name: &str) -> String {
    if let Some(warning) = Header::case_warning(name) {
        terminal::note(&format!("warning: {warning}"));
    }
    Header::typed_name(name).to_owned()
}

fn parse_header_from(text: &str) -> Result<(String, Pointer)> {
    let (name, pointer) = parse_header(text)?;
    Ok((name, pointer.parse()?))
}

fn parse_idempotency_key(text: &str) -> Result<String> {
    if !Idempotency::is_key(text.as_bytes()) {
        return Err(usage("must not be empty; give each record its own key"));
    }
    Ok(text.to_owned())
}

/// The records to produce: a single one from the arguments, or the lines of a file.
#[derive(Debug, PartialEq, Eq)]
enum Plan {
    One(Record),
    Lines(PathBuf, Mapping),
}

/// The result of producing a file, as `-o json` prints it.
#[derive(Serialize)]
struct Report<'a> {
    records: u64,
    duplicates: u64,
    bytes: u64,
    elapsed_ms: u128,
    missing: &'a [MissedPointer],
}

impl Args {
    /// Returns the first given flag that requires `--file`.
    fn file_only_flag(&self) -> Option<&'static str> {
        let flags = [
            ("--format", self.format.is_some()),
            ("--delimiter", self.delimiter.is_some()),
            ("--key-from", self.key_from.is_some()),
            ("--value-from", self.value_from.is_some()),
            ("--header-from", !self.header_from.is_empty()),
            ("--idempotency-key-from", self.idempotency_key_from.is_some()),
        ];
        flags.into_iter().find(|(_, given)| *given).map(|(flag, _)| flag)
    }

    /// Checks that the flags fit together, and returns what to produce.
    fn plan(self) -> Result<Plan> {
        let file_only_flag = self.file_only_flag();
        let mut headers: Vec<_> =
            self.header.into_iter().map(|(name, value)| Header::new(name, value)).collect();
        let has_key = self.idempotency_key.is_some() || self.idempotency_key_from.is_some();
        if has_key && headers.iter().any(|header| header.name == Idempotency::HEADER) {
            return Err(usage(format!(
                "the record would have two idempotency keys; remove --header {}",
                Idempotency::HEADER
            )));
        }

        let Some(file) = self.file else {
            if let Some(flag) = file_only_flag {
                return Err(usage(format!("{flag} requires --file")));
            }
            headers.extend(self.idempotency_key.map(|key| Header::new(Idempotency::HEADER, key)));
            if self.value.is_none() && !self.tombstone {
                return Err(usage(
                    "nothing to produce; give a VALUE, a --file (- is stdin), or --tombstone",
                ));
            }
            let key = self.key.map(Bytes::from).or(self.binary_key);
            let value = self.value.map(Into::into);
            return Ok(Plan::One(Record { key, value, headers, ..Record::default() }));
        };

        let mapping = Mapping {
            format: LineFormat::choose(self.format, LineFormat::Text, &file).map_err(usage)?,
            delimiter: self.delimiter,
            key: self.key_from,
            value: self.value_from,
            headers: self.header_from,
            idempotency_key: self.idempotency_key_from,
            fixed_headers: headers,
        };
        mapping.check().map_err(usage)?;
        Ok(Plan::Lines(file, mapping))
    }

    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let topic = self.topic.clone();
        let partition = self.partition;
        let options =
            ProducerOptions { compression: self.compression.into(), ..ProducerOptions::default() };
        let mut deliver = self.delay.deliver();
        let mut plan = self.plan()?;
        // Without a flag, a header of the record may request the delay.
        if deliver.is_none()
            && let Plan::One(record) = &mut plan
        {
            deliver = DeliverAt::take_from_input(&mut record.headers)?;
        }

        match plan {
            Plan::One(record) if let Some(deliver) = deliver => {
                produce_delayed(session, ScheduleRequest { topic, partition, record, deliver })
                    .await
            }
            Plan::One(record) => {
                let producer = session.client().await?.producer_with(topic, options).await?;
                produce_one(session, &producer, partition, record).await
            }
            Plan::Lines(file, mapping) => {
                // Open the file before connecting, to report a wrong path at once.
                let records = Records::open(&file, mapping)?;
                let producer = session.client().await?.producer_with(topic, options).await?;
                produce_lines(session, &producer, partition, records).await
            }
        }
    }
}

async fn produce_one(
    session: &mut Session,
    producer: &Producer,
    partition: Option<u32>,
    record: Record,
) -> Result<()> {
    let delivery = send(producer, partition, record).await?;
    let Ack { partition, offset, duplicate, .. } = delivery.wait().await?;
    let topic = producer.topic();
    let object = serde_json::json!({
        "topic": topic, "partition": partition, "offset": offset, "duplicate": duplicate,
    });
    let is_duplicate = if duplicate { ", a duplicate" } else { "" };
    session.output.show(&object, format_args!("{topic}/{partition} offset {offset}{is_duplicate}"))
}

async fn produce_delayed(session: &mut Session, request: ScheduleRequest) -> Result<()> {
    let ScheduleDescription { id, topic, deliver_ts, duplicate } =
        session.admin().await?.schedule(request).await?;
    let object = serde_json::json!({
        "id": id, "topic": topic, "deliver_ts": deliver_ts, "duplicate": duplicate,
    });
    let is_duplicate = if duplicate { ", a duplicate" } else { "" };
    let time = format_time(deliver_ts);
    session.output.show(&object, format_args!("{id} for {topic} at {time}{is_duplicate}"))
}

async fn produce_lines(
    session: &mut Session,
    producer: &Producer,
    partition: Option<u32>,
    records: Records,
) -> Result<()> {
    let started = Instant::now();
    let progress = terminal::counter("records");
    let sent =
        send_all(producer, partition, records, &mut |sent| progress.set_position(sent)).await;
    progress.finish_and_clear();
    let Sent { records, duplicates, bytes, misses } = sent?;

    let elapsed = started.elapsed();
    let missing = misses.pointers();
    let report = Report { records, duplicates, bytes, elapsed_ms: elapsed.as_millis(), missing };
    let size = format_bytes(bytes);
    let topic = producer.topic();
    let suffix = match duplicates {
        0 => String::new(),
        duplicates => format!(", {duplicates} of them duplicates"),
    };
    let text =
        format!("{} ({size}) to {topic} in {elapsed:.1?}{suffix}", counted(records, "record"));
    session.output.show(&report, text)?;
    misses.sentences().try_for_each(|line| session.output.text(line))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_args::parse;

    fn plan(line: &str) -> Result<Plan, String> {
        parse::<Args>(line)?.plan().map_err(|error| error.to_string())
    }

    #[test]
    fn one_record_is_made_of_flags() {
        let headers = vec![
            Header::new("a", "1"),
            Header::new("a", "2=3"),
            Header::new("idempotency-key", "i"),
        ];
        for (line, record) in [
            ("t v", Record { value: Some("v".into()), ..Record::default() }),
            (
                "t v --key k --header a=1 --header a=2=3 --idempotency-key i",
                Record {
                    key: Some("k".into()),
                    value: Some("v".into()),
                    headers,
                    ..Record::default()
                },
            ),
            ("t --key k --tombstone", Record { key: Some("k".into()), ..Record::default() }),
            ("t v --compression zstd", Record { value: Some("v".into()), ..Record::default() }),
        ] {
            assert_eq!(plan(line), Ok(Plan::One(record)), "{line}");
        }
    }

    #[test]
    fn only_a_binary_key_is_unescaped() {
        for (line, key) in [
            (r#"t --tombstone --binary-key b"\xff\x00""#, Bytes::from_static(b"\xff\x00")),
            (r#"t --tombstone --key b"\xff""#, Bytes::from(r#"b"\xff""#)),
        ] {
            let record = Record { key: Some(key), ..Record::default() };
            assert_eq!(plan(line), Ok(Plan::One(record)), "{line}");
        }
        for line in [
            r"t v --binary-key b\xff",
            r#"t v --binary-key b"\q""#,
            r#"t v --binary-key b"a" --key a"#,
            r#"t --file f --binary-key b"a""#,
        ] {
            assert!(plan(line).is_err(), "{line}");
        }
    }

    #[test]
    fn lines_are_mapped_by_pointers() {
        let line = "t --file - --format ndjson --key-from /k --value-from /v \
                    --header-from a=/h --idempotency-key-from /i --header b=1";
        let pointer = |text: &str| text.parse::<Pointer>().unwrap();
        let mapping = Mapping {
            format: LineFormat::Ndjson,
            delimiter: None,
            key: Some(pointer("/k")),
            value: Some(pointer("/v")),
            headers: vec![("a".into(), pointer("/h"))],
            idempotency_key: Some(pointer("/i")),
            fixed_headers: vec![Header::new("b", "1")],
        };
        assert_eq!(plan(line), Ok(Plan::Lines("-".into(), mapping)));
        let plain = Plan::Lines("f".into(), Mapping::default());
        assert_eq!(plan("t --file f"), Ok(plain));
    }

    #[test]
    fn flags_that_conflict_are_rejected() {
        for line in [
            "t",
            "t v --file f",
            "t v --tombstone",
            "t --file f --key k",
            "t --file f --tombstone",
            "t v --key-from /k",
            "t v --format lines",
            "t --file f --format xml",
            "t --file f.csv",
            "t --file f.TSV --key-from /k",
            "t v --delimiter ;",
            "t --file f --delimiter ;",
            "t --file f --format csv --delimiter ;;",
            "t --file f --format csv --delimiter \"",
            "t --file f --key-from k",
            "t --file f --header-from /h",
            "t --file f --format record --key-from /k",
            "t v --header =v",
            "t v --partition -1",
            "t v --idempotency-key=",
            "t v --idempotency-key a --header idempotency-key=b",
            "t v --compression gzip",
            "_catalog v",
        ] {
            assert!(plan(line).is_err(), "{line}");
        }
    }
}
