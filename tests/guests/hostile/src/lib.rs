//! A module for all three worlds that misbehaves as each record instructs, to test that it is
//! stopped with the right reason and affects no other module.
//!
//! A value consists of an ID, a command and a number. Unknown commands succeed without outputs.
//!
//! | words | effect | reason |
//! |---|---|---|
//! | `ID loop` | computes forever | `deadline` |
//! | `ID storm` | calls the broker forever | `deadline` |
//! | `ID recurse` | recurses forever | `trap` |
//! | `ID panic` | panics | `trap` |
//! | `ID random [BYTES]` | requests this many random bytes at once (default 4 GB) | `trap` |
//! | `ID grow [MIB]` | allocates this much memory (default: unbounded) | `memory` |
//! | `ID leak [MIB]` | never frees this much memory (default 1) | |
//! | `ID giant [BYTES]` | one output of this size (default: 36 of 1 MB) | `output-limit`, `invalid-output` |
//! | `ID outputs [N]` | this many empty outputs (default 270,000) | `output-limit` |
//! | `ID reserved` | an output with a reserved header | `invalid-output` |
//! | `ID elsewhere` | an output to a topic that is not granted | `not-granted` |
//! | `ID flood [LINES]` | this many log lines (default 1,000,000), then done | |
//! | `ID until N` | panics in each attempt before the Nth, then done | `trap` |
//!
//! Config: `init` is a command to run during `init`.

use std::hint::black_box;

use logmill_module::prelude::*;

struct Hostile;

impl Hostile {
    fn new(config: &Config) -> Result<Self> {
        if let Some(verb) = config.get("init") {
            misbehave(verb, None, 1)?;
        }
        Ok(Self)
    }

    fn obey(&self, message: &Message) -> Result<Vec<Output>> {
        let mut words = message.text()?.split(' ').skip(1);
        let verb = words.next().unwrap_or_default();
        let number = words.next().map(str::parse).transpose()?;
        misbehave(verb, number, message.attempt)
    }
}

fn misbehave(verb: &str, number: Option<usize>, attempt: u32) -> Result<Vec<Output>> {
    match verb {
        "loop" => loop {
            black_box(());
        },
        "storm" => loop {
            black_box(clock::now_ms());
        },
        "recurse" => drop(black_box(deeper(1))),
        "panic" => fall(),
        "random" => {
            let count = number.map_or(Ok(u32::MAX), u32::try_from)?;
            drop(black_box(random::bytes(count)));
        }
        "grow" => drop(black_box(hoard(number.unwrap_or(usize::MAX)))),
        "leak" => std::mem::forget(hoard(number.unwrap_or(1))),
        "giant" => {
            let output = Output::new().value(vec![b'x'; number.unwrap_or(1_000_000)]);
            return Ok(vec![output; if number.is_some() { 1 } else { 36 }]);
        }
        "outputs" => return Ok(vec![Output::new(); number.unwrap_or(270_000)]),
        "reserved" => return Ok(vec![Output::new().header("dlq-reason", "none")]),
        "elsewhere" => return Ok(vec![Output::to("nobody.granted.this")]),
        "flood" => (0..number.unwrap_or(1_000_000)).for_each(|line| info!("line {line}")),
        "until" if (attempt as usize) < number.unwrap_or(2) => fall(),
        _ => {}
    }
    Ok(Vec::new())
}

#[expect(clippy::panic, reason = "this is the test")]
fn fall() -> ! {
    panic!("scripted panic")
}

fn deeper(depth: u64) -> u64 {
    if black_box(depth) == 0 { 0 } else { deeper(black_box(depth + 1)) + black_box(1) }
}

/// Allocates and writes this much memory.
fn hoard(mib: usize) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    for _ in 0..mib {
        all.push(black_box(vec![1; 1 << 20]));
    }
    all
}

impl Consumer for Hostile {
    fn init(config: &Config) -> Result<Self> {
        Self::new(config)
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        Ok(Verdict::done(self.obey(&message)?))
    }
}

impl Router for Hostile {
    fn init(config: &Config) -> Result<Self> {
        Self::new(config)
    }

    fn route(&mut self, message: Message) -> Result<Vec<Output>> {
        self.obey(&message)
    }
}

impl Filter for Hostile {
    fn init(config: &Config) -> Result<Self> {
        Self::new(config)
    }

    fn matches(&mut self, message: Message) -> Result<bool> {
        self.obey(&message).map(|outputs| outputs.is_empty())
    }
}

logmill_module::consumer!(Hostile);
logmill_module::router!(Hostile);
logmill_module::filter!(Hostile);

#[cfg(test)]
mod tests {
    use super::*;

    fn obeyed(value: &str, attempt: u32) -> Vec<Output> {
        Hostile.obey(&Message::new(value).with_attempt(attempt)).unwrap()
    }

    #[test]
    fn a_violation_has_the_requested_size() {
        assert_eq!(obeyed("1 giant 10", 1)[0].value.as_ref().unwrap().len(), 10);
        assert_eq!(obeyed("1 outputs 3", 1).len(), 3);
        assert_eq!(obeyed("1 grow 2", 1), []);
        assert_eq!(obeyed("1 until 2", 2), []);
        assert_eq!(obeyed("1 anything", 1), []);
    }

    #[test]
    #[should_panic(expected = "scripted panic")]
    fn an_attempt_before_the_last_panics() {
        obeyed("1 until 3", 2);
    }
}
