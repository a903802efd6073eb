//! Looks up the exchange of an [alternate](crate::Binding::alternate) by its name. Pure.

use logmill_log::Contents;
use logmill_model::internal::PlacedName;
use logmill_model::{DeadLetterRoute, DeploymentName, DeploymentSpec, TopicName, World};
use logmill_state::views::catalog::Catalog;

use crate::dependencies::{exchange_topic, is_declared_exchange, second_topic};
use crate::matching::bindings::NoExchange;

/// The current exchange of an alternate.
pub(crate) struct Exchange {
    pub(crate) topic: TopicName,
    /// Why records cannot reach it.
    pub(crate) obstacle: Option<NoExchange>,
}

/// What a shard knows about an exchange whose topic it does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Remote {
    /// Only the controller shard has placements.
    Unknown,
    /// The topic does not exist, belongs to a queue by the rule of [`exchange_topic`], or would drop every record.
    Missing,
    /// Its name is allocated, but its shard has not published it yet.
    Unpublished,
    /// It has a router or bindings, so a binding cannot forward to it.
    Chained,
    /// A binding can forward to it.
    Plain,
}

impl Remote {
    /// Looks up a topic in the controller shard's catalog, and in what the other shards have published.
    pub(super) fn find(catalog: &Catalog, contents: &Contents, topic: &TopicName) -> Self {
        let Some(place) = catalog.place(&PlacedName::Topic(topic.clone())) else {
            return Self::Missing;
        };
        let Some(home) = contents.get(&place.shard) else { return Self::Unpublished };
        let Some(record) = home.topics.get(topic) else { return Self::Unpublished };
        if record.exists_for_queue() {
            return Self::Missing;
        }
        // Clients create the topics of their queues in the controller shard, so a queue has only adopted this one.
        if is_declared_exchange(catalog, topic.as_str())
            && let Ok(name) = topic.as_str().parse::<DeploymentName>()
            && (catalog.place(&PlacedName::Deployment(name.clone())))
                .is_some_and(|other| other.shard == place.shard)
        {
            let Some(wiring) = home.wiring.get(&name) else { return Self::Unpublished };
            if wiring.world == World::Queue && wiring.on.contains(topic) {
                return Self::Missing;
            }
        }
        let is_chained = home.wiring.values().any(|wiring| {
            matches!(wiring.world, World::Router | World::Binding) && wiring.on.contains(topic)
        });
        match (is_chained, record.policy.route_only) {
            (true, _) => Self::Chained,
            (false, true) => Self::Missing,
            (false, false) => Self::Plain,
        }
    }
}

/// The plain name of an alternate's exchange, if it has one.
fn exchange_name<'a>(settings: &'a DeploymentSpec, output: &TopicName) -> Option<&'a str> {
    let name = settings.config_entry(DeploymentSpec::BINDING_EXCHANGE)?;
    DeadLetterRoute::exchange_topics(name)?.contains(output).then_some(name)
}

