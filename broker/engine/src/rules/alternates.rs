//! Looks up the exchange of an [alternate](crate::Binding::alternate) by its name. Pure.

use logmill_model::{DeadLetterRoute, DeploymentSpec, TopicLabels, TopicName};
use logmill_state::views::catalog::Catalog;

use crate::dependencies::{exchange_topic, second_topic};
use crate::matching::bindings::Exchange;

// Publishers may have no right on the topic, so these do not name it. Each must fit in an AMQP reply text.
const DENIED: &str = "the alternate exchange is an unauthorized topic; redeclare the first exchange with `produce` and `deploy` on that topic";
const REMOTE: &str = "the alternate exchange may be in another shard; move its topic to the shard of the first exchange";
const ROUTED: &str = "the alternate exchange has a router; replace that with a binding";

/// The plain name of an alternate's exchange, if it has one.
fn exchange_name<'a>(
    catalog: &'a Catalog,
    settings: &'a DeploymentSpec,
    output: &TopicName,
) -> Option<&'a str> {
    // Earlier releases stored the name only in the source.
    let label = || {
        let source = catalog.topic(settings.on.first()?)?;
        source.labels.0.get(TopicLabels::ALTERNATE_EXCHANGE).map(String::as_str)
    };
    let name = settings.config_entry(DeploymentSpec::BINDING_EXCHANGE).or_else(label)?;
    DeadLetterRoute::exchange_topics(name)?.contains(output).then_some(name)
}

/// The exchange of an alternate that [outlives](crate::dependencies::outlives) its output. None if it does not exist.
pub(super) fn find_exchange(
    catalog: &Catalog,
    settings: &DeploymentSpec,
    output: &TopicName,
    may_be_remote: impl Fn(&TopicName) -> bool,
    has_router: impl Fn(&TopicName) -> bool,
) -> Option<Exchange> {
    let topic = exchange_name(catalog, settings, output)
        .and_then(|name| exchange_topic(catalog, name))
        .unwrap_or_else(|| output.clone());
    if catalog.reachable_topic(&topic).is_none() {
        return may_be_remote(&topic).then_some(Err(REMOTE));
    }
    // Deploys check only the output against routers and the deployments of other shards.
    Some(if topic == *output {
        Ok(topic)
    } else if second_topic(settings).as_ref() != Some(&topic) {
        Err(DENIED)
    } else if catalog.topic(&topic).is_none() {
        Err(REMOTE)
    } else if has_router(&topic) {
        Err(ROUTED)
    } else {
        Ok(topic)
    })
}

#[cfg(test)]
mod tests {
    use logmill_model::internal::{CatalogRecord, PlacedName, PlacementRecord, TopicRecord};
    use logmill_model::{
        DeploymentKind, OutputGrant, ShardId, Timestamp, TopicId, Unrouted, World,
    };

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
        let mut settings = DeploymentSpec::new(&"link".parse().unwrap(), World::Binding);
        settings.on = vec![topic("x")];
        settings.out = vec![OutputGrant { alias: None, topic: topic(DECLARED) }];
        let unrouted = Unrouted::Alternate(topic(DECLARED));
        settings.kind = DeploymentKind::Binding { conditions: never(), unrouted };
        settings.config =
            config.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
        settings
    }

    fn find(catalog: &Catalog, config: &[(&str, &str)], has_router: bool) -> Option<Exchange> {
        let is_placed =
            |name: &TopicName| catalog.place(&PlacedName::Topic(name.clone())).is_some();
        find_exchange(catalog, &alternate(config), &topic(DECLARED), is_placed, |_| has_router)
    }

    #[test]
    fn the_second_topic_must_be_authorized_and_have_no_router() {
        let mut catalog = Catalog::default();
        assert_eq!(find(&catalog, &[NAME, SECOND], false), None);
        catalog.apply(&CatalogRecord::Topic(topic("rest"), Some(record(16))));
        catalog.apply(&CatalogRecord::Topic(topic(DECLARED), Some(record(17))));
        assert_eq!(find(&catalog, &[NAME, SECOND], false), Some(Ok(topic("rest"))));
        assert_eq!(find(&catalog, &[NAME, SECOND], true), Some(Err(ROUTED)));
        assert_eq!(find(&catalog, &[NAME], false), Some(Err(DENIED)));
    }

    #[test]
    fn a_binding_of_an_earlier_release_takes_the_name_from_its_source() {
        let mut catalog = Catalog::default();
        let labels =
            TopicLabels([("amqp.alternate-exchange".to_owned(), "rest".to_owned())].into());
        catalog
            .apply(&CatalogRecord::Topic(topic("x"), Some(TopicRecord { labels, ..record(16) })));
        catalog.apply(&CatalogRecord::Topic(topic("rest"), Some(record(18))));
        assert_eq!(find(&catalog, &[], false), Some(Err(DENIED)));
        catalog.apply(&CatalogRecord::Topic(topic(DECLARED), Some(record(17))));
        assert_eq!(find(&catalog, &[], false), Some(Ok(topic(DECLARED))));
    }

    #[test]
    fn an_exchange_in_another_shard_needs_a_proxy_that_is_the_output() {
        for (name, with_proxy) in [(DECLARED, Ok(topic(DECLARED))), ("rest", Err(REMOTE))] {
            let mut catalog = Catalog::default();
            let shard = ShardId(1);
            let place =
                PlacementRecord { id: TopicId(16), shard, claim: 7, partitions: 1, policy: None };
            catalog.apply(&CatalogRecord::Place(PlacedName::Topic(topic(name)), Some(place)));
            assert_eq!(find(&catalog, &[NAME, SECOND], false), Some(Err(REMOTE)), "{name}");
            catalog.apply(&CatalogRecord::Proxy(topic(name), Some(record(16).to_proxy(shard))));
            assert_eq!(find(&catalog, &[NAME, SECOND], false), Some(with_proxy), "{name}");
        }
    }

    #[test]
    fn each_reason_fits_in_an_amqp_reply_text() {
        for detail in [DENIED, REMOTE, ROUTED] {
            let error = crate::Error::RouterRejected {
                deployment: logmill_model::ForeignName::Binding(&[]).deployment(""),
                index: 9999,
                reason: "unrouted".to_owned(),
                detail: detail.to_owned(),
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
