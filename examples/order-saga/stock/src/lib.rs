//! Shows state: the stock of each article, and what each order has reserved.
//!
//! The state is committed together with the verdict: an order is reserved and sent to payment, or
//! neither, even after a crash. A plain consumer's state belongs to a partition, so the key of
//! `orders` is the article: then all its orders use the same state.

use logmill_module::prelude::*;
use serde::{Deserialize, Serialize};

struct Stock {
    initial: u32,
}

/// A record of `orders`: an order, or the release of one that could not be paid.
#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum Request {
    Order(Order),
    Release { id: String, sku: String },
}

/// An order and its payment.
#[derive(Deserialize, Serialize)]
struct Order {
    id: String,
    sku: String,
    quantity: u32,
    amount_cents: u64,
    card: String,
}

impl Consumer for Stock {
    fn init(config: &Config) -> Result<Self> {
        Ok(Self { initial: config.parse("initial_stock")?.unwrap_or(0) })
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        match serde_json::from_slice(message.value_bytes()?) {
            Ok(Request::Order(order)) => self.reserve(&order),
            Ok(Request::Release { id, sku }) => self.release(&id, &sku),
            Err(error) => Ok(Verdict::dead_letter(format!("not an order: {error}"))),
        }
    }
}

impl Stock {
    fn reserve(&self, order: &Order) -> Result<Verdict> {
        let held = held_key(&order.id);
        if state::get(&held).is_some() {
            return Ok(Verdict::drop("this order was already handled"));
        }
        let left = self.left(&order.sku)?;
        let Some(rest) = left.checked_sub(order.quantity) else {
            state::set(&held, "0");
            let why = format!("{left} of {} are left", order.sku);
            return Ok(Verdict::done([event(&order.id, "refused", &why)?]));
        };
        state::set(&stock_key(&order.sku), rest.to_string());
        state::set(&held, order.quantity.to_string());
        let payment =
            Output::to("payments").key(order.id.as_str()).value(serde_json::to_vec(order)?);
        Ok(Verdict::done([payment]))
    }

    /// Releases what an order has reserved. A second call releases nothing.
    fn release(&self, id: &str, sku: &str) -> Result<Verdict> {
        let held = state::get_text(&held_key(id))?.map_or(Ok(0), |held| held.parse::<u32>())?;
        if held == 0 {
            return Ok(Verdict::drop("this order has reserved nothing"));
        }
        let left = self.left(sku)? + held;
        state::set(&stock_key(sku), left.to_string());
        state::set(&held_key(id), "0");
        Ok(Verdict::done([event(id, "released", &format!("{left} of {sku} are left"))?]))
    }

    fn left(&self, sku: &str) -> Result<u32> {
        match state::get_text(&stock_key(sku))? {
            Some(left) => Ok(left.parse()?),
            None => Ok(self.initial),
        }
    }
}

fn stock_key(sku: &str) -> String {
    format!("stock/{sku}")
}

/// The reserved quantity of an order. It stays at 0 after a release, so that a repeated order is
/// recognized.
fn held_key(id: &str) -> String {
    format!("held/{id}")
}

fn event(id: &str, status: &str, note: &str) -> Result<Output> {
    let event = serde_json::json!({"id": id, "status": status, "note": note});
    Ok(Output::to("events").key(id).value(serde_json::to_vec(&event)?))
}

logmill_module::consumer!(Stock);

#[cfg(test)]
mod tests {
    use logmill_module::testing::TestHost;

    use super::*;

    fn handle(value: &str) -> Verdict {
        Stock { initial: 5 }.handle(Message::new(value)).unwrap()
    }

    fn order(id: &str, quantity: u32) -> String {
        format!(
            r#"{{"type":"order","id":"{id}","sku":"lamp","quantity":{quantity},"amount_cents":1,"card":"c"}}"#
        )
    }

    fn topics(verdict: &Verdict) -> Vec<&str> {
        let Verdict::Done(outputs) = verdict else { return Vec::new() };
        outputs.iter().map(|output| output.topic.as_deref().unwrap()).collect()
    }

    #[test]
    fn an_order_is_handled_once_and_its_stock_can_be_released() {
        let host = TestHost::new();
        assert_eq!(topics(&handle(&order("a", 3))), ["payments"]);
        assert!(matches!(handle(&order("a", 3)), Verdict::Drop(_)), "the same order again");
        assert_eq!(topics(&handle(&order("b", 3))), ["events"], "two are left");
        let release = r#"{"type":"release","id":"a","sku":"lamp"}"#;
        assert_eq!(topics(&handle(release)), ["events"]);
        assert!(matches!(handle(release), Verdict::Drop(_)), "nothing is reserved any more");
        for known in ["a", "b"] {
            assert!(matches!(handle(&order(known, 3)), Verdict::Drop(_)), "its order is finished");
        }
        assert_eq!(topics(&handle(&order("c", 3))), ["payments"]);
        drop(host);
    }

    #[test]
    fn an_invalid_order_is_a_dead_letter() {
        let _host = TestHost::new();
        assert!(matches!(handle("{}"), Verdict::DeadLetter(_)));
    }
}
