//! Clients of all protocols feed and read a pipeline that is spread over three brokers behind HAProxy, on a
//! slow object store, while brokers, the links between them and the store fail.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::process::Stdio;
use std::time::Duration;

use logmill_client::{Admin, Client, ProducerOptions, ShardId};
use logmill_tests::{
    Broker, CommandResult, DataDir, LoadBalancer, ObjectStore, PeerRelay, Rng, Setup, SlowRelay,
    pause, pipeline, read_all, record, require, rounds, text, until, within,
};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::{Instant, timeout};

use crate::PROGRAM;

/// One topic for each protocol, so that no client's records are late because it has waited longer than another.
const SOURCES: [&str; 4] = ["quic", "kafka", "http", "sqs"];
/// Longer than a request without a response can take to arrive.
const GRACE: &str = "30s";
/// Longer than an unresponsive owner keeps its log.
const FAULT_TIME: Duration = Duration::from_secs(7);
/// Longer than a broker holds a request during a failover.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const BATCH_RECORDS: u64 = 5;
const BATCH_INTERVAL: Duration = Duration::from_millis(200);
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// Short, so that a message whose deletion is lost returns while the test runs.
const VISIBILITY_TIMEOUT_SECONDS: u64 = 5;

/// Other tests listen on 127.0.0.1, so they can't take the ports of this address during a restart.
pub(super) fn own_address(last: u8) -> Ipv4Addr {
    let [.., high, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, high, low, last)
}

/// The addresses and settings of a broker, which its restarts keep.
struct Machine {
    setup: Setup,
    listen: SocketAddr,
    advertised: SocketAddr,
    http: SocketAddr,
    kafka: SocketAddr,
    relay: PeerRelay,
}

impl Machine {
    async fn new(number: u8, store: &ObjectStore, slow: &SlowRelay) -> Self {
        let [inner, outer] = [240, 250].map(|first| own_address(first + number));
        let listen = UdpSocket::bind((inner, 0)).unwrap().local_addr().unwrap();
        let listeners = [(); 2].map(|()| TcpListener::bind((outer, 0)).unwrap());
        let [http, kafka] = listeners.map(|listener| listener.local_addr().unwrap());
        let flags = format!(
            "--store {} --shards 3 --listen {listen} --advertise {outer} --http {http} --http-behind-proxy --kafka {kafka}",
            store.url()
        );
        let mut variables = store.variables();
        // The last value of a variable applies.
        variables.push(("AWS_ENDPOINT_URL".to_owned(), format!("http://{}", slow.address)));
        let flags = flags.split(' ').map(str::to_owned).collect();
        let advertised = SocketAddr::from((outer, listen.port()));
        let relay = PeerRelay::start(advertised, listen).await;
        Self {
            setup: Setup { flags, variables, ..Setup::default() },
            listen,
            advertised,
            http,
            kafka,
            relay,
        }
    }

    async fn start(&self) -> Broker {
        Broker::start_with(PROGRAM, self.setup.clone()).await
    }
}

/// What the clients share with the faults.
struct Load {
    started: Instant,
    is_done: Cell<bool>,
    /// The IDs of the acknowledged records of each source.
    acked: RefCell<BTreeMap<&'static str, BTreeSet<u64>>>,
}

impl Load {
    fn input(&self, source: &str, id: u64) -> (String, String) {
        pipeline::input(source, id, self.started.elapsed().as_millis().try_into().unwrap())
    }

    fn ack(&self, source: &'static str, ids: impl IntoIterator<Item = u64>) {
        self.acked.borrow_mut().entry(source).or_default().extend(ids);
    }

