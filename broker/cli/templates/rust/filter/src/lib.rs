//! A filter: decides which records a subscriber sees, as in `logmill consume TOPIC --filter NAME`.

use logmill_module::prelude::*;

/// Selects the records whose value contains a word.
pub struct Mentions {
    word: String,
}

impl Filter for Mentions {
    fn init(config: &Config) -> Result<Self> {
        Ok(Self { word: config.require("word")?.to_owned() })
    }

    fn matches(&mut self, message: Message) -> Result<bool> {
        // Binary data contains no word; an error would close the subscription.
        Ok(message.text().is_ok_and(|text| text.contains(&self.word)))
    }
}

logmill_module::filter!(Mentions);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_with_the_word_matches() {
        let mut filter = Mentions::init(&Config::from([("word", "urgent")])).unwrap();
        assert_eq!(filter.matches(Message::new("an urgent call")), Ok(true));
        assert_eq!(filter.matches(Message::new("good morning")), Ok(false));
        assert_eq!(filter.matches(Message::new([0xff])), Ok(false));
    }
}
