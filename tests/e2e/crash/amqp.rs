//! No confirmed AMQP message is lost when its broker is killed, and unacknowledged ones return as
//! redelivered.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use logmill_tests::amqp::{
    Closed, Connection, Event, Login, Message, OPERATOR, basic, binding, consumer, durable,
    persistent, route, typed_exchange,
};
use logmill_tests::{
    Broker, Cluster, DataDir, LoadBalancer, ObjectStore, Rng, Setup, pause, rounds, soaks, until,
    within,
};

use super::spread::own_address;
use crate::PROGRAM;

const IN_FLIGHT: usize = 100;
/// The consumer does not acknowledge a message whose number is a multiple of this, until the end.
const HELD_INTERVAL: u64 = 50;

/// What a client has seen, by the numbers of its messages.
#[derive(Default)]
struct History {
    published: u64,
    confirmed: BTreeSet<u64>,
    delivered: BTreeSet<u64>,
    acknowledged: BTreeSet<u64>,
}

/// A connection that publishes and consumes.
struct Session {
    client: Connection,
    /// The messages of earlier connections.
    published_before: u64,
    unconfirmed: BTreeSet<u64>,
    holds_a_message: bool,
}

async fn declare(login: &Login) {
    let mut client = connect(login).await;
    client.call(typed_exchange("x", "topic")).await;
    client.call(durable("q", &[])).await;
    client.call(binding("q", "x", "a.*")).await;
}

/// Connects to the owner of the controller shard, as soon as there is one.
async fn connect(login: &Login) -> Connection {
    until("a broker accepts the connection", async || login.connect().await.ok()).await
}

impl History {
    async fn session(&self, login: &Login) -> Session {
        let mut client = connect(login).await;
        client.send(consumer("q"));
        Session {
            client,
            published_before: self.published,
            unconfirmed: BTreeSet::new(),
            holds_a_message: false,
        }
    }

    /// Works until a random number of further messages are confirmed. The result has messages in flight.
    async fn work(&mut self, login: &Login, rng: &mut Rng) -> Session {
        let goal = self.confirmed.len() + rng.between(200, 1000) as usize;
        let mut session = self.session(login).await;
        while self.confirmed.len() < goal || !session.holds_a_message {
            let client = &mut session.client;
            while session.unconfirmed.len() < IN_FLIGHT {
                self.published += 1;
                session.unconfirmed.insert(self.published);
                let body = self.published.to_string();
                client.writer.publish(1, route("x", "a.1"), persistent(), body.as_bytes());
            }
            // A restarted broker may take over the shard.
            if self.step(&mut session).await.is_err() {
                session = self.session(login).await;
            }
        }
        session
    }

    /// Reads what a killed broker has sent. The client must not be left waiting.
    async fn read_to_end(&mut self, mut session: Session) {
        while self.step(&mut session).await.is_ok() {}
    }

    /// Handles one event.
    async fn step(&mut self, session: &mut Session) -> Result<(), Closed> {
        let Session { client, published_before, unconfirmed, holds_a_message } = session;
        if !client.reader.has_frame() {
            client.writer.flush().await?;
        }
        let event = within("a message, a confirm or the end", client.reader.event()).await?;
        let mut settled = |tag: u64, multiple: bool| {
            let last = *published_before + tag;
            let first = if multiple { 0 } else { last };
            let numbers: Vec<u64> = unconfirmed.range(first..=last).copied().collect();
            unconfirmed.retain(|number| !(first..=last).contains(number));
            numbers
        };
        if let Some(ack) = event.method::<basic::Ack>() {
            self.confirmed.extend(settled(ack.delivery_tag, ack.multiple));
        } else if let Some(nack) = event.method::<basic::Nack>() {
            settled(nack.delivery_tag, nack.multiple);
        } else if let Event::Message(message) = event {
            let number = self.deliver(&message);
            if number.is_multiple_of(HELD_INTERVAL) {
                *holds_a_message = true;
            } else {
                self.acknowledged.insert(number);
                client.ack(&message);
            }
        }
        Ok(())
    }

    fn deliver(&mut self, message: &Message) -> u64 {
        let number = message.text().parse().unwrap();
        let is_new = self.delivered.insert(number);
        assert!(is_new || message.redelivered, "{number} is delivered again, but not marked");
        number
    }

    /// Waits for each message that was confirmed or delivered, but not acknowledged.
    async fn check(mut self, login: &Login) {
        let mut missing = &(&self.confirmed | &self.delivered) - &self.acknowledged;
        eprintln!("{} confirmed, {} outstanding", self.confirmed.len(), missing.len());
        assert!(!missing.is_empty());
        let mut client = self.session(login).await.client;
        while !missing.is_empty() {
            let what = format!("the messages {missing:?}");
            let Ok(message) = within(&what, client.try_message()).await else {
                client = self.session(login).await.client;
                continue;
            };
            missing.remove(&self.deliver(&message));
            client.ack(&message);
        }
    }
}

