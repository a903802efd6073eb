//! A stream module that runs the command in each record.
//!
//! | value | effect |
//! |---|---|
//! | `after MS` | sets the timer `after` in processing time |
//! | `every MS` | sets the timer `every` in processing time, which sets itself again |
//! | `at MS` | sets the timer `at` in event time |
//! | `broken MS` | sets the timer `broken` in processing time, which fails |
//! | `cancel` | deletes the timer `after` |
//! | `look KEY` | outputs the row of the table `rates`, or `none` |
//! | `post URL` | makes a call, and outputs the body of its response to `replies` |
//!
//! A timer outputs `at` and the processing time to `out`. Another stream module can read that as a command.

use logmill_module::prelude::*;
use logmill_module::stream::{Due, StreamModule, TimeDomain, Timer, keyed, tables};

struct Timed;

fn set_timer(name: &str, delay: &str) -> Result<()> {
    let at_ms = keyed::processing_time_ms() + delay.parse::<u64>()?;
    keyed::set(name, delay, Some(Due::timer(TimeDomain::Processing, at_ms)));
    Ok(())
}

impl StreamModule for Timed {
    fn init(_config: &Config) -> Result<Self> {
        Ok(Self)
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        let text = message.text()?;
        match text.split_once(' ').unwrap_or((text, "")) {
            (name @ ("after" | "every" | "broken"), delay) => set_timer(name, delay)?,
            ("at", ms) => keyed::set("at", ms, Some(Due::timer(TimeDomain::Event, ms.parse()?))),
            ("cancel", _) => keyed::delete("after"),
            ("look", key) => {
                let row = tables::get("rates", key).unwrap_or_else(|| "none".into());
                return Ok(Verdict::done([Output::to("out").value(row)]));
            }
            ("post", url) => {
                let response = http::post(url).fetch("post")?;
                return Ok(Verdict::done([Output::to("replies").value(response.body)]));
            }
            (other, _) => return Err(Error::new(format!("{other} is not a verb"))),
        }
        Ok(Verdict::done([]))
    }

    fn on_timer(&mut self, timer: Timer) -> Result<Verdict> {
        match timer.name.as_str() {
            "broken" => return Err(Error::new("broken")),
            "every" => set_timer("every", str::from_utf8(&timer.value)?)?,
            _ => {}
        }
        let value = format!("at {}", keyed::processing_time_ms());
        Ok(Verdict::done([Output::to("out").key(timer.key).value(value)]))
    }
}

logmill_module::stream!(Timed);
