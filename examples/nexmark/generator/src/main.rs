//! Writes the events of the Nexmark benchmark to a directory, the same ones on every run.
//!
//! Each topic gets a file `TOPIC.ndjson` for `logmill produce --format record`. `end.ndjson` has a
//! heartbeat that closes all windows. With `--values`, a line is only the value of its record.

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::num::NonZeroUsize;
use std::path::Path;
use std::process::ExitCode;

use nexmark::EventGenerator;
use nexmark::config::NexmarkConfig;
use nexmark::event::Event;
use serde::Serialize;
use serde_json::json;

const USAGE: &str = "usage: nexmark-generator DIR EVENTS EVENTS_PER_SECOND [--values]";
/// 2025-01-01T23:59:30Z, so that a short run covers two days.
const START_MS: u64 = 1_735_775_970_000;
/// How long after the last event the heartbeat is: longer than any time to live in event time.
const END_DELAY_MS: u64 = 3 * 86_400_000;
const SIDE_INPUT_ROWS: usize = 10_000;

struct TopicFile {
    file: BufWriter<File>,
    has_only_values: bool,
}

impl TopicFile {
    fn write(&mut self, key: usize, time_ms: u64, value: &impl Serialize) -> io::Result<()> {
        let value = serde_json::to_string(value)?;
        if self.has_only_values {
            return writeln!(self.file, "{value}");
        }
        let value = serde_json::to_string(&value)?;
        writeln!(self.file, r#"{{"key":"{key}","create_ts":{time_ms},"value":{value}}}"#)
    }
}

fn generate(dir: &Path, events: usize, rate: usize, has_only_values: bool) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let create = |topic: &str| -> io::Result<TopicFile> {
        let file = BufWriter::new(File::create(dir.join(format!("{topic}.ndjson")))?);
        Ok(TopicFile { file, has_only_values })
    };
    let mut people = create("person")?;
    let mut auctions = create("auction")?;
    let mut bids = create("bid")?;
    let config = NexmarkConfig {
        base_time: START_MS,
        first_rate: rate,
        next_rate: rate,
        ..NexmarkConfig::default()
    };
    let mut time_ms = START_MS;
    for event in EventGenerator::new(config).take(events) {
        time_ms = event.timestamp();
        match event {
            Event::Person(person) => people.write(person.id, time_ms, &person)?,
            Event::Auction(auction) => auctions.write(auction.id, time_ms, &auction)?,
            Event::Bid(bid) => bids.write(bid.auction, time_ms, &bid)?,
        }
    }
    let mut side_input = create("side_input")?;
    for key in 0..SIDE_INPUT_ROWS {
        side_input.write(key, START_MS, &json!({"key": key, "value": format!("row {key}")}))?;
    }
    for mut topic in [people, auctions, bids, side_input] {
        topic.file.flush()?;
    }
    let heartbeat = json!({"create_ts": time_ms + END_DELAY_MS, "value": ""});
    fs::write(dir.join("end.ndjson"), format!("{heartbeat}\n"))
}

fn run(arguments: &[&str]) -> Result<(), Box<dyn Error>> {
    let [dir, events, rate, flags @ ..] = arguments else { return Err(USAGE.into()) };
    if !matches!(flags, [] | ["--values"]) {
        return Err(USAGE.into());
    }
    let events = events.parse().map_err(|why| format!("invalid EVENTS {events:?}: {why}"))?;
    let rate: NonZeroUsize =
        rate.parse().map_err(|why| format!("invalid EVENTS_PER_SECOND {rate:?}: {why}"))?;
    let generated = generate(Path::new(dir), events, rate.get(), !flags.is_empty());
    Ok(generated.map_err(|why| format!("cannot write to {dir}: {why}"))?)
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match run(&arguments.iter().map(String::as_str).collect::<Vec<_>>()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
