//! Whatever Pub/Sub and Redis have acknowledged survives a kill at a random moment.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logmill_tests::pubsub::{self, Client, api, message};
use logmill_tests::redis::Connection;
use logmill_tests::{Broker, Cluster, Connector, ObjectStore, Rng, Setup, pause, rounds, within};
use serde_json::Value;

use crate::PROGRAM;

const ROUND_MAX: Duration = Duration::from_millis(600);

/// What a Redis client knows about its entries, by ID. It forgets a fact while a command that changes it has no reply.
#[derive(Default)]
struct Stream {
    is_stored: BTreeMap<String, bool>,
    /// None once the entry is acknowledged.
    consumer: BTreeMap<String, Option<&'static str>>,
    delivered: BTreeSet<String>,
}

/// The IDs of a subscription's messages.
#[derive(Default)]
struct Subscription {
    published: BTreeSet<String>,
    delivered: BTreeSet<String>,
    acknowledged: BTreeSet<String>,
}

/// Sends a command. None if it has failed, or the broker is gone.
async fn call(redis: &mut Connection, line: &str) -> Option<Value> {
    redis
        .try_call(line)
        .await
        .filter(|reply| !reply.as_str().is_some_and(|text| text.starts_with('-')))
}

fn id(entry: &Value) -> String {
    entry[0].as_str().unwrap().to_owned()
}

impl Stream {
    async fn step(&mut self, redis: &mut Connection, rng: &mut Rng) -> Option<()> {
        let added = call(redis, "XADD s * f v").await?;
        self.is_stored.insert(added.as_str().unwrap().to_owned(), true);
        let read = call(redis, "XREADGROUP GROUP g a STREAMS s >").await?;
        for id in read[0][1].as_array().unwrap().iter().map(id) {
            assert!(self.delivered.insert(id.clone()), "{id} is delivered as new twice");
            let (line, consumer) = match rng.between(0, 3) {
                0 => (format!("XACK s g {id}"), None),
                1 => (format!("XCLAIM s g b 0 {id}"), Some("b")),
                2 => (format!("XDEL s {id}"), Some("a")),
                _ => ("PING".to_owned(), Some("a")),
            };
            self.is_stored.remove(&id);
            call(redis, &line).await?;
            self.is_stored.insert(id.clone(), !line.starts_with("XDEL"));
            self.consumer.insert(id, consumer);
        }
        Some(())
    }

    async fn check(&self, broker: &Connector) {
        let mut redis = Connection::open(broker).await;
        let stored = BTreeSet::from_iter(
            redis.call("XRANGE s - +").await.as_array().unwrap().iter().map(id),
        );
        for (id, is_stored) in &self.is_stored {
            assert_eq!(stored.contains(id), *is_stored, "{id}");
        }
        let pending = redis.call("XPENDING s g - + 1000000").await;
        let pending =
            pending.as_array().unwrap().iter().map(|entry| (id(entry), entry[1].as_str().unwrap()));
        let pending = BTreeMap::from_iter(pending);
        for (id, consumer) in &self.consumer {
            assert_eq!(pending.get(id).copied(), *consumer, "{id}");
        }
    }
}

impl Subscription {
    async fn step(&mut self, client: &Client) -> Option<()> {
        self.published.extend(client.publish("top", vec![message("m", &[]); 3]).await.ok()?);
        self.pull(client).await
    }

    async fn pull(&mut self, client: &Client) -> Option<()> {
        let subscription = pubsub::subscription("sub");
        let request = api::PullRequest { subscription, max_messages: 5, ..Default::default() };
        let response: api::PullResponse = client.call("Subscriber/Pull", request).await.ok()?;
        let received = response.received_messages;
        let ids = BTreeSet::from_iter(
            received.iter().map(|received| received.message.clone().unwrap().message_id),
        );
        assert!(ids.is_disjoint(&self.acknowledged), "one of {ids:?} was acknowledged");
        self.delivered.extend(ids.clone());
        client.settle("sub", &received, None).await.ok()?;
        self.acknowledged.extend(ids);
        Some(())
    }

    async fn check(&mut self, broker: &Connector) {
        // The response to a pull may have been lost.
        broker.run("queue release pull..p..sub --all --yes").await.ok();
        let client = Client::open(broker).await;
        let pulling = async {
            while !self.published.is_subset(&self.delivered) {
                self.pull(&client).await.unwrap();
            }
        };
        within("each published message is delivered", pulling).await;
    }
}

struct History {
    stream: Stream,
    subscription: Subscription,
    rng: Rng,
}

impl History {
    async fn begin(broker: &Connector) -> Self {
        assert_eq!(Connection::open(broker).await.call("XGROUP CREATE s g $ MKSTREAM").await, "OK");
        let client = Client::open(broker).await;
        client.create_topic("top").await;
        client.subscribe("sub", "top", api::Subscription::default()).await;
        Self { stream: Stream::default(), subscription: Subscription::default(), rng: Rng::new() }
    }

    /// Uses both protocols until `kill` has ended their connections.
    async fn work(&mut self, broker: &Connector, kill: impl Future) {
        let Self { stream, subscription, rng } = self;
        let (mut redis, client) = (Connection::open(broker).await, Client::open(broker).await);
        stream.step(&mut redis, rng).await.unwrap();
        subscription.step(&client).await.unwrap();
        let delay = rng.time_up_to(ROUND_MAX);
        let working = async {
            tokio::join!(
                async { while stream.step(&mut redis, rng).await.is_some() {} },
                async { while subscription.step(&client).await.is_some() {} },
                async {
                    pause(delay).await;
                    kill.await;
                },
            )
        };
        within("the clients notice the kill", Box::pin(working)).await;
    }

    async fn check(&mut self, broker: &Connector) {
        self.stream.check(broker).await;
        self.subscription.check(broker).await;
    }
}

#[tokio::test]
async fn pubsub_and_redis_survive_the_kill_of_a_standalone_broker() {
    let setup = Setup::default().with_pubsub_and_redis();
    let mut broker = Broker::start_with(PROGRAM, setup.clone()).await;
    let mut history = History::begin(&broker).await;
    for _ in rounds(4) {
        history.work(&Connector::clone(&broker), broker.kill()).await;
        broker = Broker::start_with(PROGRAM, setup.clone()).await;
        history.check(&broker).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pubsub_and_redis_survive_the_kill_of_the_owner_behind_another_broker() {
    let mut cluster = Cluster::with_pubsub_and_redis(PROGRAM, ObjectStore::directory(), 2).await;
    let mut owner = cluster.owner().await;
    let mut history = History::begin(cluster.other(owner)).await;
    for _ in rounds(1) {
        let relaying = Connector::clone(cluster.other(owner));
        history.work(&relaying, Box::pin(cluster.kill_and_restart(owner))).await;
        owner = cluster.owner().await;
        history.check(cluster.other(owner)).await;
    }
}
