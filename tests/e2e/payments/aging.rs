//! A broker that runs for months needs no more resources than after its first weeks.
//!
//! On a simulated clock, it runs the payments example and a windowed pipeline, while queues come and go.

use std::fs;

use logmill_client::{Client, Record};
use logmill_model::{Header, Timestamp};
use logmill_tests::amqp::{Connection, binding, durable, queue, typed_exchange};
use logmill_tests::manual_clock::ManualClock;
use logmill_tests::{Broker, Setup, files, memory_of, pipeline, record, scrape, soaks, until};

use super::Project;
use super::cluster::{CUSTOMERS, deploy, trade_at};
use crate::PROGRAM;

const HOUR_MS: u64 = 3_600_000;
/// Each has a header of `PADDING_BYTES`.
const EVENTS_PER_HOUR: u64 = 24;
const PADDING_BYTES: usize = 2000;
const QUEUES_PER_DAY: usize = 20;
/// The audit log is retained by size, which these runs do not reach. A day of queue changes adds
/// 48 KiB to it, in files that may be half dead.
const AUDIT_BYTES_PER_DAY: u64 = 2 * 48 * 1024;
/// Small files, so that a day fills some. The scrubber would add to the bytes read at startup.
const CONFIG: &str = "state_history = '1d'\njournal_file_bytes = '1MiB'\nsegment_bytes = '1MiB'\n\
    state_checkpoint_bytes = '16KiB'\nretention_interval_ms = 50\nscrub_bytes_per_second = 0\n";

