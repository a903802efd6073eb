//! Validates commands against the state built from earlier events.

use logmill_module::prelude::*;
use serde::Deserialize;

struct Account;

#[derive(Deserialize)]
struct Command {
    account: String,
    #[serde(default)]
    deposit: u64,
    #[serde(default)]
    withdraw: u64,
}

impl Consumer for Account {
    fn init(_: &Config) -> Result<Self> {
        Ok(Self)
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        let Command { account, deposit, withdraw } =
            serde_json::from_slice(message.value_bytes()?)?;
        let before = state::get_text(&account)?.map_or(Ok(0), |balance| balance.parse::<u64>())?;
        let balance = before + deposit;
        let (event, balance) = match balance.checked_sub(withdraw) {
            Some(left) => (if withdraw > 0 { "withdrawn" } else { "deposited" }, left),
            None => ("refused", balance),
        };
        state::set(&account, balance.to_string());
        let event = serde_json::json!({"account": account, "event": event, "balance": balance});
        Ok(Verdict::done([Output::new().key(account).value(serde_json::to_vec(&event)?)]))
    }
}

logmill_module::consumer!(Account);

#[cfg(test)]
mod tests {
    use logmill_module::testing::TestHost;

    use super::*;

    fn handle(command: &str) -> String {
        let Ok(Verdict::Done(outputs)) = Account.handle(Message::new(command)) else {
            unreachable!()
        };
        let value = outputs[0].value.as_deref().unwrap();
        String::from_utf8(value.to_vec()).unwrap()
    }

    #[test]
    fn an_account_is_never_overdrawn() {
        let _host = TestHost::new();
        assert!(handle(r#"{"account":"a","deposit":100}"#).contains("deposited"));
        assert!(handle(r#"{"account":"a","withdraw":70}"#).contains("withdrawn"));
        let rejected = handle(r#"{"account":"a","withdraw":70}"#);
        assert!(rejected.contains("refused") && rejected.contains(r#""balance":30"#), "{rejected}");
    }
}
