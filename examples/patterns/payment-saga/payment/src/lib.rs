//! Two steps of an order in one module: it requests the payment, then handles the response.

use logmill_module::prelude::*;
use serde::Deserialize;

struct Payment {
    /// The URL of the payment service. Only the first step needs it.
    url: Option<String>,
}

#[derive(Deserialize)]
struct Order {
    order: String,
}

impl Consumer for Payment {
    fn init(config: &Config) -> Result<Self> {
        Ok(Self { url: config.get("url").map(str::to_owned) })
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        let value = message.text()?;
        let Order { order } = serde_json::from_str(value)?;
        if let Some(url) = &self.url {
            // Sent once this verdict is committed, and retried until the service responds.
            http::post(url)
                .header("content-type", "application/json")
                .body(value)
                .reply_to("payments")
                .send();
            return Ok(Verdict::done([]));
        }
        // A rejected payment is a dead letter of the first step, with the order as its value.
        let status = if message.topic == "payments" { "paid" } else { "canceled" };
        let event = serde_json::json!({"order": order, "status": status});
        Ok(Verdict::done([Output::new().key(order).value(serde_json::to_vec(&event)?)]))
    }
}

logmill_module::consumer!(Payment);

#[cfg(test)]
mod tests {
    use logmill_module::testing::TestHost;

    use super::*;

    #[test]
    fn an_order_is_paid_by_one_request() {
        let host = TestHost::new();
        let mut payment = Payment { url: Some("http://pay.example/charge".to_owned()) };
        let verdict = payment.handle(Message::new(r#"{"order":"o-1","card":"4242"}"#));
        assert_eq!(verdict.unwrap(), Verdict::done([]));
        assert_eq!(host.requests().len(), 1);
    }
}