/// The exchange of an alternate that [outlives](crate::dependencies::outlives) its output. None if it does not exist.
pub(crate) fn find_exchange(
    catalog: &Catalog,
    binding: &DeploymentName,
    settings: &DeploymentSpec,
    output: &TopicName,
    mut find_remote: impl FnMut(&TopicName) -> Remote,
    has_router: impl Fn(&TopicName) -> bool,
) -> Option<Exchange> {
    let name = exchange_name(settings, output);
    let mut topic =
        name.and_then(|name| exchange_topic(catalog, name)).unwrap_or_else(|| output.clone());
    let is_local = |topic: &TopicName| catalog.topic(topic).is_some();
    // Deploys check only the output against routers and the deployments of other shards.
    let is_linked = |topic: &TopicName| {
        is_local(topic) || (topic == output && catalog.reachable_topic(topic).is_some())
    };
    // The catalog does not show whether a topic of another shard belongs to a queue.
    if let Some([declared, _]) = name.and_then(DeadLetterRoute::exchange_topics)
        && !is_local(&topic)
        && (!is_linked(&topic) || is_local(&declared))
        && find_remote(&topic) == Remote::Missing
    {
        topic = declared;
    }
    // The chain rule keeps bindings from the output, so a route-only one would discard a forwarded record.
    let is_dead_end = catalog.proxies().get(&topic).is_some_and(|proxy| proxy.policy.route_only);
    if topic == *output && !is_local(&topic) && is_dead_end {
        return None;
    }
    // The next `apply` would revert a change of a project's binding.
    let is_swappable = || {
        settings.on.len() == 1
            && catalog.deployment(binding).is_none_or(|record| record.owner.is_none())
    };
    let remote = (!is_linked(&topic)).then(|| find_remote(&topic));
    let obstacle = match remote {
        Some(Remote::Missing) => return None,
        Some(Remote::Unknown) => Some(NoExchange::Remote),
        Some(Remote::Unpublished) => Some(NoExchange::Unpublished),
        _ if topic != *output && second_topic(settings).as_ref() != Some(&topic) => {
            Some(NoExchange::Denied)
        }
        Some(Remote::Chained) => Some(NoExchange::Chained),
        Some(Remote::Plain) if topic == *output || is_swappable() => Some(NoExchange::Unlinked),
        Some(Remote::Plain) => Some(NoExchange::Fixed),
        None => (topic != *output && has_router(&topic)).then_some(NoExchange::Routed),
    };
    Some(Exchange { topic, obstacle })
}

