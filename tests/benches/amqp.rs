//! AMQP throughput next to RabbitMQ: persistent, confirmed and acknowledged messages.
//!
//! ```text
//! cargo bench -p logmill-benches --bench amqp
//! ```
//!
//! One thread publishes to a durable queue with at most 200 unconfirmed messages. On a second
//! connection, it consumes the queue with a prefetch count of 200, and acks each message. A round ends
//! with the last ack, and fails unless each message has arrived once and in order. The rounds
//! alternate between the brokers, after one warm-up each.
//!
//! | Variable | Meaning | Default |
//! |---|---|---|
//! | `LOGMILL_BENCH_RABBITMQ` | The URL of a running RabbitMQ | `amqp://guest:guest@127.0.0.1:5672` |
//! | `LOGMILL_BENCH_BINARY` | A `logmill` binary, relative to the repository | This build |
//! | `LOGMILL_BENCH_RUNS` | Rounds for each broker and row | 3 |
//! | `LOGMILL_BENCH_SECONDS` | How long a round publishes | 3 |
//! | `TMPDIR` | Where Logmill keeps its data. Choose RabbitMQ's disk | `/tmp` |
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::collections::BTreeSet;
use std::io::Write as _;
use std::time::{Duration, Instant};

use amq_protocol::uri::{AMQPScheme, AMQPUri};
use logmill_benches::measure;
use logmill_tests::amqp::{
    self, AMQPContentHeader, AMQPFrame, Connection, Event, Login, Method as _, basic, queue,
};
use logmill_tests::{Broker, Program, Rng, Setup, repository, within};
use rustix::time::{ClockId, clock_gettime};

const PROGRAM: Program = Program::new(env!("CARGO_BIN_EXE_logmill-bench-broker"));
const RABBITMQ: &str = "amqp://guest:guest@127.0.0.1:5672";
const QUEUE_TYPES: [&str; 2] = ["classic", "quorum"];
const BODY_BYTES: [usize; 2] = [100, 1024];
const IN_FLIGHT: u16 = 200;
const WARM_UP: Duration = Duration::from_millis(500);
/// A body starts with its number, from 1, and with a byte that marks the last message.
const NUMBER_BYTES: usize = size_of::<u64>();

#[derive(Clone, Copy)]
struct Workload {
    queue_type: &'static str,
    body_bytes: usize,
    publishing: Duration,
}

struct Round {
    messages_per_second: f64,
    /// The share of one core that the client used. Close to 1, the client limits the rate.
    client_load: f64,
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let program = std::env::var_os("LOGMILL_BENCH_BINARY").map_or(PROGRAM, |path| {
        Program::new(repository().join(path).to_str().unwrap().to_owned().leak())
    });
    let broker = Broker::start_with(program, Setup::default().with_amqp()).await;
    let brokers = [Login::from_connector(&broker, amqp::OPERATOR), rabbitmq()];
    let publishing = Duration::from_secs(measure::setting("LOGMILL_BENCH_SECONDS", 3));
    let mut out = std::io::stdout();
    writeln!(out, "| queue | size | Logmill | RabbitMQ | ratio (target ≥ 2) | client CPU |")
        .unwrap();
    writeln!(out, "|---|---:|---:|---:|---:|---:|").unwrap();
    for queue_type in QUEUE_TYPES {
        for body_bytes in BODY_BYTES {
            let cells = compare(&brokers, Workload { queue_type, body_bytes, publishing }).await;
            writeln!(out, "| {queue_type} | {body_bytes} B | {cells} |").unwrap();
        }
    }
    broker.terminate().await;
}

fn rabbitmq() -> Login {
    let url = std::env::var("LOGMILL_BENCH_RABBITMQ").unwrap_or_else(|_| RABBITMQ.to_owned());
    let AMQPUri { scheme, authority, vhost, .. } = url.parse::<AMQPUri>().unwrap();
    assert_eq!(scheme, AMQPScheme::AMQP, "the client does not support TLS");
    let address = format!("{}:{}", authority.host, authority.port);
    let login = Login::new(&address, &authority.userinfo.username, &authority.userinfo.password);
    Login { virtual_host: vhost, ..login }
}

/// Returns the cells of a row: the median rates, the median and range of the rounds' ratios, and the
/// client's highest load.
async fn compare(brokers: &[Login; 2], workload: Workload) -> String {
    for broker in brokers {
        round(broker, Workload { publishing: WARM_UP, ..workload }).await;
    }
    let mut rates = [Vec::new(), Vec::new()];
    let mut client_load = 0_f64;
    for _ in 0..measure::setting("LOGMILL_BENCH_RUNS", 3) {
        for (broker, rates) in brokers.iter().zip(&mut rates) {
            let measured = round(broker, workload).await;
            rates.push(measured.messages_per_second);
            client_load = client_load.max(measured.client_load);
        }
    }
    let pairs = rates[0].iter().zip(&rates[1]);
    let ratios: Vec<f64> = pairs.map(|(logmill, rabbitmq)| logmill / rabbitmq).collect();
    let [ratio, least, most] = measure::median_and_range(&ratios);
    let [logmill, rabbitmq] = rates.map(|rates| measure::median_and_range(&rates)[0]);
    let percent = client_load * 100.0;
    format!(
        "{logmill:.0}/s | {rabbitmq:.0}/s | {ratio:.2} ({least:.2} to {most:.2}) | {percent:.0} %"
    )
}

