//! A stream module that runs the script in each record and timer, so that tests know the outcome in
//! advance.
//!
//! A script consists of steps, separated by `;`. A step with an unknown verb does nothing. An output has
//! the current key, and as its value that key and a text.
//!
//! | step | effect |
//! |---|---|
//! | `say TEXT` | outputs `TEXT` |
//! | `set NAME VALUE [CLOCK AT]` | sets an entry, with a time to live |
//! | `get NAME` | outputs `NAME=VALUE`, or `NAME=-` |
//! | `delete NAME` | deletes an entry |
//! | `count NAME` | adds 1 to an entry, and outputs `NAME=NUMBER` |
//! | `format` | stores the config `format` in an entry; fails if that has another one |
//! | `fill NAME BYTES` | sets an entry of that size |
//! | `scan PREFIX MAX` | outputs the names of each page of entries, as `[a,b][c]` |
//! | `timer NAME CLOCK AT SCRIPT` | sets a timer, whose value is the rest of the script |
//! | `again NAME MS` | in a timer: sets one with the same script, `MS` after its due time |
//! | `swap` | in a timer: sets one with the same script and time, and the reversed name |
//! | `window MS` | counts the record in its window, which outputs `START:COUNT`; or dead-letters it as `late` |
//! | `times` | outputs `EVENT_TIME/WATERMARK` |
//! | `clock` | outputs the processing time |
//! | `random` | outputs a random number |
//! | `uses` | outputs how often the instance has run this step |
//! | `imports` | stores the time in the state of the lane |
//! | `forward KEY SCRIPT` | outputs a record with another key, and the rest of the script |
//! | `lookup TABLE KEY` | outputs `KEY=VALUE`, or `KEY=-` |
//! | `gate KEY` | requests a retry while the table `gates` lacks `KEY`; dead-letters if its value is `reject` |
//! | `fail N`, `trap N` | returns an error, or panics, in the first `N` attempts |
//! | `claim KEY` | drops the record or timer if `KEY` was claimed before |
//! | `http URL` | posts the key there |
//! | `fetch URL`, `charge URL` | calls the URL with GET or with POST, and outputs the response |
//! | `left TEXT`, `right TEXT` | as the whole script: passes the text to an as-of join, which outputs `LEFT=RIGHT` |
//! | `reject` | dead-letters the record or timer |
//! | `old STEP`, `new STEP` | runs the step only without, or only with, the config `fixed` |
//!
//! `CLOCK` is `processing` or `event`. `AT` is in milliseconds since 1970, or `+MS` after the current
//! processing or event time. The config `tag` is appended to the outputs of timers.

use std::str::SplitWhitespace;
use std::sync::atomic::{AtomicU64, Ordering};

use logmill_module::prelude::*;
use logmill_module::stream::{
    AsOfJoin, Due, Duration, StreamModule, TimeDomain, Timer, keyed, tables,
};

const GATE_RETRY: Duration = Duration::from_millis(20);
const AS_OF: AsOfJoin<String, String> = AsOfJoin::new("as-of", |pair| {
    let value = format!("{} {}={}", String::from_utf8_lossy(pair.key), pair.left, pair.right);
    Ok(Some(Output::new().key(pair.key).value(value)))
});

static USES: AtomicU64 = AtomicU64::new(0);

struct Scripted {
    tag: String,
    format: String,
    is_fixed: bool,
}

/// One attempt at a record or timer.
struct Call<'a> {
    key: &'a str,
    attempt: u32,
    timer: Option<&'a Timer>,
    tag: &'a str,
    format: &'a str,
    is_fixed: bool,
    outputs: Vec<Output>,
}

/// The words of a step that have not been read yet.
struct Words<'a>(SplitWhitespace<'a>);

