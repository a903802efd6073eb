//! The consumer of the simulation (`tests/guarantees/simulation.rs`).
//!
//! A value is an ID followed by verbs. A consumer obeys the first verb, and passes the others on.
//! The ID of an output names its input, so that each record can be accounted for.
//!
//! | verb | effect |
//! |---|---|
//! | none, `pass` | one output, which copies the header `idempotency-key` as data |
//! | `fan` | two such outputs |
//! | `rekey` | one output with an idempotency key of the module's choice |
//! | `later` | one output, delayed by 3,050 ms |
//! | `call` | an HTTP request to the config `url`, if there is one, instead of an output |
//! | `drop` | drops the record |
//! | `trap` | traps |
//! | `reject`, `fail`, `flaky` | a dead letter, an error, an error at the first attempt; `pass` with the config `fixed` |
//!
//! If a record has both `ttl` and `deliver-at`, they are application data, and its outputs copy them.
//!
//! Config: `tag` is part of each output's ID. With `state`, the consumer counts the records of each key,
//! and adds the header `count`. With `fixed`, it stores a count with a leading zero, which gives a repair
//! something to change. With `claims`, it drops records whose idempotency key it has seen.
//! With `bank`, it is the ledger of `ledger.rs` instead.

mod ledger;

use logmill_module::prelude::*;

const KEY: &str = "idempotency-key";

struct Simulated(Config);

impl Simulated {
    fn has(&self, name: &str) -> bool {
        self.0.get(name).is_some()
    }
}

fn output(message: &Message, value: String, key: Option<&str>) -> Output {
    let mut output = Output { key: message.key.clone(), ..Output::new() }.value(value);
    if let Some((ttl, time)) = message.header("ttl").zip(message.header("deliver-at")) {
        output = output.header("ttl", ttl).header("deliver-at", time);
    }
    match key {
        Some(key) => output.header(KEY, key),
        None => output,
    }
}

impl Consumer for Simulated {
    fn init(config: &Config) -> Result<Self> {
        Ok(Self(config.clone()))
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        if self.has("bank") {
            return ledger::handle(&self.0, &message);
        }

        let inherited = message.header_text(KEY);
        if let Some(key) = inherited.filter(|_| self.has("claims"))
            && let Claim::Seen(_) = idempotency::claim_key(key)
        {
            return Ok(Verdict::drop("seen"));
        }
        // Counted before the verdict, which must discard the change unless it is `done`.
        let key = message.key_text().unwrap_or("-");
        let mut count = 0;
        if self.has("state") {
            count = state::get_text(key)?.as_deref().unwrap_or("0").parse::<u64>()? + 1;
            let zero = if self.has("fixed") { "0" } else { "" };
            state::set(key, format!("{zero}{count}"));
        }
        let mut words = message.text()?.split(' ');
        let id = words.next().unwrap_or_default();
        let verb = words.next().unwrap_or_default();
        let rest: String = words.flat_map(|word| [" ", word]).collect();
        let tag = self.0.require("tag")?;
        let position = format!("{}.{}", message.partition, message.offset.unwrap_or_default());
        let value = |index: u32| format!("{id}/{tag}@{position}#{index}{rest}");
        let numbered =
            |index, key| output(&message, value(index), key).header("count", count.to_string());
        let outputs = match verb {
            // Imports WASI like a Python module, so that a deploy on spread sources is not rejected for the claims.
            #[cfg(target_family = "wasm")]
            "imports" => {
                return Ok(Verdict::drop(wasip2::random::random::get_random_u64().to_string()));
            }
            "drop" => return Ok(Verdict::drop("scripted")),
            "trap" => std::process::abort(),
            "reject" if !self.has("fixed") => return Ok(Verdict::dead_letter("scripted")),
            "fail" if !self.has("fixed") => return Err(Error::new("scripted")),
            "flaky" if !self.has("fixed") && message.attempt == 1 => {
                return Err(Error::new("scripted"));
            }
            "call" if self.has("url") => {
                http::post(self.0.require("url")?).body(value(0)).send();
                Vec::new()
            }
            "fan" => vec![numbered(0, inherited), numbered(1, inherited)],
            "rekey" => vec![numbered(0, None).idempotency_key("own")],
            "later" => vec![numbered(0, inherited).deliver_at(clock::now_ms() + 3050)],
            _ => vec![numbered(0, inherited)],
        };
        Ok(Verdict::done(outputs))
    }
}

logmill_module::consumer!(Simulated);
