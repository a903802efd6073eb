//! Reports a topic that does not exist, with the name that the user has probably meant.

use anyhow::anyhow;
use logmill_client::{Admin, ErrorCode};
use logmill_model::TopicName;

use crate::Result;

/// Fails if `topic` does not exist. A command calls this before it reads a topic, because a
/// development broker would create a misspelled one, and the user would see it as empty.
///
/// Any other error is left to the command's own request, which may need different rights.
pub(crate) async fn check(admin: &Admin, topic: &TopicName) -> Result<()> {
    match admin.topic(topic.clone()).await {
        Err(error) if error.code() == Some(ErrorCode::UnknownTopic) => {
            Err(suggestion(admin, topic).await.unwrap_or_else(|| error.into()))
        }
        _ => Ok(()),
    }
}

/// Returns an error that reports the topic `missing` as unknown, and suggests an existing topic with a
/// similar name. Returns `None` if no name is similar.
pub(crate) async fn suggestion(admin: &Admin, missing: &TopicName) -> Option<anyhow::Error> {
    // Without the list, the caller reports the missing topic without a suggestion.
    let topics = admin.topics().await.ok()?;
    let meant = closest(missing.as_str(), topics.iter().map(|topic| topic.name.as_str()))?;
    Some(anyhow!("unknown topic: topic {missing} does not exist; did you mean {meant}?"))
}

/// Returns the name that is most similar to `typed`, if at most one in three characters differs.
/// Case is ignored, and swapping two neighbors counts as one difference.
fn closest<'a>(typed: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let typed = typed.to_lowercase();
    let distances = names.map(|name| (strsim::osa_distance(&typed, &name.to_lowercase()), name));
    let (distance, name) = distances.min()?;
    (distance <= typed.len() / 3).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_similar_name_is_suggested() {
        let names = ["orders", "orders.dlq", "payments", "t"];
        for (typed, meant) in [
            ("ordres", Some("orders")),
            ("order", Some("orders")),
            ("PAYMENT", Some("payments")),
            ("orders-dlq", Some("orders.dlq")),
            ("invoices", None),
            ("u", None),
        ] {
            assert_eq!(closest(typed, names.into_iter()), meant, "{typed}");
        }
    }
}
