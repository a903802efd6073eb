//! The rights that AMQP applications need. `access/amqp.rs` checks each method against a foreign token.

use logmill_tests::amqp::{
    Connection, Login, basic, binding, consumer, durable, exchange, passive, persistent, queue,
    route, string, table, typed_exchange,
};
use logmill_tests::{Connector, http};

use super::{ready, start};

/// The HTTP status of reading a topic with the connector's token.
async fn read_status(broker: &Connector, topic: &str) -> u16 {
    let request = format!("GET /topics/{topic}/records?from=earliest");
    let bearer = format!("Bearer {}", broker.token());
    http(broker, &request, &[("authorization", &bearer)], b"").await.status
}

async fn connect(broker: &Connector, name: &str, flags: &str, virtual_host: &str) -> Connection {
    let token = broker.with_token(name, flags).await;
    let login =
        Login { virtual_host: virtual_host.to_owned(), ..Login::from_connector(&token, name) };
    login.connect().await.unwrap()
}

async fn declare(client: &mut Connection) {
    client.call(typed_exchange("x", "direct")).await;
    client.call(durable("q", &[])).await;
    client.call(binding("q", "x", "k")).await;
}

async fn assert_cannot_publish(client: &mut Connection, exchange: &str, key: &str) {
    client.writer.publish(client.channel, route(exchange, key), persistent(), b"denied");
    client.closed().await.assert_channel(403, "");
}

#[tokio::test]
async fn naming_a_missing_alternate_exchange_needs_deploy_on_it() {
    let (broker, mut operator) = start().await;
    let flags = "--allow produce --grant deploy:topic:exchange..main";
    let mut client = connect(&broker, "owner", flags, "/").await;
    let main = exchange::Declare {
        arguments: table(&[("alternate-exchange", string("other"))]),
        ..typed_exchange("main", "direct")
    };
    client.rejected(main).await.assert_channel(403, "exchange..other");
    // The denial has created nothing that this would differ from.
    operator.call(typed_exchange("main", "fanout")).await;
}

#[tokio::test]
async fn a_later_topic_is_an_alternate_exchange_only_with_a_right_on_it() {
    let (broker, mut operator) = start().await;
    let source = |name: &str| exchange::Declare {
        arguments: table(&[("alternate-exchange", string("pay"))]),
        ..typed_exchange(name, "direct")
    };
    let flags = "--allow produce --allow deploy --topic exchange..*";
    let mut tenant = connect(&broker, "tenant", flags, "/").await;
    tenant.call(source("denied")).await;
    operator.call(source("allowed")).await;
    broker.run("topic create pay").await.ok();
    operator.call(durable("q", &[])).await;
    operator.call(binding("q", "pay", "#")).await;
    // A token with fewer rights does not narrow the alternate.
    tenant.call(source("allowed")).await;
    operator.publish("allowed", "k", "allowed").await;
    assert!(!operator.try_publish(route("denied", "k"), persistent(), b"denied").await.unwrap());
    broker
        .run("produce exchange..denied m")
        .await
        .rejected(1, "the alternate exchange is an unauthorized topic");

    // One with more rights extends it.
    tenant.call(typed_exchange("spare", "fanout")).await;
    let arguments = table(&[("alternate-exchange", string("spare"))]);
    let extended = exchange::Declare { arguments, ..source("extended") };
    tenant.call(extended.clone()).await;
    operator.call(extended).await;
    operator.call(exchange::Delete { exchange: "spare".into(), ..Default::default() }).await;
    broker.run("topic create spare").await.ok();
    operator.call(binding("q", "spare", "#")).await;
    operator.publish("extended", "k", "extended").await;

    operator.call(source("denied")).await;
    operator.publish("denied", "k", "redeclared").await;
    assert_eq!(operator.drain("q").await, ["allowed", "extended", "redeclared"]);
    let shown = broker.run("topic describe exchange..denied").await.ok().stdout;
    assert!(shown.contains("alternate pay") && !shown.contains("exchange..pay"), "{shown}");
}

