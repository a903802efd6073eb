//! The conformance module: runs the commands in each record. `../README.md` specifies them.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Display;

use logmill_module::prelude::*;
use logmill_module::stream::*;
use serde::Deserialize;
use serde_json::Value;

const TEN_SECONDS: Duration = Duration::from_secs(10);
const COUNT: ValueState<i64> = ValueState::new("count");
const NOTE: ValueState<String> = ValueState::new("note").ttl(TimeDomain::Processing, TEN_SECONDS);
const ALARM: ValueState<String> = ValueState::new("alarm");
const SCORES: MapState<u64, i64> = MapState::new("scores");
const SEEN: MapState<String, String> = MapState::new("seen").ttl(TimeDomain::Event, TEN_SECONDS);
const LIST: ListState<String> = ListState::new("list");
const RECENT: ListState<String> = ListState::new("recent").ttl(TimeDomain::Event, TEN_SECONDS);
const CALENDAR: ValueState<String> = ValueState::new("periods");

struct Conformance {
    config: Config,
    tumbling: Tumbling<i64>,
    wall: Tumbling<i64>,
    hopping: Hopping<i64>,
    sessions: Sessions<i64>,
    join: IntervalJoin<String, String>,
    outer: IntervalJoin<String, String>,
    as_of: AsOfJoin<String, String>,
    collecting: BTreeMap<&'static str, Collecting<String>>,
    calls: u64,
}

/// The attempt at a record or timer.
#[derive(Clone, Copy)]
struct Attempt {
    number: u32,
    is_last: bool,
}

/// The value of a record for the command `total`.
#[derive(Deserialize)]
struct Order {
    lines: Vec<Line>,
}

#[derive(Deserialize)]
struct Line {
    cents: i64,
}

/// What a command results in.
enum Effect {
    None,
    Answer(String),
    Verdict(Verdict),
}

impl StreamModule for Conformance {
    fn init(config: &Config) -> Result<Self> {
        let late = match config.get("late") {
            None => Late::DeadLetter,
            Some("drop") => Late::Drop,
            Some(_) => Late::Emit,
        };
        let seconds = Duration::from_secs;
        let sum = |a, b| a + b;
        let size = seconds(config.get("seconds").unwrap_or("10").parse()?);
        let join = |name| IntervalJoin::new(name, seconds(2), seconds(5), paired).late(late);
        let collecting = [
            ("all-tumbling", Collecting::tumbling("all-tumbling", TEN_SECONDS)),
            ("all-hopping", Collecting::hopping("all-hopping", TEN_SECONDS, seconds(4))),
            ("all-session", Collecting::sessions("all-session", TEN_SECONDS)),
            ("all-day", Collecting::calendar("all-day", Period::Day, "Europe/Berlin")?),
        ];
        Ok(Self {
            config: config.clone(),
            tumbling: Tumbling::new("tumbling", size, sum).late(late),
            wall: Tumbling::new("wall", TEN_SECONDS, sum).in_processing_time(),
            hopping: Hopping::new("hopping", TEN_SECONDS, seconds(5), sum).late(late),
            sessions: Sessions::new("session", TEN_SECONDS, sum).late(late),
            join: join("join"),
            outer: join("outer").unmatched(unmatched),
            as_of: AsOfJoin::new("as-of", paired).unmatched(unmatched).late(late),
            collecting: collecting.map(|(name, windows)| (name, windows.late(late))).into(),
            calls: 0,
        })
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        self.calls += 1;
        let commands: Vec<Value> = match message.header("commands") {
            Some(header) => serde_json::from_slice(header)?,
            None => message.json()?,
        };
        let attempt = Attempt { number: message.attempt, is_last: message.is_last_attempt };
        self.run(&commands, message.key.clone(), attempt, Some(&message))
    }

    fn on_timer(&mut self, timer: Timer) -> Result<Verdict> {
        let key = Some(timer.key.clone());
        if keyed::get("broken").is_some_and(|value| value.is_empty()) {
            return Ok(Verdict::dead_letter("broken"));
        }
        if let Some(windows) = self.collecting.get(timer.owner()) {
            return windows.close(&timer, |Window { start_ms, end_ms, value, is_late }| {
                let values = summary(value.iter())?;
                Ok(report(key, format!("{start_ms}..{end_ms} {values}{}", mark(is_late))))
            });
        }
        let Window { start_ms, end_ms, value, is_late } = match timer.owner() {
            "tumbling" => self.tumbling.close(&timer)?,
            "wall" => self.wall.close(&timer)?,
            "hopping" => self.hopping.close(&timer)?,
            "session" => self.sessions.close(&timer)?,
            "join" => return self.join.resume(&timer),
            "calendar" => calendar()?.close(&timer)?,
            "outer" => return self.outer.resume(&timer),
            "as-of" => return self.as_of.resume(&timer),
            "list" | "recent" => return list_state(timer.owner()).resume(&timer),
            "alarm" => return Ok(report(key, ALARM.fired(&timer)?)),
            _ => {
                let commands: Vec<Value> = serde_json::from_slice(&timer.value)?;
                let attempt = Attempt { number: timer.attempt, is_last: timer.is_last_attempt };
                return self.run(&commands, key, attempt, None);
            }
        };
        Ok(report(key, format!("{start_ms}..{end_ms} {value}{}", mark(is_late))))
    }
}