/// Passes messages through a new queue, and deletes it.
async fn round(broker: &Login, workload: Workload) -> Round {
    let name = format!("logmill-bench-{}", std::process::id());
    let mut publisher = broker.connect().await.unwrap();
    let arguments = [("x-queue-type", amqp::string(workload.queue_type))];
    publisher.call(amqp::durable(&name, &arguments)).await;
    let mut consumer = broker.connect().await.unwrap();
    consumer.call(basic::Qos { prefetch_count: IN_FLIGHT, global: false }).await;
    consumer.call(amqp::consumer(&name)).await;

    let started = Instant::now();
    let cpu_before = cpu_time();
    let publishing = publish(&mut publisher, &name, workload);
    let consuming = consume(&mut consumer, workload.body_bytes);
    let both = async { tokio::join!(publishing, consuming) };
    let (confirmed, acknowledged) = within("each message is confirmed and delivered", both).await;
    let elapsed = started.elapsed();
    let client_load = (cpu_time() - cpu_before).div_duration_f64(elapsed);
    assert_eq!(confirmed, acknowledged);

    consumer.close().await;
    publisher.call(queue::Delete { queue: name.as_str().into(), ..Default::default() }).await;
    publisher.close().await;
    Round { messages_per_second: acknowledged as f64 / elapsed.as_secs_f64(), client_load }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap()
}

/// The frames of a persistent message with an incompressible body.
fn encode_message(channel: u16, queue: &str, body_bytes: usize) -> Vec<u8> {
    let mut rng = Rng::from_seed(1);
    let body = std::iter::repeat_with(|| rng.number().to_le_bytes()).flatten().take(body_bytes);
    let header = AMQPContentHeader {
        class_id: basic::CLASS_ID,
        body_size: body_bytes as u64,
        properties: amqp::persistent(),
    };
    let frames = [
        AMQPFrame::Method(channel, amqp::route("", queue).into_class()),
        AMQPFrame::Header(channel, header),
        AMQPFrame::Body(channel, body.collect()),
    ];
    frames.iter().flat_map(amqp::encode).collect()
}

/// Publishes for the workload's time, and waits for all confirms. Returns the number of messages.
async fn publish(connection: &mut Connection, queue: &str, workload: Workload) -> u64 {
    let mut frames = encode_message(connection.channel, queue, workload.body_bytes);
    // One byte ends a frame.
    let body_start = frames.len() - 1 - workload.body_bytes;
    let deadline = Instant::now() + workload.publishing;
    let mut unconfirmed = BTreeSet::new();
    let mut published = 0_u64;
    let mut is_last = false;
    while !is_last || !unconfirmed.is_empty() {
        if !connection.reader.has_frame() {
            while !is_last && unconfirmed.len() < usize::from(IN_FLIGHT) {
                published += 1;
                is_last = Instant::now() >= deadline;
                let body = &mut frames[body_start..];
                body[..NUMBER_BYTES].copy_from_slice(&published.to_be_bytes());
                body[NUMBER_BYTES] = u8::from(is_last);
                connection.writer.raw(&frames);
                unconfirmed.insert(published);
            }
            connection.writer.flush().await.unwrap();
        }
        let event = connection.reader.event().await.unwrap();
        assert!(event.method::<basic::Nack>().is_none(), "the broker rejected a message");
        match event.method::<basic::Ack>() {
            Some(ack) if ack.multiple => {
                unconfirmed = unconfirmed.split_off(&(ack.delivery_tag + 1))
            }
            Some(ack) => assert!(unconfirmed.remove(&ack.delivery_tag), "unexpected {ack:?}"),
            None => {}
        }
    }
    published
}

/// Checks and acks each message up to the last one. Returns their number.
async fn consume(connection: &mut Connection, body_bytes: usize) -> u64 {
    let mut received = 0_u64;
    let mut is_last = false;
    while !is_last {
        if let Event::Message(message) = connection.reader.event().await.unwrap() {
            received += 1;
            assert_eq!(message.body.len(), body_bytes);
            let number = u64::from_be_bytes(message.body[..NUMBER_BYTES].try_into().unwrap());
            assert_eq!(number, received, "a message is missing, duplicated or out of order");
            is_last = message.body[NUMBER_BYTES] == 1;
            connection.ack(&message);
        }
        if is_last || !connection.reader.has_frame() {
            connection.writer.flush().await.unwrap();
        }
    }
    received
}