#[tokio::test]
async fn any_right_repeats_a_declaration_and_only_deploy_changes_one() {
    let (broker, mut operator) = start().await;
    declare(&mut operator).await;
    let mut producer = connect(&broker, "producer", "--allow produce", "/").await;
    let mut worker = connect(&broker, "worker", "--allow consume", "/").await;
    for client in [&mut producer, &mut worker] {
        declare(client).await;
        client.rejected(durable("new", &[])).await.assert_channel(403, "");
        client.rejected(typed_exchange("new", "direct")).await.assert_channel(403, "");
        client.rejected(binding("q", "x", "new")).await.assert_channel(403, "");
        let delete = queue::Delete { queue: "q".into(), ..Default::default() };
        client.rejected(delete).await.assert_channel(403, "");
    }
    producer.publish("x", "k", "allowed").await;
    producer.rejected(consumer("q")).await.assert_channel(403, "");
    producer.rejected(basic::Get { queue: "q".into(), no_ack: true }).await.assert_channel(403, "");
    let purge = queue::Purge { queue: "q".into(), nowait: false };
    producer.rejected(purge).await.assert_channel(403, "");
    assert_cannot_publish(&mut worker, "x", "k").await;
    assert_cannot_publish(&mut worker, "", "q").await;
    assert_eq!(worker.drain("q").await, ["allowed"]);
}

#[tokio::test]
async fn a_restricted_token_reaches_no_foreign_queue() {
    let (broker, mut operator) = start().await;
    declare(&mut operator).await;
    let flags = "--allow admin --topic own* --topic exchange..own*";
    let mut tenant = connect(&broker, "tenant", flags, "/").await;
    tenant.call(durable("own", &[])).await;
    tenant.call(typed_exchange("own", "fanout")).await;
    tenant.rejected(binding("own", "x", "k")).await.assert_channel(403, "");
    tenant.rejected(binding("q", "own", "")).await.assert_channel(403, "");
    assert_cannot_publish(&mut tenant, "", "q").await;
    let exchange = |name: &str| ("x-dead-letter-exchange", string(name));
    for arguments in [
        vec![exchange("x")],
        vec![exchange("")],
        vec![exchange(""), ("x-dead-letter-routing-key", string("q"))],
    ] {
        tenant.rejected(durable("own-leak", &arguments)).await.assert_channel(403, "");
    }

    // One pattern covers a virtual host.
    let flags = "--allow admin --topic *..eu..*";
    let mut inside = connect(&broker, "inside", flags, "eu").await;
    declare(&mut inside).await;
    inside.call(binding("q", "amq.direct", "k")).await;
    for exchange in ["x", "amq.direct"] {
        inside.publish(exchange, "k", exchange).await;
    }
    assert_eq!(inside.drain("q").await, ["x", "amq.direct"]);
    let mut outside = connect(&broker, "outside", flags, "/").await;
    outside.rejected(consumer("q")).await.assert_channel(403, "");
    assert_cannot_publish(&mut outside, "x", "k").await;
    assert!(operator.drain("q").await.is_empty());
}

#[tokio::test]
async fn dead_letters_reach_a_later_topic_only_with_a_right_on_it() {
    let (broker, mut operator) = start().await;
    for (name, topic) in [("allowed", "pay"), ("denied", "exchange..pay")] {
        let flags = format!("--allow admin --topic {name} --topic {topic}");
        let mut tenant = connect(&broker, name, &flags, "/").await;
        tenant.call(durable(name, &[("x-dead-letter-exchange", string("pay"))])).await;
    }
    broker.run("topic create pay").await.ok();
    operator.call(durable("q", &[])).await;
    operator.call(binding("q", "pay", "#")).await;
    for name in ["denied", "allowed"] {
        operator.publish("", name, name).await;
        let delivery_tag = operator.get(name).await.tag;
        operator.send(basic::Reject { delivery_tag, requeue: false });
    }
    assert_eq!(operator.drain("q").await, ["allowed"]);
    ready(&mut operator, "denied", 1).await;
}