logmill_module::stream!(Conformance);

impl Conformance {
    fn run(
        &self,
        commands: &[Value],
        key: Option<Vec<u8>>,
        attempt: Attempt,
        message: Option<&Message>,
    ) -> Result<Verdict> {
        let mut outputs = Vec::new();
        let mut answers = Vec::new();
        for command in commands {
            match self.command(command, attempt, message)? {
                Effect::None => {}
                Effect::Answer(text) => answers.push(text),
                Effect::Verdict(Verdict::Done(more)) => outputs.extend(more),
                Effect::Verdict(verdict) => return Ok(verdict),
            }
        }
        let done = Verdict::Done(outputs);
        Ok(if answers.is_empty() { done } else { done.and(report(key, answers.join("; "))) })
    }

    fn command(
        &self,
        command: &Value,
        attempt: Attempt,
        message: Option<&Message>,
    ) -> Result<Effect> {
        let args = Args(command);
        let record = || message.context("the command needs a record");
        let verdict = match args.text(0) {
            "until" if u64::from(attempt.number) >= args.number(1) => return Ok(Effect::None),
            "until" => return self.command(&command[2], attempt, message),
            "repeat" => {
                for _ in 0..args.number(1) {
                    self.command(&command[2], attempt, message)?;
                }
                return Ok(Effect::None);
            }
            "try" => {
                let effect = self.command(&command[1], attempt, message);
                return Ok(effect.unwrap_or_else(|_| Effect::Answer("caught".to_owned())));
            }
            "is-last" => return Ok(Effect::Answer(attempt.is_last.to_string())),
            "fetch" | "fetch-or-fail" => return self.fetch(args, attempt).map(Effect::Answer),
            "fail" => return Err(Error::new(args.text(1))),
            "invalid" => return Err(Error::invalid_record(args.text(1))),
            "total" => {
                let order: Order = record()?.json()?;
                let cents: i64 = order.lines.iter().map(|line| line.cents).sum();
                return Ok(Effect::Answer(cents.to_string()));
            }
            "retry" => match command[2].as_u64() {
                Some(ms) => Verdict::retry_after(Duration::from_millis(ms), args.text(1)),
                None => Verdict::retry(args.text(1)),
            },
            "dead-letter" => Verdict::dead_letter(args.text(1)),
            "drop" => Verdict::drop(args.text(1)),
            "emit" => {
                let topic = command[1].as_str().map(str::to_owned);
                let headers = args.pairs(3).map(|(name, value)| Header::new(name, value)).collect();
                let fields = &command[4];
                Verdict::done([Output {
                    topic,
                    headers,
                    create_time_ms: fields["create_time"].as_u64(),
                    deliver_at_ms: fields["deliver_at"].as_u64(),
                    ttl_ms: fields["ttl_ms"].as_u64(),
                    idempotency_key: fields["idempotency_key"].as_str().map(Vec::from),
                    ..Output::new().value(args.text(2))
                }])
            }
            "pad" => Verdict::done([padded(args.text(1), args.number(2).try_into()?)]),
            "echo" => {
                let Message { key, value, mut headers, .. } = record()?.clone();
                headers.retain(|header| header.name != "commands");
                Verdict::done([Output { key, value, headers, ..Output::to("out") }])
            }
            "tumbling" => self.tumbling.add(args.integer(1))?,
            "wall" => self.wall.add(args.integer(1))?,
            "hopping" => self.hopping.add(args.integer(1))?,
            "session" => self.sessions.add(args.integer(1))?,
            "left" => self.join.left(record()?, args.text(1).to_owned())?,
            "right" => self.join.right(record()?, args.text(1).to_owned())?,
            "outer.left" => self.outer.left(record()?, args.text(1).to_owned())?,
            "outer.right" => self.outer.right(record()?, args.text(1).to_owned())?,
            "as-of.left" => self.as_of.left(record()?, args.text(1).to_owned())?,
            "as-of.right" => self.as_of.right(record()?, args.text(1).to_owned())?,
            "calendar" => {
                CALENDAR.set(&args.text(1).to_owned())?;
                calendar()?.add(args.integer(2))?
            }
            "collect" => self.collecting[args.text(1)].add(args.text(2).to_owned())?,
            _ => match self.answer(args, message)? {
                Some(text) => return Ok(Effect::Answer(text)),
                None => return self.change(args).map(|()| Effect::None),
            },
        };
        Ok(Effect::Verdict(verdict))
    }

