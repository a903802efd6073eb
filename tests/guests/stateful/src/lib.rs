//! A consumer that updates state and claims keys as each record instructs, so that tests know the
//! outcome in advance.
//!
//! A value consists of an ID, a command and arguments. Any other record is echoed as an output.
//!
//! | words | effect |
//! |---|---|
//! | `ID once KEY [VERDICT]` | claims `KEY`; if seen: logs the position and drops the record; if new: an output, or the `VERDICT` |
//! | `ID claimant KEY` | claims `KEY`; if seen: outputs the topic of the record that claimed it |
//! | `ID count KEY [VERDICT]` | adds the config `step`, or 1, to the number of `KEY` and outputs `KEY NUMBER`, or the `VERDICT` |
//! | `ID get KEY` | outputs `KEY VALUE`; `KEY -` if it is not set |
//! | `ID delete KEY` | deletes `KEY` |
//! | `ID large BYTES` | sets a value of that size |
//! | `ID long BYTES` | claims a key of that length |
//! | `ID imports` | reads a random number through WASI, and drops the record |
//! | `ID wait MS` | requests a retry after this time |
//! | `ID http URL [OUTPUT]` | sends the value there, with the secret `token`; with `OUTPUT`, it is a call whose response is an output |
//!
//! `VERDICT` is `drop`, `reject`, `fail` (an error at every attempt), `flaky` (an error at the first
//! attempt) or `panic`.

use logmill_module::prelude::*;

#[derive(Default)]
struct Stateful {
    /// The config `query`, which is appended to the URL of each request.
    query: String,
    /// The config `step`. Counting fails if it is not a number.
    step: Option<String>,
    /// The config `max`. A record that counts beyond it is rejected, after it has set the state.
    max: Option<u64>,
}

impl Consumer for Stateful {
    fn init(config: &Config) -> Result<Self> {
        let query = config.get("query").unwrap_or_default().to_owned();
        let max = config.get("max").map(str::parse::<u64>).transpose()?;
        Ok(Self { query, step: config.get("step").map(str::to_owned), max })
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        let words: Vec<&str> = message.text()?.split(' ').collect();
        let word = |at: usize| words.get(at).copied().context("the record has too few words");
        let number = |at: usize| Ok::<_, Error>(word(at)?.parse::<usize>()?);
        match words.get(1).copied().unwrap_or_default() {
            "once" => match idempotency::claim_key(word(2)?) {
                Claim::First => finish(words.get(3), &message, echo(&message)),
                Claim::Seen(Position { topic, partition, offset }) => {
                    info!("{} was seen at {topic}/{partition}@{offset}", word(2)?);
                    Ok(Verdict::drop("seen"))
                }
            },
            "claimant" => match idempotency::claim_key(word(2)?) {
                Claim::First => Ok(Verdict::done([])),
                Claim::Seen(Position { topic, .. }) => {
                    Ok(Verdict::done([Output::new().value(topic)]))
                }
            },
            "count" => {
                let key = word(2)?;
                let count: u64 = state::get_text(key)?.as_deref().unwrap_or("0").parse()?;
                let count = count + self.step.as_deref().unwrap_or("1").parse::<u64>()?;
                state::set(key, count.to_string());
                if self.max.is_some_and(|max| count > max) {
                    return Ok(Verdict::dead_letter("over the maximum"));
                }
                let output = Output::new().key(key).value(format!("{key} {count}"));
                finish(words.get(3), &message, output)
            }
            "get" => {
                let value = state::get_text(word(2)?)?;
                let output = format!("{} {}", word(2)?, value.as_deref().unwrap_or("-"));
                Ok(Verdict::done([Output::new().value(output)]))
            }
            "delete" => {
                state::delete(word(2)?);
                Ok(Verdict::done([]))
            }
            "large" => {
                state::set(word(0)?, vec![b'x'; number(2)?]);
                Ok(Verdict::done([]))
            }
            "long" => match idempotency::claim_key(&"k".repeat(number(2)?)) {
                Claim::First => Ok(Verdict::done([])),
                Claim::Seen(_) => Ok(Verdict::drop("seen")),
            },
            // Imports WASI like a Python module, so that a deploy on spread sources is not rejected for the claims.
            #[cfg(target_family = "wasm")]
            "imports" => Ok(Verdict::drop(wasip2::random::random::get_random_u64().to_string())),
            "wait" => {
                let wait = std::time::Duration::from_millis(word(2)?.parse()?);
                Ok(Verdict::Retry(Retry { after: Some(wait), reason: "scripted".to_owned() }))
            }
            "http" => {
                let request =
                    http::post(format!("{}{}", word(2)?, self.query)).body(message.text()?);
                let request = request.secret_header("authorization", "Bearer ", "token");
                match words.get(3) {
                    Some(topic) => {
                        let response = request.fetch("post")?;
                        let output =
                            Output::to(*topic).header("status", response.status.to_string());
                        Ok(Verdict::done([output.value(response.body)]))
                    }
                    None => {
                        request.send();
                        Ok(Verdict::done([]))
                    }
                }
            }
            _ => Ok(Verdict::done([echo(&message)])),
        }
    }
}

/// Copies the record to an output.
fn echo(message: &Message) -> Output {
    Output { key: message.key.clone(), value: message.value.clone(), ..Output::new() }
}

#[expect(clippy::panic, reason = "scripted by the record")]
fn finish(verdict: Option<&&str>, message: &Message, output: Output) -> Result<Verdict> {
    match verdict.copied() {
        None => Ok(Verdict::done([output])),
        Some("drop") => Ok(Verdict::drop("scripted")),
        Some("reject") => Ok(Verdict::dead_letter("scripted")),
        Some("flaky") if message.attempt > 1 => Ok(Verdict::done([output])),
        Some("panic") => panic!("scripted"),
        Some(_) => Err(Error::new("scripted")),
    }
}

logmill_module::consumer!(Stateful);

#[cfg(test)]
mod tests {
    use super::*;
    use logmill_module::testing::TestHost;

    #[test]
    fn each_record_has_its_scripted_outcome() {
        let by = Position { topic: "t".to_owned(), partition: 0, offset: 3 };
        let host = TestHost::new().with_state("a", "6").with_claimed("old", by);
        let output = |value: &str| Output::new().value(value);
        for (value, verdict) in [
            ("1 once new", Ok(Verdict::done([output("1 once new")]))),
            ("1 once old", Ok(Verdict::drop("seen"))),
            ("1 once b drop", Ok(Verdict::drop("scripted"))),
            ("1 count a", Ok(Verdict::done([output("a 7").key("a")]))),
            ("1 count a fail", Err(Error::new("scripted"))),
            ("1 get none", Ok(Verdict::done([output("none -")]))),
            ("1 delete a", Ok(Verdict::done([]))),
            ("1 get a", Ok(Verdict::done([output("a -")]))),
            ("1", Ok(Verdict::done([output("1")]))),
        ] {
            assert_eq!(Stateful::default().handle(Message::new(value)), verdict, "{value}");
        }
        assert_eq!(host.claims(), ["new", "b"]);
        assert_eq!(
            Stateful::default().handle(Message::new("1 http http://a/")),
            Ok(Verdict::done([]))
        );
        let requests = host.requests();
        assert_eq!(
            (&*requests[0].url, &requests[0].body[..]),
            ("http://a/", &b"1 http http://a/"[..])
        );
    }
}