#[tokio::test]
async fn a_server_named_queue_needs_no_grant_and_is_private() {
    let (broker, _operator) = start().await;
    let mut owner = connect(&broker, "owner", "--allow produce --topic rpc", "/").await;
    let mut server = connect(&broker, "server", "--allow produce --topic other", "/").await;
    let spy = broker.with_token("spy", "--allow consume --allow deploy").await;
    let mut spying = Login::from_connector(&spy, "spy").connect().await.unwrap();
    for exclusive in [true, false] {
        let declare = queue::Declare { exclusive, ..durable("", &[]) };
        let name = owner.call(declare).await.queue.to_string();
        server.publish("", &name, "secret").await;
        server.rejected(passive(&name)).await.assert_channel(405, "private to another token");

        let delete = || queue::Delete { queue: name.as_str().into(), ..Default::default() };
        spying.rejected(consumer(&name)).await.assert_channel(403, "");
        spying.rejected(binding(&name, "amq.fanout", "")).await.assert_channel(403, "");
        spying.rejected(delete()).await.assert_channel(403, "");
        assert_cannot_publish(&mut spying, "", &name).await;
        assert_eq!(read_status(&spy, &name).await, 403);
        for list in ["topic ls", "queue ls"] {
            assert!(!spy.run(list).await.ok().stdout.contains(&name), "{list}");
        }

        assert_eq!(owner.drain(&name).await, ["secret"]);
        owner.call(queue::Purge { queue: name.as_str().into(), nowait: false }).await;
        owner.call(delete()).await;
    }
    owner.call(basic::Consume { no_ack: true, ..consumer("amq.rabbitmq.reply-to") }).await;
    let mut deployer = connect(&broker, "deployer", "--allow deploy", "/").await;
    deployer.rejected(durable("", &[])).await.assert_channel(403, "server-named");
}

#[tokio::test]
async fn an_exclusive_queue_is_not_reached_through_its_topic() {
    let (broker, _operator) = start().await;
    let flags = "--allow admin --topic own*";
    let mut owner = connect(&broker, "owner", flags, "/").await;
    owner.call(queue::Declare { exclusive: true, ..durable("own", &[]) }).await;
    owner.publish("", "own", "secret").await;
    let other = broker.with_token("other", flags).await;
    assert_eq!(read_status(&other, "own").await, 403);
    for line in ["queue delete own --yes", "queue create own-copy --on own"] {
        other.run(line).await.rejected(1, "exclusive");
    }
    assert_eq!(owner.drain("own").await, ["secret"]);
}

#[tokio::test]
async fn a_subscriber_binds_with_the_right_to_consume_and_within_its_quota() {
    let (broker, mut operator) = start().await;
    declare(&mut operator).await;
    operator.call(typed_exchange("hidden", "direct")).await;
    let flags = "--allow consume --topic exchange..x --topic exchange..amq.* --max-deployments 3";
    let mut client = connect(&broker, "subscriber", flags, "/").await;
    let name = client.call(durable("", &[])).await.queue.to_string();
    for source in ["x", "amq.topic"] {
        client.call(binding(&name, source, "k")).await;
        operator.publish(source, "k", source).await;
    }
    assert_eq!(client.drain(&name).await, ["x", "amq.topic"]);
    assert!(client.rejected(binding(&name, "x", "more")).await.text.contains("quota"));

    let unbind = |target: &str| queue::Unbind {
        queue: target.into(),
        exchange: "x".into(),
        routing_key: "k".into(),
        ..Default::default()
    };
    client.call(unbind(&name)).await;
    let consume = "lacks the consume right";
    let deploy = "lacks the deploy right";
    client.rejected(binding(&name, "hidden", "k")).await.assert_channel(403, consume);
    client.rejected(unbind("q")).await.assert_channel(403, deploy);
    client.rejected(durable("new", &[])).await.assert_channel(403, deploy);
    client.rejected(typed_exchange("hidden", "direct")).await.assert_channel(403, "any right");
    let delete = exchange::Delete { exchange: "x".into(), ..Default::default() };
    client.rejected(delete).await.assert_channel(403, deploy);
}

