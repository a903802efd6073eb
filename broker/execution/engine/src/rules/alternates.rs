//! Looks up the exchange of an [alternate](crate::Binding::alternate) by its name. Pure.

use logmill_model::{DeadLetterRoute, DeploymentSpec, TopicName};
use logmill_state::views::catalog::Catalog;

use crate::dependencies::{exchange_topic, second_topic};
use crate::matching::bindings::NoExchange;

/// The current exchange of an alternate.
pub(crate) struct Exchange {
    pub(crate) topic: TopicName,
    /// Why records cannot reach it.
    pub(crate) obstacle: Option<NoExchange>,
}

/// The plain name of an alternate's exchange, if it has one.
fn exchange_name<'a>(settings: &'a DeploymentSpec, output: &TopicName) -> Option<&'a str> {
    let name = settings.config_entry(DeploymentSpec::BINDING_EXCHANGE)?;
    DeadLetterRoute::exchange_topics(name)?.contains(output).then_some(name)
}

/// The exchange of an alternate that [outlives](crate::dependencies::outlives) its output. None if it does not exist.
pub(crate) fn find_exchange(
    catalog: &Catalog,
    settings: &DeploymentSpec,
    output: &TopicName,
    has_router: impl Fn(&TopicName) -> bool,
) -> Option<Exchange> {
    let name = exchange_name(settings, output);
    let topic =
        name.and_then(|name| exchange_topic(catalog, name)).unwrap_or_else(|| output.clone());
    catalog.topic(&topic)?;
    // Deploys check only the output against routers.
    let obstacle = match second_topic(settings) {
        _ if topic == *output => None,
        Some(second) if second == topic => has_router(&topic).then_some(NoExchange::Routed),
        _ => Some(NoExchange::Denied),
    };
    Some(Exchange { topic, obstacle })
}

#[cfg(test)]
mod tests {
    use logmill_model::internal::{CatalogRecord, TopicRecord};
    use logmill_model::{DeploymentKind, OutputGrant, Timestamp, TopicId, Unrouted};

    use super::*;
    use crate::dependencies::{has_valid_exchange, never};

    const DECLARED: &str = "exchange..rest";
    const NAME: (&str, &str) = ("binding.exchange", "rest");
    const SECOND: (&str, &str) = ("binding.second-topic", "rest");

    fn topic(name: &str) -> TopicName {
        name.parse().unwrap()
    }

    fn record(id: u64) -> TopicRecord {
        TopicRecord::new(TopicId(id), 1, Timestamp(id))
    }

    fn alternate(config: &[(&str, &str)]) -> DeploymentSpec {
        let mut settings =
            DeploymentSpec::new(&"link".parse().unwrap(), logmill_model::World::Binding);
        settings.on = vec![topic("x")];
        settings.out = vec![OutputGrant { alias: None, topic: topic(DECLARED) }];
        let unrouted = Unrouted::Alternate(topic(DECLARED));
        settings.kind = DeploymentKind::Binding { conditions: never(), unrouted };
        settings.config =
            config.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
        settings
    }

    type Found = Option<Result<TopicName, NoExchange>>;

    fn find(catalog: &Catalog, config: &[(&str, &str)], has_router: bool) -> Found {
        let found = find_exchange(catalog, &alternate(config), &topic(DECLARED), |_| has_router)?;
        Some(found.obstacle.map_or(Ok(found.topic), Err))
    }

    #[test]
    fn the_second_topic_must_be_authorized_and_have_no_router() {
        let mut catalog = Catalog::default();
        assert_eq!(find(&catalog, &[NAME, SECOND], false), None);
        catalog.apply(&CatalogRecord::Topic(topic("rest"), Some(record(16))));
        catalog.apply(&CatalogRecord::Topic(topic(DECLARED), Some(record(17))));
        assert_eq!(find(&catalog, &[NAME, SECOND], false), Some(Ok(topic("rest"))));
        assert_eq!(find(&catalog, &[NAME, SECOND], true), Some(Err(NoExchange::Routed)));
        assert_eq!(find(&catalog, &[NAME], false), Some(Err(NoExchange::Denied)));
    }

    #[test]
    fn each_reason_fits_in_an_amqp_reply_text() {
        for obstacle in [NoExchange::Denied, NoExchange::Routed] {
            let error = crate::Error::RouterRejected {
                deployment: logmill_model::ForeignName::Binding(&[]).deployment(""),
                index: 9999,
                reason: "unrouted".to_owned(),
                detail: obstacle.to_string(),
            };
            assert!(format!("PRECONDITION_FAILED - {error}").len() <= 255, "{error}");
        }
    }

    #[test]
    fn an_alternate_has_only_the_topics_of_its_exchange() {
        assert!(has_valid_exchange(&alternate(&[NAME, SECOND])));
        assert!(!has_valid_exchange(&alternate(&[SECOND])));
        assert!(!has_valid_exchange(&alternate(&[(NAME.0, "other")])));
        assert!(!has_valid_exchange(&alternate(&[NAME, (SECOND.0, "other")])));
    }
}
