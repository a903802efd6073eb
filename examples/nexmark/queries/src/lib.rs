//! The queries of the Nexmark benchmark. Each deployment runs the stage that its config names.
//!
//! | config | |
//! |---|---|
//! | `stage` | a query, or a stage that feeds one; see `logmill.toml` |
//! | `fail_one_in` | for tests: this share of all first attempts is retried, after its work is done |
//! | `bug_one_in` | for tests: this share of all records fails, and as many are handled twice |

mod events;
mod highest;
mod q0;
mod q1;
mod q11;
mod q12;
mod q13;
mod q14;
mod q15;
mod q16;
mod q17;
mod q18;
mod q19;
mod q2;
mod q20;
mod q21;
mod q22;
mod q3;
mod q4;
mod q5;
mod q6;
mod q7;
mod q8;
mod q9;
#[cfg(test)]
mod tests;

/// The imports of every query.
mod prelude {
    pub(crate) use logmill_module::{prelude::*, stream::*};
    pub(crate) use serde::{Deserialize, Serialize};
    pub(crate) use serde_json::json;

    pub(crate) use crate::events::*;
}

use std::num::NonZeroU64;

use prelude::*;

type Handle = fn(&Message) -> Result<Verdict>;
type OnTimer = fn(&Timer) -> Result<Verdict>;

struct Nexmark {
    handle: Handle,
    on_timer: Option<OnTimer>,
    fail_one_in: Option<NonZeroU64>,
    bug_one_in: Option<NonZeroU64>,
}

impl StreamModule for Nexmark {
    fn init(config: &Config) -> Result<Self> {
        let (handle, on_timer): (Handle, Option<OnTimer>) = match config.require("stage")? {
            "q0" => (q0::handle, None),
            "q1" => (q1::handle, None),
            "q2" => (q2::handle, None),
            "q3.by-seller" => (q3::by_seller, None),
            "q3" => (q3::handle, Some(q3::on_timer)),
            "q4.by-category" => (q4::by_category, None),
            "q4" => (q4::handle, None),
            "q5.counts" => (q5::count, Some(q5::on_count)),
            "q5" => (q5::handle, Some(q5::on_timer)),
            "q6.by-seller" => (q6::by_seller, None),
            "q6" => (q6::handle, Some(q6::on_timer)),
            "q7.candidates" => (q7::candidates, None),
            "q7" => (q7::handle, Some(q7::on_timer)),
            "q8.by-person" => (q8::by_person, None),
            "q8" => (q8::handle, Some(q8::on_timer)),
            "q9" => (q9::handle, Some(q9::on_timer)),
            "q11.by-bidder" => (q11::by_bidder, None),
            "q11" => (q11::handle, Some(q11::on_timer)),
            "q12" => (q12::handle, Some(q12::on_timer)),
            "q13" => (q13::handle, None),
            "q14" => (q14::handle, None),
            "q15.by-day" => (q15::by_day, None),
            "q15" => (q15::handle, None),
            "q16.by-channel" => (q16::by_channel, None),
            "q16" => (q16::handle, None),
            "q17" => (q17::handle, None),
            "q18" => (q18::handle, None),
            "q19" => (q19::handle, None),
            "q20" => (q20::handle, Some(q20::on_timer)),
            "q21" => (q21::handle, None),
            "q22" => (q22::handle, None),
            other => return Err(format!("unknown stage {other:?}").into()),
        };
        Ok(Self {
            handle,
            on_timer,
            fail_one_in: config.parse("fail_one_in")?,
            bug_one_in: config.parse("bug_one_in")?,
        })
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        // A record without a key is a heartbeat: it only moves the watermark of its partition.
        if message.key.is_none() {
            return Ok(Verdict::done([]));
        }
        Ok(self.inject_failure(message.attempt, self.inject_bug(&message)?))
    }

    fn on_timer(&mut self, timer: Timer) -> Result<Verdict> {
        let on_timer = self.on_timer.context("this stage has no timers")?;
        Ok(self.inject_failure(timer.attempt, on_timer(&timer)?))
    }
}

impl Nexmark {
    fn inject_bug(&self, message: &Message) -> Result<Verdict> {
        let handle = || (self.handle)(message);
        match message.offset.zip(self.bug_one_in).map(|(offset, one_in)| offset % one_in) {
            Some(0) => Err(Error::new("injected bug")),
            Some(3) => Ok(match (handle()?, handle()?) {
                (Verdict::Done(first), Verdict::Done(second)) => {
                    Verdict::Done([first, second].concat())
                }
                (first, _) => first,
            }),
            _ => handle(),
        }
    }

    fn inject_failure(&self, attempt: u32, verdict: Verdict) -> Verdict {
        match self.fail_one_in {
            Some(one_in) if attempt == 1 && random::number() % one_in == 0 => {
                Verdict::retry_after(Duration::from_millis(1), "injected failure")
            }
            _ => verdict,
        }
    }
}

logmill_module::stream!(Nexmark);
