//! Tests the routing table against changes of the catalog.

use logmill_matching::limits::ROUTE_DEPTH_MAX;
use logmill_model::{
    DeadLetterRoute, DeploymentId, DeploymentSpec, Exchange, ExchangeKind, ExchangeRef,
    FanOutSubscriber, FanOutSubscription, OnFailure, OutputGrant, QueueSpec, Record, RecordBatch,
    RecordConditions, TopicId, Unrouted, World,
};
use logmill_state::internal::{CatalogRecord, DeploymentRecord, TopicRecord};
use logmill_state::views::view::DurableView;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const TOPICS: u8 = 5;

fn topic(number: u8) -> TopicName {
    format!("t{number}").parse().unwrap()
}

fn name(number: u8) -> DeploymentName {
    format!("d{number}").parse().unwrap()
}

fn create_topic(number: u8, route_only: bool) -> CatalogRecord {
    let id = TopicId(TopicId::FIRST_USER + u64::from(number));
    let mut record = TopicRecord::new(id, 1, Timestamp(0));
    record.policy.route_only = route_only;
    CatalogRecord::Topic(topic(number), Some(record))
}

fn create_exchange(number: u8, alternate: ExchangeRef) -> CatalogRecord {
    let mut record = create_topic(number, true);
    if let CatalogRecord::Topic(_, Some(topic)) = &mut record {
        topic.exchange =
            Some(Exchange { alternate: Some(alternate), ..Exchange::new(ExchangeKind::Topic) });
    }
    record
}

fn queue_of(settings: &mut DeploymentSpec) -> &mut QueueSpec {
    let DeploymentKind::Queue(queue) = &mut settings.kind else { panic!("no queue") };
    queue
}

fn binding(on: u8, pattern: &str, to: &[u8], unrouted: Unrouted) -> DeploymentSpec {
    let mut settings = DeploymentSpec::new(&name(0), World::Binding);
    settings.on.push(topic(on));
    settings.out.extend(to.iter().map(|to| OutputGrant { alias: None, topic: topic(*to) }));
    let conditions = RecordConditions { pattern: Some(pattern.to_owned()), ..Default::default() };
    settings.kind = DeploymentKind::Binding {
        conditions,
        unrouted,
        queue: None,
        subscription: None,
        dlq: None,
    };
    settings
}

fn set_state(number: u8, state: DesiredState) -> CatalogRecord {
    let record = DeploymentRecord::new(DeploymentId(number.into()), World::Binding);
    CatalogRecord::Deployment(name(number), Some(DeploymentRecord { state, ..record }))
}

fn pause(number: u8) -> CatalogRecord {
    set_state(number, DesiredState::Paused { reason: String::new() })
}

fn deploy(number: u8, settings: DeploymentSpec) -> Vec<CatalogRecord> {
    let version =
        VersionRecord { digest: None, settings, created_ts: Timestamp(0), note: None, records: 0 };
    vec![
        set_state(number, DesiredState::Running),
        CatalogRecord::Version(name(number), 1, Some(version)),
    ]
}

fn changed(table: &RoutingTable, records: impl IntoIterator<Item = CatalogRecord>) -> RoutingTable {
    let view = DurableView::<Catalog>::default();
    view.update(|catalog| {
        catalog.clone_from(&table.catalog);
        records.into_iter().for_each(|record| drop(catalog.apply(&record)));
    });
    table.updated(view.snapshot())
}

fn table_of(topics: u8, bindings: impl IntoIterator<Item = DeploymentSpec>) -> RoutingTable {
    let deployed = (0..).zip(bindings).flat_map(|(number, settings)| deploy(number, settings));
    changed(
        &RoutingTable::default(),
        (0..topics).map(|number| create_topic(number, false)).chain(deployed),
    )
}

fn change() -> impl Strategy<Value = Vec<CatalogRecord>> {
    let pattern = prop::sample::select(&["a", "b", "a.*", "#", "#.b", "#.a.#"][..]);
    (0..12_u8, 0..8_u8, 0..TOPICS, pattern, vec(0..TOPICS, 1..3)).prop_map(
        |(kind, number, on, pattern, to)| {
            let mut settings = binding(on, pattern, &to, Unrouted::Keep);
            match kind {
                0 => return vec![CatalogRecord::Deployment(name(number), None)],
                1 => return vec![pause(number)],
                2 => return vec![create_topic(on, number < 4)],
                3 => return vec![CatalogRecord::Topic(topic(on), None)],
                4 => {
                    settings = DeploymentSpec::new(&name(number), World::Queue);
                    settings.on.push(topic(on));
                    queue_of(&mut settings).max_message_bytes = Some(to[0].into());
                }
                5 => settings = binding(on, pattern, &to, Unrouted::Refuse),
                6 => {
                    settings =
                        binding(on, pattern, &to, Unrouted::Alternate(topic(number % TOPICS)))
                }
                7 | 8 => {
                    let subscriber =
                        FanOutSubscriber::parse("sns sqs raw arn:aws:sns:r:1:t:1").unwrap();
                    let queues = Vec::from_iter((kind == 8).then(|| name(0)));
                    if let DeploymentKind::Binding { subscription, .. } = &mut settings.kind {
                        *subscription =
                            Some(FanOutSubscription::new(subscriber, String::new(), queues).into());
                    }
                }
                9 => return vec![create_exchange(on, ExchangeRef::new("", topic(to[0]).as_str()))],
                _ => {}
            }
            deploy(number, settings)
        },
    )
}

