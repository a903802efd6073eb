//! The ledger of `tests/guarantees/simulation/shards/ledger.rs`, which the config `bank` selects.
//!
//! A record has an account as its key, and `ID VERB CENTS BUG` as its value. The ledger adds the cents to the account's
//! balance, writes that to `balances`, and writes `ID CENTS BALANCE` to `entries`. The verb `charge` also posts
//! `ID CENTS PATH` to the bank.
//!
//! | bug | effect with the config `faulty` |
//! |---|---|
//! | `throws` | an error |
//! | `flaky` | an error at the first attempt |
//! | `inflates` | 100 times the cents |
//! | `misroutes` | the request has a misspelled path |
//! | `inverts` | a charge makes no request, and any other verb makes one |
//!
//! The config `half-fixed` is an ID. From that record on, `inflates` still gives 10 times the cents.

use logmill_module::prelude::*;

pub(crate) fn handle(config: &Config, message: &Message) -> Result<Verdict> {
    let words = Vec::from_iter(message.text()?.split(' '));
    let [id, verb, cents, bug] = words[..] else {
        return Err(Error::new("expected four words"));
    };
    let id: u64 = id.parse()?;
    let mut cents: u64 = cents.parse()?;
    let mut makes_request = verb == "charge";
    let mut path = "charges";

    if config.get("faulty").is_some() {
        match bug {
            "throws" => return Err(Error::new("scripted")),
            "flaky" if message.attempt == 1 => return Err(Error::new("scripted")),
            "inflates" => cents *= 100,
            "misroutes" => path = "chrages",
            "inverts" => makes_request = !makes_request,
            _ => {}
        }
    }
    if bug == "inflates" && config.parse::<u64>("half-fixed")?.is_some_and(|first| id >= first) {
        cents *= 10;
    }

    let account = message.key_text().unwrap_or("-");
    let balance = state::get_text(account)?.as_deref().unwrap_or("0").parse::<u64>()? + cents;
    state::set(account, balance.to_string());
    if makes_request {
        let bank = config.require("bank")?;
        http::post(format!("https://{bank}/{path}")).body(format!("{id} {cents} {path}")).send();
    }
    Ok(Verdict::done(vec![
        Output::to("balances").key(account).value(balance.to_string()),
        Output::to("entries").key(account).value(format!("{id} {cents} {balance}")),
    ]))
}
