//! A stream module that charges each payment once, and keeps the balance of each account.
//!
//! A record has an account as its key, and `ID CENTS` as its value, optionally followed by `throws` or `later`. The module claims the
//! ID, and posts `ID AMOUNT` to `/charges`. The receiver responds with the amount that it has booked, or with 402. The
//! output is `ID AMOUNT`, or `ID declined`. With `balance` in place of the cents, it charges the account's balance.
//!
//! | config | effect |
//! |---|---|
//! | `url` | the URL of the receiver, without a path |
//! | `fee` | is added to each amount |
//! | `bonus` | is added to the balance with each payment |
//! | `rates` | each amount is multiplied by the row `rate` of the table `rates` |
//! | `quotes` | a safe call to `/quote` precedes the charge |
//! | `token` | is sent in the header `x-token` of the charge |
//! | `tokens` | the row `token` of the table `tokens` is sent in that header |
//! | `key` | is sent, followed by `-ID`, as the idempotency key |
//! | `stamps` | the time follows the amount |
//! | `delay` | the milliseconds after which a record with `later` is charged, in a timer; by default 1 |
//! | `faulty` | a record with `throws` fails after its charge |
//!
//! The record `pages` instead follows the `link` headers from `/pages/1`, and outputs all bodies.

use logmill_module::prelude::*;
use logmill_module::stream::{Due, StreamModule, Table, TimeDomain, Timer, ValueState, keyed};

const BALANCE: ValueState<u64> = ValueState::new("balance");
const DECLINED: u16 = 402;

struct Payer {
    url: String,
    config: Config,
}

impl StreamModule for Payer {
    fn init(config: &Config) -> Result<Self> {
        Ok(Self { url: config.require("url")?.to_owned(), config: config.clone() })
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        let text = match Vec::from_iter(message.text()?.split(' '))[..] {
            ["pages"] => self.read_pages()?,
            [id, cents, "later"] => {
                let at_ms = keyed::processing_time_ms() + self.config.parse("delay")?.unwrap_or(1);
                keyed::set(id, cents, Some(Due::timer(TimeDomain::Processing, at_ms)));
                return Ok(Verdict::done([]));
            }
            [id, cents, ref rest @ ..] => {
                if let Claim::Seen(_) = idempotency::claim_key(id) {
                    return Ok(Verdict::drop("duplicate"));
                }
                let cents = match cents {
                    "balance" => BALANCE.get()?.unwrap_or(0),
                    cents => cents.parse()?,
                };
                let booked = self.charge(id, cents)?;
                if self.has("faulty") && rest == ["throws"] {
                    return Err(Error::new("scripted"));
                }
                let bonus = self.config.parse::<u64>("bonus")?.unwrap_or(0);
                BALANCE.update(|balance| *balance += booked.unwrap_or(0) + bonus)?;
                booked.map_or_else(|| format!("{id} declined"), |amount| format!("{id} {amount}"))
            }
            _ => return Err(Error::new("expected an ID and cents")),
        };
        Ok(Verdict::done([Output { key: message.key, ..Output::new().value(text) }]))
    }

    fn on_timer(&mut self, timer: Timer) -> Result<Verdict> {
        self.charge(&timer.name, str::from_utf8(&timer.value)?.parse()?)?;
        Ok(Verdict::done([]))
    }
}

impl Payer {
    fn has(&self, name: &str) -> bool {
        self.config.get(name).is_some()
    }

    /// Returns the booked amount, or None if the payment was declined.
    fn charge(&self, id: &str, cents: u64) -> Result<Option<u64>> {
        let mut amount = cents + self.config.parse::<u64>("fee")?.unwrap_or(0);
        if self.has("rates") {
            amount *= Table::<u64>::new("rates").get("rate")?.unwrap_or(1);
        }
        if self.has("quotes") {
            http::get(format!("{}/quote", self.url)).fetch("quote")?;
        }

        let mut body = format!("{id} {amount}");
        if self.has("stamps") {
            body = format!("{body} {}", keyed::processing_time_ms());
        }
        let mut request = http::post(format!("{}/charges", self.url)).body(body);
        if let Some(token) = self.config.get("token") {
            request = request.header("x-token", token);
        }
        if self.has("tokens") {
            let token = Table::<u64>::new("tokens").get("token")?.unwrap_or(0);
            request = request.header("x-token", token.to_string());
        }
        if let Some(key) = self.config.get("key") {
            request = request.header("idempotency-key", format!("{key}-{id}"));
        }
        let response = request.fetch("charge")?;
        if response.status == DECLINED {
            return Ok(None);
        }
        Ok(Some(response.text()?.parse()?))
    }

    fn read_pages(&self) -> Result<String> {
        let mut bodies = Vec::new();
        let mut next = Some("/pages/1".to_owned());
        while let Some(path) = next {
            let name = format!("page-{}", bodies.len() + 1);
            let response = http::get(format!("{}{path}", self.url)).fetch(&name)?;
            bodies.push(response.text()?.to_owned());
            let link = response.header("link").unwrap_or_default();
            let target = link.strip_prefix('<').and_then(|rest| rest.split_once('>'));
            next = target.map(|(path, _)| path.to_owned());
        }
        Ok(bodies.join(" "))
    }
}

logmill_module::stream!(Payer);