    /// Runs the command `fetch` or `fetch-or-fail`, and returns its answer.
    fn fetch(&self, args: Args<'_>, attempt: Attempt) -> Result<String> {
        let name = args.text(1);
        let body = match args.text(4) {
            "ATTEMPT" => attempt.number.to_string(),
            body => body.to_owned(),
        };
        let url = self.url(args.text(3))?;
        let mut request = http::Request::new(args.text(2), url).header("x-test", name).body(body);
        if let Some(is_safe) = args.0[5].as_bool() {
            request = request.safe(is_safe);
        }
        match request.fetch(name) {
            Ok(response) => {
                let note = response.header("X-Note").map(|note| format!(" {note}"));
                Ok(format!("{} {}{}", response.status, response.text()?, note.unwrap_or_default()))
            }
            Err(http::FetchError::Failed(error)) if args.text(0) == "fetch" => {
                Ok(format!("failed {} {}", or_none(error.status), error.may_have_arrived))
            }
            Err(error) => Err(error.into()),
        }
    }

    fn url(&self, path: &str) -> Result<String> {
        let base = if path.starts_with('/') { self.config.require("url")? } else { "" };
        Ok(format!("{base}{path}"))
    }

    /// Runs a command that has an answer. Returns None for any other.
    fn answer(&self, args: Args<'_>, message: Option<&Message>) -> Result<Option<String>> {
        let record = || message.context("the command needs a record");
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        let name = args.text(1);
        Ok(Some(match args.text(0) {
            "describe" => {
                let Message { topic, partition, offset, attempt, .. } = record()?;
                let Message { create_time_ms, append_time_ms, first_failed_time_ms, .. } =
                    record()?;
                let [offset, append, failed] =
                    [offset, append_time_ms, first_failed_time_ms].map(|number| or_none(*number));
                format!("{topic}/{partition}/{offset} {attempt} {create_time_ms} {append} {failed}")
            }
            "header" => or_none(record()?.header_text(name)),
            "config" => or_none(self.config.get(name)),
            "now" => clock::now_ms().to_string(),
            "processing-time" => keyed::processing_time_ms().to_string(),
            "event-time" => keyed::event_time_ms().to_string(),
            "watermark" => keyed::watermark_ms().to_string(),
            "claim" => match idempotency::claim_key(name) {
                Claim::First => "first".to_owned(),
                Claim::Seen(by) => format!("seen {}/{}/{}", by.topic, by.partition, by.offset),
            },
            "state.get" => or_none(state::get_text(name)?),
            "get" => or_none(keyed::get(name).map(text)),
            "scan" => {
                let page = keyed::scan(name, args.0[2].as_str(), args.number(3).try_into()?);
                list(page.into_iter().map(|entry| format!("{}={}", entry.name, text(entry.value))))
            }
            "names" => list(keyed::entries(name, None).map(|entry| entry.name)),
            "table" => or_none(Table::<String>::new(name).get(args.text(2))?),
            "count.add" => COUNT.update(|count| *count += args.integer(1))?.to_string(),
            "count.text" => or_none(ValueState::<String>::new("count").get()?),
            "note.get" => or_none(NOTE.get()?),
            "scores.range" => {
                let scores = SCORES.range(args.number(1)..args.number(2));
                let pairs = scores.collect::<Result<Vec<_>>>()?;
                list(pairs.iter().map(|(key, value)| format!("{key}={value}")))
            }
            "seen.add" => SEEN.set_if_absent(&name.to_owned(), &"yes".to_owned())?.to_string(),
            "list.read" => summary(list_state(name).iter())?,
            "list.length" => list_state(name).len()?.to_string(),
            "random" => format!("{} {} {}", clock::now_ms(), random::uuid(), random::number()),
            "calls" => self.calls.to_string(),
            _ => return Ok(None),
        }))
    }