impl StreamModule for Scripted {
    fn init(config: &Config) -> Result<Self> {
        let text = |name| config.get(name).unwrap_or_default().to_owned();
        Ok(Self {
            tag: text("tag"),
            format: text("format"),
            is_fixed: config.get("fixed").is_some(),
        })
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        match message.text().unwrap_or_default().split_once(' ') {
            Some(("left", text)) => return AS_OF.left(&message, text.to_owned()),
            Some(("right", text)) => return AS_OF.right(&message, text.to_owned()),
            _ => {}
        }
        let key = message.key_text().unwrap_or("-");
        let call = Call {
            key,
            attempt: message.attempt,
            timer: None,
            tag: "",
            format: &self.format,
            is_fixed: self.is_fixed,
            outputs: Vec::new(),
        };
        call.run(message.text().unwrap_or_default())
    }

    fn on_timer(&mut self, timer: Timer) -> Result<Verdict> {
        if AS_OF.owns(&timer) {
            return AS_OF.resume(&timer);
        }
        let call = Call {
            key: std::str::from_utf8(&timer.key)?,
            attempt: timer.attempt,
            timer: Some(&timer),
            tag: &self.tag,
            format: &self.format,
            is_fixed: self.is_fixed,
            outputs: Vec::new(),
        };
        call.run(std::str::from_utf8(&timer.value)?)
    }
}

impl Call<'_> {
    fn run(mut self, script: &str) -> Result<Verdict> {
        let mut steps = script.split(';');
        while let Some(step) = steps.next() {
            let mut words = Words(step.split_whitespace());
            let condition = if self.is_fixed { "new" } else { "old" };
            match words.0.find(|word| *word != condition).unwrap_or_default() {
                "timer" => {
                    let name = words.text()?;
                    let (domain, at_ms) = words.time()?;
                    keyed::set(name, words.rest(&mut steps), Some(Due::timer(domain, at_ms)));
                }
                "forward" => {
                    let key = words.text()?;
                    self.outputs.push(Output::new().key(key).value(words.rest(&mut steps)));
                }
                verb => {
                    if let Some(verdict) = self.step(verb, words)? {
                        return Ok(verdict);
                    }
                }
            }
        }
        Ok(Verdict::done(self.outputs))
    }

    /// Returns a verdict if the step ends the script.
    #[expect(clippy::panic, reason = "scripted by the record")]
    fn step(&mut self, verb: &str, mut words: Words<'_>) -> Result<Option<Verdict>> {
        match verb {
            "say" => self.say(words.text()?),
            "set" => {
                let (name, value) = (words.text()?, words.text()?);
                let time = words.0.clone().next().map(|_| words.time()).transpose()?;
                keyed::set(name, value, time.map(|(domain, at_ms)| Due::expiry(domain, at_ms)));
            }
            "get" => {
                let name = words.text()?;
                self.say_value(name, keyed::get(name));
            }
            "delete" => keyed::delete(words.text()?),
            "count" => {
                let name = words.text()?;
                let count = increment(name)?;
                self.say(&format!("{name}={count}"));
            }
            "format" if keyed::get("format").is_some_and(|old| old != self.format.as_bytes()) => {
                return Err(Error::new("unknown format"));
            }
            "format" => keyed::set("format", self.format, None),
            "fill" => keyed::set(words.text()?, vec![b'x'; words.text()?.parse()?], None),
            "scan" => self.say(&scan(words.text()?, words.text()?.parse()?)),
            "again" => self.repeat(words.text()?, words.number()?)?,
            "swap" => {
                let name: String = self.timer.context("not a timer")?.name.chars().rev().collect();
                self.repeat(&name, 0)?;
            }
            "uses" => self.say(&(USES.fetch_add(1, Ordering::Relaxed) + 1).to_string()),
            "window" => return count_in_window(words.number()?),
            "times" => self.say(&format!("{}/{}", keyed::event_time_ms(), keyed::watermark_ms())),
            "clock" => self.say(&keyed::processing_time_ms().to_string()),
            "random" => self.say(&random::number().to_string()),
            // Imports lane state and WASI like a Python module, so that a deploy on spread sources is not rejected for the claims.
            "imports" => {
                state::set("clock", clock::now_ms().to_string());
                #[cfg(target_family = "wasm")]
                std::hint::black_box(wasip2::random::random::get_random_u64());
            }
            "lookup" => {
                let (table, key) = (words.text()?, words.text()?);
                self.say_value(key, tables::get(table, key));
            }
            "gate" => {
                return Ok(match tables::get("gates", words.text()?) {
                    None => Some(Verdict::retry_after(GATE_RETRY, "the gate is closed")),
                    Some(value) => (value == b"reject").then(|| Verdict::dead_letter("scripted")),
                });
            }
            "fail" if u64::from(self.attempt) <= words.number()? => {
                return Err(Error::new("scripted"));
            }
            "trap" if u64::from(self.attempt) <= words.number()? => panic!("scripted"),
            "claim" => {
                let is_seen = matches!(idempotency::claim_key(words.text()?), Claim::Seen(_));
                return Ok(is_seen.then(|| Verdict::drop("seen")));
            }
            "reject" => return Ok(Some(Verdict::dead_letter("scripted"))),
            "fetch" => self.say(http::get(words.text()?).fetch("fetch")?.text()?),
            "charge" => self.say(http::post(words.text()?).fetch("charge")?.text()?),
            "http" => http::post(words.text()?).body(self.key).send(),
            _ => {}
        }
        Ok(None)
    }

    fn say(&mut self, text: &str) {
        let value = format!("{} {text}{}", self.key, self.tag);
        self.outputs.push(Output::new().key(self.key).value(value));
    }

    fn say_value(&mut self, name: &str, value: Option<Vec<u8>>) {
        let value = value.unwrap_or_else(|| b"-".to_vec());
        self.say(&format!("{name}={}", String::from_utf8_lossy(&value)));
    }

    /// Sets a timer with the script of the current one.
    fn repeat(&self, name: &str, after_ms: u64) -> Result<()> {
        let timer = self.timer.context("not a timer")?;
        keyed::set(name, &timer.value, Some(Due::timer(timer.domain, timer.at_ms + after_ms)));
        Ok(())
    }
}

