//! A module for all three worlds that runs the command in each record, so that tests know the
//! outcome in advance.
//!
//! A value consists of an ID, a command and arguments.
//!
//! | words | consumer | router |
//! |---|---|---|
//! | `ID done [N]` | done with `N` outputs (default 1) with the record's key and value | |
//! | `ID drop` | drops it | |
//! | `ID reject` | dead-letters it | |
//! | `ID fail` | an error, at every attempt | an error |
//! | `ID trace` | | an error of two lines that counts those of its instance; also in the filter |
//! | `ID retry` | requests a retry, at every attempt | |
//! | `ID flaky N` | fails `N` attempts, then done | |
//! | `ID log TEXT` | writes to its log, then done without outputs | |
//! | `ID to TOPIC` | done with an output to that topic | an output to that topic |
//! | `ID later MS` | done with an output that is delayed by `MS` | that output |
//! | `ID copy [N]` | done with `N` outputs (default 1) that have the headers of the record | |
//! | `ID keyed KEY` | done with an output that has this idempotency key | |
//! | `ID random` | done with a random number as output | |
//! | `ID none` | done without outputs | no output |
//!
//! Config: with `fixed`, `reject`, `fail` and `retry` are done instead; `tag` is appended to the value of
//! every output, and `time` is its create time; the filter matches records with the word `keep`, and fails
//! on the word `fail`.

use logmill_module::prelude::*;

struct Scripted {
    tag: String,
    time: Option<u64>,
    keep: Option<String>,
    fixed: bool,
    traces: u32,
}

impl Scripted {
    fn new(config: &Config) -> Result<Self> {
        if config.get("init") == Some("fail") {
            return Err(Error::new("scripted init failure"));
        }
        let tag = config.get("tag").map(|tag| format!(" {tag}")).unwrap_or_default();
        let keep = config.get("keep").map(str::to_owned);
        let fixed = config.get("fixed").is_some();
        let time = config.get("time").map(str::parse).transpose()?;
        Ok(Self { tag, time, keep, fixed, traces: 0 })
    }

    fn next_trace(&mut self) -> Error {
        self.traces += 1;
        Error::new(format!("failure {}\n  at a line of the source", self.traces))
    }

    /// Copies the record to an output.
    fn output(&self, message: &Message, to: Option<&str>) -> Result<Output> {
        let value = format!("{}{}", message.text()?, self.tag);
        let output = self.time.map_or_else(Output::new, |ms| Output::new().create_time(ms));
        let output = Output { topic: to.map(str::to_owned), ..output };
        Ok(Output { key: message.key.clone(), ..output.value(value) })
    }
}

/// The verb of a record, and its arguments.
fn instruction(message: &Message) -> Result<(String, Vec<String>)> {
    let mut words = message.text()?.split(' ').map(str::to_owned);
    let _id = words.next();
    let verb = words.next().context("the record has no verb")?;
    Ok((verb, words.collect()))
}

fn number(words: &[String], otherwise: u32) -> Result<u32> {
    match words.first() {
        Some(word) => word.parse().map_err(|_| Error::new(format!("{word} is not a number"))),
        None => Ok(otherwise),
    }
}

impl Consumer for Scripted {
    fn init(config: &Config) -> Result<Self> {
        Self::new(config)
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        let (verb, words) = instruction(&message)?;
        match verb.as_str() {
            "done" => {
                let outputs = (0..number(&words, 1)?).map(|_| self.output(&message, None));
                Ok(Verdict::done(outputs.collect::<Result<Vec<_>>>()?))
            }
            "reject" | "fail" | "retry" if self.fixed => {
                Ok(Verdict::done([self.output(&message, None)?]))
            }
            "drop" => Ok(Verdict::drop("scripted")),
            "reject" => Ok(Verdict::dead_letter("scripted")),
            "fail" => Err(Error::new("scripted")),
            "retry" => Ok(Verdict::retry("scripted")),
            "flaky" if message.attempt <= number(&words, 1)? => Err(Error::new("not yet")),
            "flaky" => Ok(Verdict::done([self.output(&message, None)?])),
            "log" => {
                info!("{}", words.join(" "));
                Ok(Verdict::done([]))
            }
            "to" => {
                let to = words.first().context("the topic is missing")?;
                Ok(Verdict::done([self.output(&message, Some(to))?]))
            }
            "later" => {
                let time = clock::now_ms() + u64::from(number(&words, 0)?);
                Ok(Verdict::done([self.output(&message, None)?.deliver_at(time)]))
            }
            "copy" => {
                let headers = message.headers.clone();
                let output = Output { headers, ..self.output(&message, None)? };
                Ok(Verdict::done((0..number(&words, 1)?).map(|_| output.clone())))
            }
            "keyed" => {
                let key = words.first().context("the key is missing")?;
                let output = self.output(&message, None)?;
                Ok(Verdict::done([output.idempotency_key(key.as_str())]))
            }
            "random" => {
                Ok(Verdict::done([Output::new().value(format!("{:?}", random::bytes(16)))]))
            }
            "none" => Ok(Verdict::done([])),
            other => Err(Error::new(format!("{other} is not a verb"))),
        }
    }
}