/// Describes how a table routes, and checks that its bounds hold.
fn behavior(table: &RoutingTable) -> Vec<String> {
    let records =
        ["a", "b", "a.b", "c"].map(|key| Record { key: Some(key.into()), ..Record::default() });
    let records = RecordBatch::from_records(&records).unwrap().plain().unwrap();
    let sources = Vec::from_iter(table.by_source.keys());
    let mut lines =
        vec![format!("{:?}", (sources, table.compiled.size(), &table.blocked, &table.policies))];
    for source in &Vec::from_iter((0..TOPICS).map(topic)) {
        let fan_out = table.topic_fan_out(source);
        let reachable = table.reachable(source);
        for to in (0..TOPICS).map(topic) {
            assert_eq!(table.leads_to(source, &to), reachable.contains(&to));
        }
        for record in &records {
            let routed = table.destinations(source, &MatchInput::new(record));
            assert!(routed.found[1..].iter().all(|to| reachable.contains(to.topic)));
            let bytes: usize = routed.found.iter().map(|to| 1000 + to.headers.bytes()).sum();
            assert!(bytes <= fan_out.bytes(1, 1000));
            lines.push(format!("{routed:?}"));
        }
        lines.push(format!(
            "{:?}",
            (fan_out, reachable, table.has_routes(source), table.check_ready(source))
        ));
    }
    lines
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn an_updated_table_equals_a_new_one(steps in vec(vec(change(), 1..4), 1..12)) {
        let mut table = table_of(TOPICS, []);
        for changes in steps {
            let before = behavior(&table);
            let updated = changed(&table, changes.concat());
            let new = changed(&RoutingTable::default(), updated.catalog.records());
            assert_eq!(behavior(&updated), behavior(&new));
            assert_eq!(behavior(&table), before);
            table = updated;
        }
    }
}

#[test]
fn a_paused_binding_blocks_only_the_topics_that_lead_to_it_and_keeps_its_failures() {
    let table = table_of(4, (0..3).map(|on| binding(on, "#", &[on + 1], Unrouted::Keep)));
    table.record_undelivered(&name(1), "detail");
    let table = changed(&table, [pause(1)]);
    assert_eq!([0, 1, 2].map(|at| table.check_ready(&topic(at)).is_ok()), [false, false, true]);
    assert!(table.expression_failures(&name(1)).is_some());
}

#[test]
fn a_fan_out_counts_only_the_bindings_that_one_key_can_match() {
    let pairs = (1..100).map(|to| binding(0, &format!("*.{}.#", to / 2), &[to], Unrouted::Keep));
    let table = table_of(100, pairs);
    assert_eq!(table.topic_fan_out(&topic(0)).bytes(1, 10), 30);
    assert_eq!(*table.limiting_topics(&topic(0)), [topic(0)]);

    let mut by_key = DeploymentSpec::new(&name(0), World::Queue);
    let route = DeadLetterRoute::for_exchange("", "q", "", None).into();
    queue_of(&mut by_key).delivery.on_failure = OnFailure::Route { route };
    assert_eq!(table.fan_out_of(&by_key).bytes(1, 10), 30);
}

#[test]
fn a_record_passes_each_topic_within_the_depth_limit_once() {
    let edge = |on, to: &[u8]| binding(on, "#", to, Unrouted::Keep);
    let cycle = table_of(4, [edge(0, &[1, 2]), edge(1, &[0, 2, 3])]);
    assert_eq!(*cycle.passed(&topic(1)), [1, 0].map(topic));
    itertools::assert_equal(cycle.reachable(&topic(0)), &[1, 2, 3].map(topic));

    let length = 2 * ROUTE_DEPTH_MAX;
    let chain = table_of(length + 1, (0..length).map(|on| edge(on, &[on + 1])));
    assert_eq!(*chain.passed(&topic(0)), Vec::from_iter((0..=ROUTE_DEPTH_MAX).map(topic)));
}

#[test]
fn an_alternate_exchange_must_exist_be_authorized_and_have_no_router() {
    let find =
        |table: &RoutingTable| table.alternate_exchange(&topic(0)).map(|(_, to)| to.cloned());
    let alternate = ExchangeRef::new("", "t1");
    let table = changed(&RoutingTable::default(), [create_exchange(0, alternate.clone())]);
    assert!(find(&table).is_none() && !table.has_routes(&topic(0)));
    let table = changed(&table, [create_topic(1, false)]);
    assert_eq!(find(&table), Some(Ok(topic(1))));
    assert!(table.has_routes(&topic(0)));

    let restricted = ExchangeRef { only: Some(alternate.declared_topic()), ..alternate };
    assert_eq!(
        find(&changed(&table, [create_exchange(0, restricted)])),
        Some(Err(NoExchange::Denied))
    );
    let mut router = DeploymentSpec::new(&name(0), World::Router);
    router.on.push(topic(1));
    assert_eq!(find(&changed(&table, deploy(0, router))), Some(Err(NoExchange::Routed)));
}