impl<'a> Words<'a> {
    fn text(&mut self) -> Result<&'a str> {
        self.0.next().context("the step has too few words")
    }

    fn number(&mut self) -> Result<u64> {
        Ok(self.text()?.parse()?)
    }

    /// Reads `CLOCK AT`.
    fn time(&mut self) -> Result<(TimeDomain, u64)> {
        let (domain, now_ms) = match self.text()? {
            "processing" => (TimeDomain::Processing, keyed::processing_time_ms()),
            "event" => (TimeDomain::Event, keyed::event_time_ms()),
            other => return Err(Error::new(format!("unknown clock {other}"))),
        };
        let at = self.text()?;
        let ms: u64 = at.parse()?;
        Ok((domain, if at.starts_with('+') { now_ms + ms } else { ms }))
    }

    /// The remaining words, and all `later` steps.
    fn rest<'s>(self, later: impl Iterator<Item = &'s str>) -> String {
        later.fold(Vec::from_iter(self.0).join(" "), |script, step| script + ";" + step)
    }
}

fn increment(name: &str) -> Result<u64> {
    let before = keyed::get(name).unwrap_or_else(|| b"0".to_vec());
    let count = std::str::from_utf8(&before)?.parse::<u64>()? + 1;
    keyed::set(name, count.to_string(), None);
    Ok(count)
}

fn scan(prefix: &str, max: u32) -> String {
    let mut pages = Vec::new();
    let mut after = None::<String>;
    loop {
        let page = keyed::scan(prefix, after.as_deref(), max);
        let mut names: Vec<String> = page.into_iter().map(|entry| entry.name).collect();
        if names.is_empty() {
            return format!("[{}]", pages.join("]["));
        }
        pages.push(names.join(","));
        after = names.pop();
    }
}

fn count_in_window(length_ms: u64) -> Result<Option<Verdict>> {
    let start_ms = keyed::event_time_ms() / length_ms * length_ms;
    let last_ms = start_ms + length_ms - 1;
    if last_ms < keyed::watermark_ms() {
        return Ok(Some(Verdict::dead_letter("late")));
    }
    let counter = format!("count/{start_ms}");
    let script = format!("delete {counter}; say {start_ms}:{}", increment(&counter)?);
    keyed::set(&format!("window/{start_ms}"), script, Some(Due::timer(TimeDomain::Event, last_ms)));
    Ok(None)
}

logmill_module::stream!(Scripted);
