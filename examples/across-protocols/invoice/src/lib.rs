//! Turns orders into invoices. Nothing here depends on the protocol of a producer or consumer.

use logmill_module::prelude::*;
use serde::Deserialize;

struct Invoice;

#[derive(Deserialize)]
struct Order {
    id: String,
    net_cents: u32,
}

impl Consumer for Invoice {
    fn init(_: &Config) -> Result<Self> {
        Ok(Self)
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        let Order { id, net_cents } = serde_json::from_slice(message.value_bytes()?)?;
        // A header of the AMQP message is a header of the record.
        let country = message.header_text("country").unwrap_or_default();
        let tax_percent: u64 = match country {
            "DE" => 19,
            "FR" => 20,
            _ => return Ok(Verdict::dead_letter(format!("no tax rate for country {country}"))),
        };
        let total_cents = u64::from(net_cents) * (100 + tax_percent) / 100;
        let invoice = serde_json::to_vec(&serde_json::json!({"total_cents": total_cents}))?;
        Ok(Verdict::done([Output::new().key(id).header("country", country).value(invoice)]))
    }
}

logmill_module::consumer!(Invoice);

#[cfg(test)]
mod tests {
    use super::*;

    fn handle(country: &str) -> Verdict {
        let order = Message::new(r#"{"id": "o-1", "net_cents": 1000}"#);
        Invoice.handle(order.with_header("country", country)).unwrap()
    }

    #[test]
    fn the_total_includes_the_tax_of_the_country() {
        let Verdict::Done(outputs) = handle("DE") else { panic!("expected an invoice") };
        assert_eq!(outputs[0].value.as_deref().unwrap(), br#"{"total_cents":1190}"#);
    }

    #[test]
    fn an_unknown_country_is_a_dead_letter() {
        assert!(matches!(handle("XX"), Verdict::DeadLetter(_)));
    }
}