#[tokio::test]
async fn the_topics_of_predeclared_exchanges_exist_only_with_their_bindings() {
    async fn topic_count(broker: &Connector) -> usize {
        let topics = broker.run("topic ls").await.ok().stdout;
        topics.lines().filter(|line| line.contains("exchange..eu..amq.")).count()
    }
    let (broker, _operator) = start().await;
    let flags = "--allow consume --topic exchange..* --max-deployments 2";
    let mut client = connect(&broker, "subscriber", flags, "eu").await;
    let name = client.call(durable("", &[])).await.queue.to_string();
    client.call(binding(&name, "amq.topic", "k")).await;
    assert!(client.rejected(binding(&name, "amq.direct", "k")).await.text.contains("quota"));
    client.rejected(binding("foreign", "amq.fanout", "")).await.assert_channel(403, "");
    assert_eq!(topic_count(&broker).await, 1);

    // A binding to such an exchange keeps its topic too.
    let mut admin = connect(&broker, "admin", "--allow admin", "eu").await;
    admin.call(typed_exchange("x", "fanout")).await;
    let source = "x".into();
    let destination = "amq.topic".into();
    admin.call(exchange::Bind { source, destination, ..Default::default() }).await;
    client.call(queue::Delete { queue: name.as_str().into(), ..Default::default() }).await;
    assert_eq!(topic_count(&broker).await, 1);
    admin.call(exchange::Delete { exchange: "x".into(), ..Default::default() }).await;
    assert_eq!(topic_count(&broker).await, 0);

    admin.call(durable("q", &[])).await;
    admin.call(binding("q", "amq.topic", "k")).await;
    admin.publish("amq.topic", "k", "m").await;
    assert_eq!(admin.drain("q").await, ["m"]);
    let queue = "q".into();
    let exchange = "amq.topic".into();
    let routing_key = "k".into();
    admin.call(queue::Unbind { queue, exchange, routing_key, ..Default::default() }).await;
    assert_eq!(topic_count(&broker).await, 0);
}

#[tokio::test]
async fn a_later_exchange_topic_does_not_take_over_a_native_exchange() {
    let (broker, mut operator) = start().await;
    broker.run("topic create pay").await.ok();
    operator.call(durable("q", &[])).await;
    operator.call(binding("q", "pay", "#")).await;
    broker.run("topic create exchange..pay").await.rejected(1, "already acts as this exchange");
    operator.publish("pay", "k", "m").await;
    assert_eq!(operator.get("q").await.text(), "m");
}

#[tokio::test]
async fn a_later_topic_is_no_exchange_for_a_token_that_cannot_see_the_older_exchange() {
    let (broker, mut operator) = start().await;
    operator.call(typed_exchange("pay", "topic")).await;
    broker.run("topic create pay").await.ok();
    let mut tenant = connect(&broker, "tenant", "--allow produce --topic pay", "/").await;
    assert_cannot_publish(&mut tenant, "pay", "k").await;
    assert!(broker.values("pay").await.is_empty());
}

#[tokio::test]
async fn private_queues_are_deleted_with_the_grants_of_their_token() {
    let (broker, mut operator) = start().await;
    operator.call(typed_exchange("x", "direct")).await;
    let flags = "--allow consume --topic exchange..x";
    for (token, change) in [
        ("revoked", "token revoke revoked --yes"),
        ("altered", "token alter altered --allow monitor --yes"),
        ("replaced", "token create replaced --allow monitor --replace"),
    ] {
        let mut client = connect(&broker, token, flags, "/").await;
        let name = client.call(durable("", &[])).await.queue.to_string();
        client.call(binding(&name, "x", "k")).await;
        broker.run(&format!("token alter {token} {flags} --allow produce --yes")).await.ok();
        operator.call(passive(&name)).await;
        broker.run(change).await.ok();
        operator.rejected(passive(&name)).await.assert_channel(404, "");
        for list in ["topic ls", "binding ls"] {
            assert!(!broker.run(list).await.ok().stdout.contains(&name), "{change}: {list}");
        }
    }
}

#[tokio::test]
async fn a_removed_grant_deletes_only_what_needs_it() {
    let (broker, mut operator) = start().await;
    let kept = "--grant consume:topic:exchange..kept";
    let flags = format!("{kept} --grant deploy:topic:exchange..lost");
    let mut client = connect(&broker, "subscriber", &flags, "/").await;
    let name = client.call(durable("", &[])).await.queue.to_string();
    for source in ["kept", "lost"] {
        operator.call(typed_exchange(source, "direct")).await;
        client.call(binding(&name, source, "k")).await;
    }
    let arguments = [("x-dead-letter-exchange", string("lost"))];
    let routed = client.call(durable("", &arguments)).await.queue.to_string();
    operator.publish("lost", "k", "before").await;

    broker.run(&format!("token alter subscriber {kept} --yes")).await.ok();
    for source in ["lost", "kept"] {
        operator.publish(source, "k", source).await;
    }
    assert_eq!(operator.drain(&name).await, ["before", "kept"]);
    operator.rejected(passive(&routed)).await.assert_channel(404, "");
}