    /// Waits until the clients get acks again. kcat reports its acks only when it exits.
    async fn progress(&self) {
        let counts = || {
            let acked = self.acked.borrow();
            ["quic", "http", "sqs"].map(|source| acked.get(source).map_or(0, BTreeSet::len))
        };
        let before = counts();
        until("the clients get acks", async || {
            counts().into_iter().zip(before).all(|(now, before)| now > before + 10).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; needs SeaweedFS, HAProxy, curl and kcat"]
async fn long_running_a_spread_pipeline_has_the_results_of_a_standalone_broker_despite_failures() {
    let mut rng = Rng::new();
    let mut store = ObjectStore::s3().await;
    let slow = SlowRelay::to(store.address().unwrap(), rng.fork()).await;
    let mut machines = Vec::new();
    let mut brokers = BTreeMap::new();
    for number in 0..3_u8 {
        let machine = Machine::new(number, &store, &slow).await;
        brokers.insert(usize::from(number), machine.start().await);
        machines.push(machine);
    }
    let addresses: Vec<_> = machines.iter().map(|machine| (machine.http, machine.kafka)).collect();
    let balancer = LoadBalancer::start(own_address(245), &addresses, &[]).await;
    let first = &brokers[&0];
    let client = first.client().await;
    let admin = client.admin();
    for shard in 0..3 {
        owner_of(&admin, &machines, shard).await;
    }
    first.run("token create anonymous --allow produce --allow consume --topic *").await.ok();
    let token = first.with_token("app", "--allow produce --allow consume").await.token().to_owned();
    let api = Api { address: balancer.http, token };
    Box::pin(pipeline::deploy(first, &SOURCES, GRACE, "--shard-offset 1")).await;
    // Each receive whose response is lost counts as an attempt.
    first
        .run("queue create messages --on sqs --max-attempts 1000 --backoff fixed:100ms")
        .await
        .ok();
    for topic in SOURCES.iter().chain(&["mid", "out"]) {
        assert_eq!(admin.topic(topic.parse().unwrap()).await.unwrap().shards.len(), 3, "{topic}");
    }
    // This succeeds once all shards know the token.
    consume_kafka(&balancer, "kafka").await;
    let group = Group::start(&balancer);
    let inbox = Inbox::default();

    let load =
        Load { started: Instant::now(), is_done: Cell::new(false), acked: RefCell::default() };
    let faults = async {
        tokio::join!(load.progress(), group.progress(), inbox.progress());
        for _ in rounds(1) {
            let mut faults =
                Faults { machines: &machines, brokers: &mut brokers, admin: &admin, load: &load };
            Box::pin(faults.round(&mut store, &mut rng)).await;
        }
        tokio::join!(group.progress(), inbox.progress());
        load.is_done.set(true);
    };
    tokio::join!(
        Box::pin(faults),
        Box::pin(produce_quic(&client, &load)),
        Box::pin(produce_kafka(&balancer, &load)),
        Box::pin(produce_requests(&api, &load, "http")),
        Box::pin(produce_requests(&api, &load, "sqs")),
        Box::pin(inbox.work(&api, &load)),
    );
    eprintln!("the faults took {:?}", load.started.elapsed());

    let acked = load.acked.into_inner();
    for source in SOURCES {
        check_source(&client, source, &acked[source]).await;
    }
    Box::pin(inbox.check(&api, &client)).await;
    Box::pin(pipeline::check(PROGRAM, &brokers[&0], &SOURCES, GRACE)).await;
    Box::pin(group.check(&client)).await;
    let consumed = consume_kafka(&balancer, "out").await;
    let mut by_kafka: Vec<_> = consumed.stdout.lines().collect();
    let mut by_quic = brokers[&0].values("out").await;
    by_kafka.sort_unstable();
    by_quic.sort_unstable();
    assert!(by_kafka == by_quic, "kcat read {} of {} results", by_kafka.len(), by_quic.len());
}

/// Checks that each acknowledged record is stored, in the order of its key, and that none is stored twice.
async fn check_source(client: &Client, source: &str, acked: &BTreeSet<u64>) {
    let mut ids = BTreeSet::new();
    let mut latest = BTreeMap::new();
    for (key, id, _) in pipeline::stored(client, source).await {
        assert!(ids.insert(id), "record {id} of {source} is stored twice");
        // A request without an ack may take effect after later ones.
        if acked.contains(&id) {
            let before = latest.insert(key, id);
            assert!(before < Some(id), "record {id} of {source} is stored after {before:?}");
        }
    }
    let lost: Vec<_> = acked.difference(&ids).collect();
    assert!(lost.is_empty(), "acknowledged records of {source} are lost: {lost:?}");
    eprintln!("{source}: {} records acknowledged, {} stored", acked.len(), ids.len());
}

async fn owner_of(admin: &Admin, machines: &[Machine], shard: u16) -> usize {
    until("a broker owns the shard", async || {
        let brokers = admin.cluster().await.ok()?.brokers;
        let owner = brokers.into_iter().find(|member| member.shards.contains(&ShardId(shard)))?;
        machines
            .iter()
            .map(|machine| machine.advertised.to_string())
            .position(|at| at == owner.address)
    })
    .await
}

struct Faults<'a> {
    machines: &'a [Machine],
    brokers: &'a mut BTreeMap<usize, Broker>,
    admin: &'a Admin,
    load: &'a Load,
}

impl Faults<'_> {
    /// Each fault once. The cluster must recover from one before the next.
    async fn round(&mut self, store: &mut ObjectStore, rng: &mut Rng) {
        let machines = self.machines;
        let one = self.any_owner(rng).await;
        let other = (one + 1) % machines.len();
        eprintln!("breaking the link between brokers {one} and {other}");
        machines[one].relay.block(machines[other].listen);
        machines[other].relay.block(machines[one].listen);
        pause(FAULT_TIME).await;
        let dropped = machines[one].relay.unblock() + machines[other].relay.unblock();
        assert!(dropped > 0, "the brokers did not use the link");
        self.load.progress().await;

        let killed = self.any_owner(rng).await;
        eprintln!("killing broker {killed}");
        self.brokers.remove(&killed).unwrap().kill().await;
        self.load.progress().await;
        self.brokers.insert(killed, machines[killed].start().await);

        let frozen = self.any_owner(rng).await;
        eprintln!("freezing broker {frozen}");
        self.brokers[&frozen].freeze();
        pause(FAULT_TIME).await;
        self.brokers[&frozen].thaw();
        self.load.progress().await;

        eprintln!("killing the object store");
        store.restart().await;
        self.load.progress().await;

        for (number, machine) in machines.iter().enumerate() {
            eprintln!("restarting broker {number}");
            let (status, ..) = self.brokers.remove(&number).unwrap().terminate().await;
            assert!(status.success(), "{status}");
            self.brokers.insert(number, machine.start().await);
            self.load.progress().await;
        }
    }

    async fn any_owner(&self, rng: &mut Rng) -> usize {
        owner_of(self.admin, self.machines, rng.between(0, 2).try_into().unwrap()).await
    }
}

async fn produce_quic(client: &Client, load: &Load) {
    let options =
        ProducerOptions { retry_for: Duration::from_secs(120), ..ProducerOptions::default() };
    let producer = client.producer_with("quic".parse().unwrap(), options).await.unwrap();
    let mut next = 0;
    while !load.is_done.get() {
        let ids = next..next + BATCH_RECORDS;
        next = ids.end;
        for id in ids.clone() {
            let (key, value) = load.input("quic", id);
            // The flush returns the outcome.
            let _ticket = producer.send(record(&key, value)).await.unwrap();
        }
        producer.flush().await.unwrap();
        load.ack("quic", ids);
        pause(BATCH_INTERVAL).await;
    }
}

fn kcat(balancer: &LoadBalancer, args: &str) -> Command {
    let mut command = Command::new(require("kcat"));
    command.arg("-b").arg(balancer.kafka.to_string()).args(args.split(' ')).kill_on_drop(true);
    command
}

/// Reads a whole topic. An attempt fails while no broker passes the health check, as on a busy machine.
async fn consume_kafka(balancer: &LoadBalancer, topic: &str) -> CommandResult {
    until("kcat reads the topic", async || {
        let mut command = kcat(balancer, &format!("-C -q -e -o beginning -t {topic}"));
        let result = CommandResult::run(&mut command, b"").await;
        eprint!("{}", result.stderr);
        (result.code == Some(0)).then_some(result)
    })
    .await
}

/// A Kafka consumer group with one member, which reads `out` during the whole run.
struct Group {
    member: RefCell<Child>,
    data: DataDir,
}

impl Group {
    fn start(balancer: &LoadBalancer) -> Self {
        let data = DataDir::new();
        let output = std::fs::File::create(data.path().join("read")).unwrap();
        // A rebalance waits for the session of a member ID whose join response was lost.
        let args = "-G readers -E -q -u -X auto.offset.reset=earliest -X session.timeout.ms=10000 -f %p:%o:%s\\n out";
        Self { member: RefCell::new(kcat(balancer, args).stdout(output).spawn().unwrap()), data }
    }

    /// The complete lines of the member's output, one for each delivery.
    fn output(&self) -> String {
        assert_eq!(self.member.borrow_mut().try_wait().unwrap(), None, "the consumer has exited");
        let mut output = std::fs::read_to_string(self.data.path().join("read")).unwrap();
        output.truncate(output.rfind('\n').map_or(0, |end| end + 1));
        output
    }

    async fn progress(&self) {
        let before = self.output().len();
        until("the group reads records", async || (self.output().len() > before).then_some(()))
            .await;
    }

    /// Checks that the group reads each record at least once, and nothing that is not stored.
    async fn check(self, client: &Client) {
        let records = read_all(client, "out").await;
        let stored: BTreeSet<String> = records
            .iter()
            .map(|read| format!("{}:{}:{}", read.partition, read.offset, text(&read.record)))
            .collect();
        until("the group has read all results", async || {
            let read: BTreeSet<String> = self.output().lines().map(str::to_owned).collect();
            assert_eq!(read.difference(&stored).next(), None, "the group read an unknown record");
            (read.len() == stored.len()).then_some(())
        })
        .await;
        eprintln!("out: {} records, {} deliveries", stored.len(), self.output().lines().count());
    }
}

/// An SQS client that receives and deletes the messages of the topic `sqs`, one request at a time.
#[derive(Default)]
struct Inbox {
    received: RefCell<BTreeSet<u64>>,
    /// The IDs of the messages whose deletion is acknowledged.
    deleted: RefCell<BTreeSet<u64>>,
}

impl Inbox {
    async fn work(&self, api: &Api, load: &Load) {
        while !load.is_done.get() {
            self.receive_and_delete(api).await;
            pause(REQUEST_INTERVAL).await;
        }
    }

    async fn receive_and_delete(&self, api: &Api) {
        let receive = json!({
            "QueueUrl": "messages",
            "MaxNumberOfMessages": 10,
            "VisibilityTimeout": VISIBILITY_TIMEOUT_SECONDS,
            "WaitTimeSeconds": 1,
        });
        let Some(response) = api.sqs("ReceiveMessage", &receive).await else { return };
        let mut entries = Vec::new();
        for message in response["Messages"].as_array().into_iter().flatten() {
            let body: Value = serde_json::from_str(message["Body"].as_str().unwrap()).unwrap();
            let id = body["id"].as_u64().unwrap();
            assert!(!self.deleted.borrow().contains(&id), "the deleted message {id} has returned");
            self.received.borrow_mut().insert(id);
            entries.push(json!({"Id": id.to_string(), "ReceiptHandle": message["ReceiptHandle"]}));
        }
        if entries.is_empty() {
            return;
        }
        let delete = json!({"QueueUrl": "messages", "Entries": entries});
        let Some(response) = api.sqs("DeleteMessageBatch", &delete).await else { return };
        for entry in response["Successful"].as_array().into_iter().flatten() {
            self.deleted.borrow_mut().insert(entry["Id"].as_str().unwrap().parse().unwrap());
        }
    }

    async fn progress(&self) {
        let count = || self.deleted.borrow().len();
        let before = count();
        until("messages are deleted", async || (count() > before).then_some(())).await;
    }

    /// Receives the remaining messages, and checks that each stored one is received at least once.
    async fn check(&self, api: &Api, client: &Client) {
        let inputs = pipeline::stored(client, "sqs").await;
        let stored: BTreeSet<u64> = inputs.into_iter().map(|(_, id, _)| id).collect();
        until("all messages are received", async || {
            if stored.is_subset(&self.received.borrow()) {
                return Some(());
            }
            self.receive_and_delete(api).await;
            None
        })
        .await;
        eprintln!("sqs: {} deletions acknowledged", self.deleted.borrow().len());
    }
}

/// One idempotent producer for the whole run. It exits with 0 only if all records are acknowledged.
async fn produce_kafka(balancer: &LoadBalancer, load: &Load) {
    let args = "-P -E -t kafka -K | -X enable.idempotence=true -X partitioner=murmur2_random";
    let mut child = kcat(balancer, args).stdin(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let mut next = 0;
    while !load.is_done.get() {
        for id in next..next + BATCH_RECORDS {
            let (key, value) = load.input("kafka", id);
            stdin.write_all(format!("{key}|{value}\n").as_bytes()).await.unwrap();
        }
        next += BATCH_RECORDS;
        pause(BATCH_INTERVAL).await;
    }
    drop(stdin);
    let status = within("kcat exits", child.wait()).await.unwrap();
    assert!(status.success(), "kcat: {status}");
    load.ack("kafka", 0..next);
}

/// Produces with HTTP or SQS requests. These are not idempotent, so none is repeated.
async fn produce_requests(api: &Api, load: &Load, source: &'static str) {
    let mut id = 0;
    while !load.is_done.get() {
        let (key, value) = load.input(source, id);
        let is_acked = if source == "sqs" {
            let body = json!({"QueueUrl": "messages", "MessageBody": value, "MessageGroupId": key});
            api.sqs("SendMessage", &body).await.is_some()
        } else {
            let start = format!("POST /topics/http/records?key={key} HTTP/1.1");
            api.request(&start, &value).await.is_some()
        };
        load.ack(source, is_acked.then_some(id));
        id += 1;
        pause(REQUEST_INTERVAL).await;
    }
}

/// The HTTP and SQS APIs at the load balancer.
struct Api {
    address: SocketAddr,
    token: String,
}

impl Api {
    /// Returns the body of a successful response. No fault may be reported as the client's error.
    async fn request(&self, start: &str, body: &str) -> Option<String> {
        let request = format!(
            "{start}\r\nhost: localhost\r\nconnection: close\r\nauthorization: Bearer {}\r\ncontent-length: {}\r\n\r\n{body}",
            self.token,
            body.len()
        );
        let response =
            timeout(REQUEST_TIMEOUT, exchange(self.address, &request)).await.ok()?.ok()?;
        assert!(!response.starts_with("HTTP/1.1 4"), "{start}: {response}");
        let (head, body) = response.split_once("\r\n\r\n")?;
        head.starts_with("HTTP/1.1 200").then(|| body.to_owned())
    }

    /// Returns a successful response, unless it was cut off.
    async fn sqs(&self, operation: &str, body: &Value) -> Option<Value> {
        let start = format!("POST /sqs HTTP/1.1\r\nx-amz-target: AmazonSQS.{operation}");
        serde_json::from_str(&self.request(&start, &body.to_string()).await?).ok()
    }
}

async fn exchange(address: SocketAddr, request: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}
