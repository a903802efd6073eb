//! A consumer that claims the value of each record. It imports only the interfaces that it calls.

use logmill_module::prelude::*;

struct Claiming;

impl Consumer for Claiming {
    fn init(_config: &Config) -> Result<Self> {
        Ok(Self)
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        Ok(match idempotency::claim_key(message.text()?) {
            Claim::First => Verdict::done([]),
            Claim::Seen(_) => Verdict::drop("seen"),
        })
    }
}

logmill_module::consumer!(Claiming);