#[tokio::test]
async fn a_private_queue_needs_a_grant_only_on_its_current_dead_letter_exchange() {
    let (broker, mut operator) = start().await;
    operator.call(typed_exchange("dx", "direct")).await;
    let flags = "--allow consume --allow deploy";
    let mut client = connect(&broker, "app", flags, "/").await;
    let arguments = [("x-dead-letter-exchange", string("dx"))];
    let name = client.call(durable("", &arguments)).await.queue.to_string();
    broker.run(&format!("token alter app {flags} --topic exchange..* --yes")).await.ok();
    operator.call(passive(&name)).await;
    broker.run(&format!("token alter app {flags} --topic dx --yes")).await.ok();
    operator.rejected(passive(&name)).await.assert_channel(404, "");
}

#[tokio::test]
async fn an_export_omits_private_queues_and_reports_what_it_omits() {
    let (broker, mut operator) = start().await;
    declare(&mut operator).await;
    let name = operator.call(durable("", &[])).await.queue.to_string();
    operator.call(binding(&name, "x", "k")).await;
    let monitor = broker.with_token("monitor", "--allow monitor").await;
    let partial = "not exported: the resources that this token may not see";
    let exported = broker.run("export").await.ok();
    assert!(exported.stdout.contains("exchange..x"), "{exported}");
    assert!(!exported.stdout.contains(&name), "{exported}");
    assert!(exported.stderr.contains("not exported: private queues"), "{exported}");
    assert!(!exported.stderr.contains(partial), "{exported}");
    let exported = monitor.run("export").await.ok();
    assert!(exported.stderr.contains(partial), "{exported}");
}

#[tokio::test]
async fn a_denial_states_that_a_queue_is_private() {
    let (broker, mut operator) = start().await;
    let name = operator.call(durable("", &[])).await.queue.to_string();
    let spy = broker.with_token("spy", "--allow consume").await;
    spy.run(&format!("topic describe {name}")).await.rejected(1, "needs admin on all topics");
}

#[tokio::test]
async fn a_monitoring_token_reads_the_metrics_and_changes_nothing() {
    let (broker, mut operator) = start().await;
    declare(&mut operator).await;
    for (name, flags) in [("monitor", "--allow monitor"), ("reader", "--allow consume")] {
        let token = broker.with_token(name, flags).await;
        token.run("status").await.ok();
        let bearer = format!("Bearer {}", token.token());
        let metrics = http(&token, "GET /metrics", &[("authorization", &bearer)], b"").await;
        assert_eq!(metrics.status, 200, "{name}");
        assert!(!metrics.body.contains("Series with names are omitted"), "{name}");
    }
    let mut client = connect(&broker, "scraper", "--allow monitor", "/").await;
    client.rejected(durable("", &[])).await.assert_channel(403, "server-named");
    client.rejected(binding("q", "x", "new")).await.assert_channel(403, "");
    client.rejected(consumer("q")).await.assert_channel(403, "");
    let purge = queue::Purge { queue: "q".into(), nowait: false };
    client.rejected(purge).await.assert_channel(403, "");
    assert_cannot_publish(&mut client, "x", "k").await;
    broker.run("token create some --allow monitor --topic q").await.rejected(1, "whole broker");
}

#[tokio::test]
async fn a_binding_needs_rights_on_both_of_its_topics() {
    let (broker, mut operator) = start().await;
    declare(&mut operator).await;
    for (name, flags, denial) in [
        ("producer", "--grant deploy:topic:q --grant produce:topic:exchange..x", "consume right"),
        ("worker", "--allow consume", "deploy right"),
    ] {
        let mut client = connect(&broker, name, flags, "/").await;
        client.rejected(binding("q", "x", "new")).await.assert_channel(403, denial);
        let unbind = queue::Unbind {
            queue: "q".into(),
            exchange: "x".into(),
            routing_key: "k".into(),
            ..Default::default()
        };
        client.rejected(unbind).await.assert_channel(403, denial);
    }
    for key in ["new", "k"] {
        operator.publish("x", key, key).await;
    }
    assert_eq!(operator.drain("q").await, ["k"]);
}