#[cfg(test)]
mod tests {
    use logmill_model::internal::{
        CatalogRecord, DeploymentRecord, PlacementRecord, ShardContents, TopicRecord, Wiring,
    };
    use logmill_model::{
        DeploymentId, DeploymentKind, OutputGrant, Owner, ShardId, Timestamp, TopicId, Unrouted,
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

    type Found = Option<Result<TopicName, NoExchange>>;

    fn find_in(
        catalog: &Catalog,
        home: &ShardContents,
        config: &[(&str, &str)],
        has_router: bool,
    ) -> Found {
        let contents = Contents::from([(ShardId(1), home.clone())]);
        let remote = |name: &TopicName| Remote::find(catalog, &contents, name);
        let (name, output) = ("link".parse().unwrap(), topic(DECLARED));
        let found =
            find_exchange(catalog, &name, &alternate(config), &output, remote, |_| has_router)?;
        Some(found.obstacle.map_or(Ok(found.topic), Err))
    }

    fn find(catalog: &Catalog, config: &[(&str, &str)], has_router: bool) -> Found {
        find_in(catalog, &ShardContents::default(), config, has_router)
    }

    fn place(catalog: &mut Catalog, name: PlacedName) {
        let shard = ShardId(1);
        let place =
            PlacementRecord { id: TopicId(16), shard, claim: 7, partitions: 1, policy: None };
        catalog.apply(&CatalogRecord::Place(name, Some(place)));
    }

    /// The controller shard's catalog and the contents of shard 1, which has the topic `rest`.
    fn with_remote_topic(record: TopicRecord) -> (Catalog, ShardContents) {
        let mut catalog = Catalog::default();
        place(&mut catalog, PlacedName::Topic(topic("rest")));
        let mut home = ShardContents::default();
        home.topics.insert(topic("rest"), record);
        (catalog, home)
    }

    /// Publishes a deployment `rest` on the topic of that name.
    fn publish_reader(home: &mut ShardContents, world: World) {
        let name: DeploymentName = "rest".parse().unwrap();
        let mut settings = DeploymentSpec::new(&name, world);
        settings.on = vec![topic("rest")];
        home.wiring.insert(name, Wiring::new(&settings, vec![ShardId(1)]));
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
    fn an_exchange_in_another_shard_needs_a_proxy_that_is_the_output() {
        for (name, with_proxy) in
            [(DECLARED, Ok(topic(DECLARED))), ("rest", Err(NoExchange::Unlinked))]
        {
            let mut catalog = Catalog::default();
            place(&mut catalog, PlacedName::Topic(topic(name)));
            assert_eq!(
                find(&catalog, &[NAME, SECOND], false),
                Some(Err(NoExchange::Unpublished)),
                "{name}"
            );
            let mut home = ShardContents::default();
            home.topics.insert(topic(name), record(16));
            let found = find_in(&catalog, &home, &[NAME, SECOND], false);
            assert_eq!(found, Some(Err(NoExchange::Unlinked)), "{name}");
            let proxy = record(16).to_proxy(ShardId(1));
            catalog.apply(&CatalogRecord::Proxy(topic(name), Some(proxy)));
            let found = find_in(&catalog, &home, &[NAME, SECOND], false);
            assert_eq!(found, Some(with_proxy), "{name}");
        }
    }

    #[test]
    fn the_readers_of_a_topic_in_another_shard_decide_whether_it_is_the_exchange() {
        let (mut catalog, mut home) = with_remote_topic(record(16));
        assert_eq!(find_in(&catalog, &home, &[NAME], false), Some(Err(NoExchange::Denied)));
        place(&mut catalog, PlacedName::Deployment("rest".parse().unwrap()));
        for (world, expected) in [
            (World::Consumer, Some(Err(NoExchange::Unlinked))),
            (World::Router, Some(Err(NoExchange::Chained))),
            (World::Binding, Some(Err(NoExchange::Chained))),
            (World::Queue, Some(Err(NoExchange::Unlinked))),
        ] {
            publish_reader(&mut home, world);
            assert_eq!(find_in(&catalog, &home, &[NAME, SECOND], false), expected, "{world}");
        }
        // Another deployment writes to the queue.
        let proxy = record(16).to_proxy(ShardId(1));
        catalog.apply(&CatalogRecord::Proxy(topic("rest"), Some(proxy)));
        assert_eq!(
            find_in(&catalog, &home, &[NAME, SECOND], false),
            Some(Err(NoExchange::Unlinked))
        );
        catalog.apply(&CatalogRecord::Topic(topic(DECLARED), Some(record(17))));
        assert_eq!(find_in(&catalog, &home, &[NAME, SECOND], false), Some(Ok(topic(DECLARED))));
        home.wiring.clear();
        assert_eq!(
            find_in(&catalog, &home, &[NAME, SECOND], false),
            Some(Err(NoExchange::Unpublished))
        );
    }

    #[test]
    fn the_topics_of_a_projects_binding_are_not_swapped() {
        let (mut catalog, home) = with_remote_topic(record(16));
        let owner =
            Owner { project: "shop".parse().unwrap(), environment: "prod".parse().unwrap() };
        let binding = DeploymentRecord::new(DeploymentId(17), World::Binding);
        let binding = DeploymentRecord { owner: Some(owner), ..binding };
        catalog.apply(&CatalogRecord::Deployment("link".parse().unwrap(), Some(binding)));
        assert_eq!(find_in(&catalog, &home, &[NAME, SECOND], false), Some(Err(NoExchange::Fixed)));
    }

    #[test]
    fn a_topic_in_another_shard_that_has_outlived_its_queue_or_leads_nowhere_is_no_exchange() {
        let kept = TopicRecord { queue_deleted_ts: Some(Timestamp(1)), ..record(16) };
        let mut route_only = record(16);
        route_only.policy.route_only = true;
        for record in [kept, route_only] {
            let (catalog, home) = with_remote_topic(record);
            assert_eq!(find_in(&catalog, &home, &[NAME, SECOND], false), None);
        }
    }

    #[test]
    fn a_route_only_output_in_another_shard_is_no_exchange() {
        let mut proxy = record(16).to_proxy(ShardId(1));
        proxy.policy.route_only = true;
        let mut catalog = Catalog::default();
        catalog.apply(&CatalogRecord::Proxy(topic(DECLARED), Some(proxy)));
        assert_eq!(find(&catalog, &[NAME], false), None);
    }

    #[test]
    fn each_reason_fits_in_an_amqp_reply_text() {
        for obstacle in [
            NoExchange::Denied,
            NoExchange::Remote,
            NoExchange::Routed,
            NoExchange::Chained,
            NoExchange::Fixed,
        ] {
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