impl Router for Scripted {
    fn init(config: &Config) -> Result<Self> {
        Self::new(config)
    }

    fn route(&mut self, message: Message) -> Result<Vec<Output>> {
        let (verb, words) = instruction(&message)?;
        match verb.as_str() {
            "fail" => Err(Error::new("scripted")),
            "trace" => Err(self.next_trace()),
            "to" => Ok(vec![self.output(&message, words.first().map(String::as_str))?]),
            "later" => {
                let time = clock::now_ms() + u64::from(number(&words, 0)?);
                Ok(vec![self.output(&message, None)?.deliver_at(time)])
            }
            _ => Ok(vec![]),
        }
    }
}

impl Filter for Scripted {
    fn init(config: &Config) -> Result<Self> {
        Self::new(config)
    }

    fn matches(&mut self, message: Message) -> Result<bool> {
        let words: Vec<&str> = message.text()?.split(' ').collect();
        if words.contains(&"fail") {
            return Err(Error::new("scripted"));
        }
        if words.get(1) == Some(&"trace") {
            let error = self.next_trace();
            info!("counted {}", self.traces);
            return Err(error);
        }
        Ok(self.keep.as_deref().is_none_or(|keep| words.contains(&keep)))
    }
}

logmill_module::consumer!(Scripted);
logmill_module::router!(Scripted);
logmill_module::filter!(Scripted);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_record_has_its_scripted_verdict() {
        let mut module = <Scripted as Consumer>::init(&Config::from([("tag", "x")])).unwrap();
        let output = |value: &str| Output::new().key("k").value(value);
        for (value, attempt, verdict) in [
            ("7 done", 1, Ok(Verdict::done([output("7 done x")]))),
            ("7 done 2", 1, Ok(Verdict::done([output("7 done 2 x"), output("7 done 2 x")]))),
            ("7 drop", 1, Ok(Verdict::drop("scripted"))),
            ("7 reject", 1, Ok(Verdict::dead_letter("scripted"))),
            ("7 fail", 1, Err(Error::new("scripted"))),
            ("7 flaky 2", 2, Err(Error::new("not yet"))),
            ("7 flaky 2", 3, Ok(Verdict::done([output("7 flaky 2 x")]))),
            ("7", 1, Err(Error::new("the record has no verb"))),
        ] {
            let message = Message::new(value).with_key("k").with_attempt(attempt);
            assert_eq!(module.handle(message), verdict, "{value}");
        }
    }

    #[test]
    fn a_fixed_module_handles_records_that_failed() {
        let mut module = <Scripted as Consumer>::init(&Config::from([("fixed", "")])).unwrap();
        for value in ["7 reject", "7 fail", "7 retry"] {
            let done = Verdict::done([Output::new().value(value)]);
            assert_eq!(module.handle(Message::new(value)), Ok(done));
        }
    }

    #[test]
    fn a_filter_matches_records_with_its_word() {
        let mut module = <Scripted as Filter>::init(&Config::from([("keep", "b")])).unwrap();
        assert_eq!(module.matches(Message::new("a b")), Ok(true));
        assert_eq!(module.matches(Message::new("a c")), Ok(false));
        assert_eq!(module.matches(Message::new("b fail")), Err(Error::new("scripted")));
    }
}
