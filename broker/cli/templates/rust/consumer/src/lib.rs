//! A consumer: returns a verdict for each record of its topics.
//!
//! The broker commits the verdict's outputs atomically with the consumer's cursor. A record
//! that cannot be handled is retried, then dead-lettered.

use logmill_module::prelude::*;

/// Greets the person named in a record.
pub struct Greeter {
    greeting: String,
}

impl Consumer for Greeter {
    fn init(config: &Config) -> Result<Self> {
        Ok(Self { greeting: config.get("greeting").unwrap_or("hello").to_owned() })
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        let name = message.text()?; // a value that is not text becomes a dead letter
        if name.trim().is_empty() {
            return Ok(Verdict::dead_letter("the name is blank"));
        }
        info!("greeting {name}");
        Ok(Verdict::done([Output::new().value(format!("{}, {name}", self.greeting))]))
    }
}

logmill_module::consumer!(Greeter);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_greeted_and_a_blank_one_is_a_dead_letter() {
        let mut greeter = Greeter::init(&Config::from([("greeting", "hi")])).unwrap();
        assert_eq!(
            greeter.handle(Message::new("Ada")),
            Ok(Verdict::done([Output::new().value("hi, Ada")]))
        );
        assert_eq!(
            greeter.handle(Message::new(" ")),
            Ok(Verdict::dead_letter("the name is blank"))
        );
    }
}