/// The resources of a broker that is about to be killed.
#[derive(Debug, Clone, Copy)]
struct Usage {
    day: u16,
    disk_bytes: u64,
    memory_bytes: u64,
    open_files: u64,
    metric_series: u64,
    /// What its successor reads until it is ready. This stands for the startup time, which is too noisy to test.
    startup_bytes: u64,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; needs npm"]
async fn long_running_resources_stay_flat_once_retention_applies() {
    // The longest window is three days. The last run is the longest, so that a leak in memory shows.
    let restarts: &[u16] = if soaks() { &[5, 10, 20, 30, 40, 90] } else { &[2, 7, 14] };
    let project = Project::build().await;
    let mut clock = ManualClock::at(Timestamp(1_800_000_000_000));
    let config = Some(CONFIG.to_owned());
    // Caches of the default size would take months to fill.
    let caches = (logmill_tests::caches::LOG_BYTES_VARIABLE.to_owned(), (1 << 20).to_string());
    let setup =
        Setup { config, variables: vec![clock.variable(), caches], ..Setup::default() }.with_amqp();
    let mut broker = Broker::start_with(PROGRAM, setup.clone()).await;
    let provider = Box::pin(deploy(&project, &broker)).await;
    Box::pin(pipeline::deploy(&broker, &["events"], "1s", "")).await;
    for topic in ["orders", "payments", "results", "events", "mid", "out"] {
        let time = if topic == "payments" { "3d" } else { "1d" };
        broker
            .run(&format!(
                "topic alter {topic} --retention-time {time} --on-unprocessed drop --yes"
            ))
            .await
            .ok();
    }

    let mut day = 0;
    let mut usages = Vec::new();
    for &last_day in restarts {
        let client = broker.client().await;
        while day < last_day {
            trade_at(&broker, day, clock.now().0 / 1000).await;
            provider.received(CUSTOMERS * (usize::from(day) + 1)).await;
            broker.settled("billing").await;
            Box::pin(churn_queues(&broker, day)).await;
            for _hour in 0..24 {
                clock.advance_to(clock.now().plus_ms(HOUR_MS));
                send_events(&client, clock.now()).await;
            }
            for name in ["rekey", "windows", "billing"] {
                assert_eq!(broker.settled(name).await.counts.dead_lettered, 0, "{name}, day {day}");
            }
            day += 1;
        }
        let mut usage = measure(&broker, day).await;
        if let Some(baseline) = usages.get(1) {
            // The cleaner and the removal of series run in real time.
            let what = format!("{usage:?} is within {baseline:?}");
            usage = until(&what, async || {
                Some(measure(&broker, day).await).filter(|usage| usage.is_within(baseline))
            })
            .await;
        }
        // The least of several, since a broker that is ready goes on to read its modules.
        usage.startup_bytes = u64::MAX;
        for _ in 0..3 {
            broker.kill().await;
            broker = Broker::start_with(PROGRAM, setup.clone()).await;
            usage.startup_bytes = usage.startup_bytes.min(bytes_read(&broker));
        }
        eprintln!("{usage:?}");
        assert!(usages.get(1).is_none_or(|baseline| usage.is_within(baseline)), "{usages:?}");
        usages.push(usage);
    }
    let handled = broker.describe("rekey").await.counts.done;
    assert_eq!(handled, u64::from(day) * 24 * EVENTS_PER_HOUR);
}

impl Usage {
    /// Allows for a quarter more, for a few files, and for the files of the audit log.
    fn is_within(&self, baseline: &Self) -> bool {
        let allowed = |base: u64, slack: u64| base + base / 4 + slack;
        let audit_bytes = u64::from(self.day - baseline.day) * AUDIT_BYTES_PER_DAY;
        self.disk_bytes <= allowed(baseline.disk_bytes, 2 << 20) + audit_bytes
            && self.memory_bytes <= allowed(baseline.memory_bytes, 0)
            && self.open_files <= allowed(baseline.open_files, 8) + audit_bytes / (1 << 20)
            && self.metric_series <= allowed(baseline.metric_series, 0)
            && self.startup_bytes <= allowed(baseline.startup_bytes, 2 << 20)
    }
}

async fn measure(broker: &Broker, day: u16) -> Usage {
    // Modules do not grow, and would hide what does. A file may be removed meanwhile.
    let data = broker.data().path();
    let growing = files(data).into_iter().filter(|path| !path.starts_with(data.join("modules")));
    let blocks = growing
        .filter_map(|path| Some(std::os::unix::fs::MetadataExt::blocks(&fs::metadata(path).ok()?)));
    Usage {
        day,
        disk_bytes: blocks.sum::<u64>() * 512,
        memory_bytes: memory_of(broker.id()).0,
        open_files: fs::read_dir(format!("/proc/{}/fd", broker.id())).unwrap().count() as u64,
        metric_series: scrape(broker).await.lines().count() as u64,
        startup_bytes: 0,
    }
}

fn bytes_read(broker: &Broker) -> u64 {
    let counters = fs::read_to_string(format!("/proc/{}/io", broker.id())).unwrap();
    counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
}

/// Sends one hour of events, which closes the windows of the last.
async fn send_events(client: &Client, now: Timestamp) {
    let event = |number: u64| {
        let (key, value) =
            pipeline::input("events", now.0 / HOUR_MS * EVENTS_PER_HOUR + number, now.0);
        let headers = vec![Header::new("padding", vec![b' '; PADDING_BYTES])];
        let partition = logmill_model::partition_of_key(key.as_bytes(), pipeline::PARTITIONS);
        (partition, Record { headers, ..record(&key, value) })
    };
    pipeline::send(client, "events", (0..EVENTS_PER_HOUR).map(event).collect()).await;
}

/// Declares, binds, uses and deletes queues with new names. Their messages are acknowledged, leased and ready.
async fn churn_queues(broker: &Broker, day: u16) {
    let mut client = Connection::open(broker).await;
    client.call(typed_exchange("news", "fanout")).await;
    let names = Vec::from_iter((0..QUEUES_PER_DAY).map(|number| format!("reader-{day}-{number}")));
    for name in &names {
        client.call(durable(name, &[])).await;
        client.call(binding(name, "news", "")).await;
    }
    for body in ["acknowledged", "leased", "ready"] {
        client.publish("news", "", body).await;
    }
    scrape(broker).await;
    for name in &names {
        let message = client.get(name).await;
        client.ack(&message);
        client.get(name).await;
        client.call(queue::Delete { queue: name.as_str().into(), ..Default::default() }).await;
    }
    client.close().await;
}