    /// Runs a command that only has a side effect.
    fn change(&self, args: Args<'_>) -> Result<()> {
        let name = args.text(1);
        match args.text(0) {
            "log" => logmill_module::log::write(logmill_module::log::Level::Info, name),
            "entropy" => drop(random::bytes(args.number(1).try_into()?)),
            "state.set" => state::set(name, args.text(2)),
            "state.delete" => state::delete(name),
            "set" => keyed::set(name, args.text(2), None),
            "expire" => keyed::set(name, args.text(2), Some(args.due(Due::expiry))),
            "timer" => keyed::set(name, args.0[2].to_string(), Some(args.due(Due::timer))),
            "delete" => keyed::delete(name),
            "count.delete" => COUNT.delete(),
            "note.set" => NOTE.set(&name.to_owned())?,
            "alarm.set" => {
                let at_ms = keyed::processing_time_ms() + args.number(2);
                ALARM.set_until(&name.to_owned(), Due::timer(TimeDomain::Processing, at_ms))?;
            }
            "scores.set" => SCORES.set(&args.number(1), &args.integer(2))?,
            "scores.delete" => SCORES.delete(&args.number(1)),
            "list.push" => list_state(name).push(&args.text(2).to_owned())?,
            "list.keep" => list_state(name).keep_last(args.number(2))?,
            "list.clear" => list_state(name).clear()?,
            "http" => {
                let mut request = http::Request::new(name, self.url(args.text(2))?);
                for (header, value) in [("x-test", "yes")].into_iter().chain(args.pairs(4)) {
                    request = request.header(header, value);
                }
                request.body(args.text(3)).send();
            }
            unknown => return Err(Error::new(format!("unknown command {unknown:?}"))),
        }
        Ok(())
    }
}

/// A command: its name at index 0, and its arguments.
#[derive(Clone, Copy)]
struct Args<'a>(&'a Value);

impl<'a> Args<'a> {
    fn text(self, index: usize) -> &'a str {
        self.0[index].as_str().unwrap_or_default()
    }

    fn number(self, index: usize) -> u64 {
        self.0[index].as_u64().unwrap_or_default()
    }

    fn integer(self, index: usize) -> i64 {
        self.0[index].as_i64().unwrap_or_default()
    }

    fn pairs(self, index: usize) -> impl Iterator<Item = (&'a str, &'a str)> {
        let pairs = self.0[index].as_array().into_iter().flatten();
        pairs.map(|pair| (Args(pair).text(0), Args(pair).text(1)))
    }

    fn due(self, new: fn(TimeDomain, u64) -> Due) -> Due {
        match self.text(3) {
            "event" => new(TimeDomain::Event, keyed::event_time_ms() + self.number(4)),
            _ => new(TimeDomain::Processing, keyed::processing_time_ms() + self.number(4)),
        }
    }
}

fn paired(pair: Pair<'_, String, String>) -> Result<Option<Output>> {
    let Pair { key, left, right, left_time_ms, right_time_ms, is_late, .. } = pair;
    let text = format!("{left}@{left_time_ms} {right}@{right_time_ms}{}", mark(is_late));
    Ok((right != "skip").then(|| Output::to("out").key(key).value(text)))
}

fn unmatched(record: Unmatched<'_, String>) -> Result<Option<Output>> {
    let text = format!("{}@{} none{}", record.left, record.left_time_ms, mark(record.is_late));
    Ok(Some(Output::to("out").key(record.key).value(text)))
}

fn calendar() -> Result<Calendar<i64>> {
    let periods = CALENDAR.get()?.unwrap_or_default();
    let (period, zone) = periods.split_once(' ').context("expected a period and a zone")?;
    let period = match period {
        "day" => Period::Day,
        "week" => Period::Week,
        "month" => Period::Month,
        "quarter" => Period::Quarter,
        _ => Period::Year,
    };
    Calendar::new("calendar", period, zone, |a, b| a + b)
}

fn list_state(name: &str) -> ListState<String> {
    if name == "recent" { RECENT } else { LIST }
}

fn summary(values: impl Iterator<Item = Result<String>>) -> Result<String> {
    let values = values.collect::<Result<Vec<_>>>()?;
    Ok(if values.len() > 100 { values.len().to_string() } else { list(values.into_iter()) })
}

fn report(key: Option<Vec<u8>>, text: String) -> Verdict {
    Verdict::done([Output { key, ..Output::to("out").value(text) }])
}

fn padded(part: &str, size: usize) -> Output {
    let output = Output::to("out");
    match part {
        "value" => output.value(vec![0_u8; size]),
        "name" => output.header("h".repeat(size), ""),
        _ => Output { headers: vec![Header::new("h", ""); size], ..output },
    }
}

fn or_none(value: Option<impl Display>) -> String {
    value.map_or_else(|| "none".to_owned(), |value| value.to_string())
}

fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(" "))
}

fn mark(is_late: bool) -> &'static str {
    if is_late { " late" } else { "" }
}
