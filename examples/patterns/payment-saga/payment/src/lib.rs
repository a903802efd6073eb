//! Charges an order, and reports it as paid or canceled.

use logmill_module::prelude::*;
use serde::Deserialize;
use serde_json::json;

struct Payment {
    /// The URL of the payment service.
    url: String,
}

#[derive(Deserialize)]
struct Order {
    order: String,
    cents: u64,
    card: String,
}

impl Consumer for Payment {
    fn init(config: &Config) -> Result<Self> {
        Ok(Self { url: config.require("url")?.to_owned() })
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        let Order { order, cents, card } = message.json()?;

        // The claim comes before the call, so that a duplicate of the order makes no call.
        if let Claim::Seen(_) = idempotency::claim_key(&order) {
            return Ok(Verdict::drop("duplicate order"));
        }

        // The broker sends the request, and runs this handler again once it has the response. If the
        // service stays down, the error fails the attempt, and the next one resumes the same charge.
        let charge = json!({"order": order, "cents": cents, "card": card});
        let status = match http::post(&self.url).json(&charge)?.fetch("charge")?.status {
            200..300 => "paid",
            402 => "canceled",
            other => {
                return Ok(Verdict::dead_letter(format!("the service responded with {other}")));
            }
        };
        let event = json!({"order": order, "status": status});
        Ok(Verdict::done([Output::new().key(order).json(&event)?]))
    }
}

logmill_module::consumer!(Payment);

#[cfg(test)]
mod tests {
    use logmill_module::http::Response;
    use logmill_module::testing::TestDriver;

    use super::*;

    const ORDER: &str = r#"{"order":"o-1","cents":1200,"card":"4242"}"#;

    fn driver(status: u16) -> TestDriver<Payment> {
        let payment = Payment { url: "http://pay.example/charge".to_owned() };
        let mut driver = TestDriver::for_consumer(payment, ["orders"]);
        driver.respond("charge", Ok(Response::new(status, "{}")));
        driver
    }

    fn event(status: &str) -> Output {
        Output::new().key("o-1").json(&json!({"order": "o-1", "status": status})).unwrap()
    }

    #[test]
    fn a_duplicate_order_is_charged_once() {
        let mut driver = driver(200);
        driver.send("orders", Message::new(ORDER));
        driver.send("orders", Message::new(ORDER));
        assert_eq!(driver.take_outputs(), [event("paid")]);
        assert_eq!(driver.host().fetches().len(), 1);
    }

    #[test]
    fn a_declined_card_cancels_the_order() {
        let mut driver = driver(402);
        driver.send("orders", Message::new(ORDER));
        assert_eq!(driver.take_outputs(), [event("canceled")]);
    }
}