#[tokio::test]
async fn amqp_messages_survive_the_kill_of_a_standalone_broker() {
    let mut rng = Rng::new();
    let mut history = History::default();
    let setup = Setup::default().with_amqp();
    let mut broker = Broker::start_with(PROGRAM, setup.clone()).await;
    declare(&Login::from_connector(&broker, OPERATOR)).await;
    for _ in rounds(4) {
        let session = history.work(&Login::from_connector(&broker, OPERATOR), &mut rng).await;
        broker.kill().await;
        history.read_to_end(session).await;
        broker = Broker::start_with(PROGRAM, setup.clone()).await;
    }
    history.check(&Login::from_connector(&broker, OPERATOR)).await;
}

#[tokio::test]
async fn a_fan_out_beyond_one_commit_reaches_each_queue_once_and_in_order() {
    let (queues, bytes) = if soaks() { (1000, 1 << 20) } else { (100, 160_000) };
    let queues = Vec::from_iter((0..queues).map(|number| format!("q{number}")));
    let mut rng = Rng::new();
    let setup = Setup::default().with_amqp();
    let mut broker = Broker::start_with(PROGRAM, setup.clone()).await;
    let mut client = Connection::open(&broker).await;
    client.call(typed_exchange("x", "fanout")).await;
    for queue in &queues {
        client.call(durable(queue, &[])).await;
        client.call(binding(queue, "x", "")).await;
    }
    let body = |name: &str, bytes: usize| name.to_owned() + &" ".repeat(bytes - name.len());
    let started = tokio::time::Instant::now();
    client.publish("x", "", &body("confirmed", bytes)).await;
    let longest = started.elapsed().min(Duration::from_secs(10));
    let mut sent = vec!["confirmed".to_owned()];
    for round in 0..3 {
        for (name, bytes) in [(format!("large {round}"), bytes), (format!("small {round}"), 10)] {
            client.writer.publish(1, route("x", ""), persistent(), body(&name, bytes).as_bytes());
            sent.push(name);
        }
        client.writer.flush().await.unwrap();
        pause(rng.time_up_to(longest)).await;
        broker.kill().await;
        broker = Broker::start_with(PROGRAM, setup.clone()).await;
        client = Connection::open(&broker).await;
    }
    client.publish("x", "", "last").await;
    sent.push("last".to_owned());

    let mut first = None;
    for queue in &queues {
        let bodies = client.drain(queue).await;
        let names = Vec::from_iter(bodies.iter().map(|body| body.trim_end().to_owned()));
        assert_eq!(bodies[0].len(), bytes);
        assert_eq!(names, *first.get_or_insert_with(|| names.clone()), "{queue}");
    }
    let names = first.unwrap();
    // Any message without a confirm may be missing.
    sent.retain(|name| !name.contains(' ') || names.contains(name));
    assert_eq!(names, sent);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn amqp_messages_survive_the_kill_of_the_owner_behind_another_broker() {
    let mut rng = Rng::new();
    let mut history = History::default();
    let mut cluster = Cluster::with_amqp(PROGRAM, ObjectStore::directory(), 2).await;
    let mut owner = cluster.owner().await;
    declare(&Login::from_connector(cluster.other(owner), OPERATOR)).await;
    for _ in rounds(2) {
        let session =
            history.work(&Login::from_connector(cluster.other(owner), OPERATOR), &mut rng).await;
        owner = cluster.owner().await;
        cluster.kill_and_restart(owner).await;
        history.read_to_end(session).await;
        owner = cluster.owner().await;
    }
    history.check(&Login::from_connector(cluster.other(owner), OPERATOR)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs HAProxy"]
async fn amqp_messages_survive_the_kill_of_the_owner_behind_a_load_balancer() {
    let mut rng = Rng::new();
    let mut history = History::default();
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    let addresses: [[SocketAddr; 3]; 3] = [230, 231, 232].map(|last| {
        let listeners = [(); 3].map(|()| TcpListener::bind((own_address(last), 0)).unwrap());
        listeners.map(|listener| listener.local_addr().unwrap())
    });
    let flags =
        addresses.map(|[http, kafka, amqp]| format!("--http {http} --kafka {kafka} --amqp {amqp}"));
    let flags_of = |number: usize| flags[number].split(' ').collect::<Vec<_>>();
    for number in 0..3 {
        cluster.add(number, &DataDir::new(), &flags_of(number)).await;
    }
    let brokers = addresses.map(|[http, kafka, _]| (http, kafka));
    let amqp = addresses.map(|[.., amqp]| amqp);
    let balancer = LoadBalancer::start(own_address(235), &brokers, &amqp).await;
    let app = cluster.brokers[&cluster.owner().await].with_token("app", "--allow admin").await;
    let login = Login::new(&balancer.amqp.to_string(), "app", app.token());
    declare(&login).await;
    for _ in rounds(3) {
        let session = history.work(&login, &mut rng).await;
        let owner = cluster.owner().await;
        let data = cluster.brokers.remove(&owner).unwrap().kill().await;
        history.read_to_end(session).await;
        // Another broker takes over before this one returns.
        connect(&login).await;
        cluster.add(owner, &data, &flags_of(owner)).await;
    }
    history.check(&login).await;
}
