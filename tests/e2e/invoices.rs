//! `examples/invoices`: after one command, the states of both stages and all corrected invoices equal DuckDB's.
//!
//! The first stage throws on 5 % of the records, and miscomputes another 5 %.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use logmill_client::Timestamp;
use logmill_tests::{
    Broker, CommandResult, DataDir, ObjectStore, Receiver, Reply, Rng, Setup, example,
    require_python, text, until,
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Command;

use crate::PROGRAM;

const FAULTY: &str = "api=1 storage=3 gpu=400";
/// A first fix that is itself wrong.
const HALF_FIXED: &str = "api=1 storage=3 gpu=4 sms=5";
const FIXED: &str = "api=1 storage=3 gpu=40 sms=5";
const REPAIR: &str = "replay daily --from earliest --apply --refetch --yes";

/// Monday, 2 March 2026.
const START_MS: u64 = 1_772_409_600_000;
const DAY_MS: u64 = 86_400_000;
/// The usage ends within a week, so that both stages have open windows.
const DAYS: u64 = 31;
const RECORDS_PER_DAY: u64 = 60;
const CUSTOMERS: u64 = 40;

/// Prints what the pipeline must have once its watermark is at the noon of the last day. The arguments are the file of the
/// usage, and the date of that day.
const ORACLE: &str = r#"
import duckdb, json, sys
usage, today = sys.argv[1:]
duckdb.sql(f"""
    CREATE TABLE days AS
        SELECT customer, epoch_ms(time)::date AS day, sum(units * price)::int AS cents
        FROM read_json('{usage}')
        JOIN (VALUES ('api', 1), ('storage', 3), ('gpu', 40), ('sms', 5)) prices(product, price) USING (product)
        GROUP BY ALL;
    CREATE TABLE weeks AS
        SELECT customer, date_trunc('week', day)::date AS week, sum(cents)::int AS net, net * 19 // 100 AS tax,
            week = date_trunc('week', date '{today}') AS is_open
        FROM days WHERE day < '{today}' GROUP BY 1, 2""")
queries = {
    "invoices": "SELECT concat_ws(' ', customer, week, net, tax) FROM weeks WHERE NOT is_open",
    "daily": f"SELECT concat_ws(' ', customer, 'day', cents) FROM days WHERE day = '{today}'",
    "weekly": """SELECT concat_ws(' ', customer, 'week', net) FROM weeks WHERE is_open UNION ALL
        SELECT concat_ws(' ', customer, 'billed', sum(net + tax)) FROM weeks WHERE NOT is_open GROUP BY customer""",
}
print(json.dumps({name: sorted(row for row, in duckdb.sql(query).fetchall()) for name, query in queries.items()}))
"#;

struct Billing {
    tax: Receiver,
    dir: TempDir,
    rng: Rng,
    /// One line of JSON for each record so far.
    usage: Vec<String>,
    next_day: u64,
}

impl Billing {
    async fn start() -> Self {
        require_python("duckdb");
        let tax = Receiver::start(|request, _| {
            let cents: u64 = request.target.rsplit('=').next().unwrap().parse().unwrap();
            Reply::Status(200, "", (cents * 19 / 100).to_string())
        });
        let dir = tempfile::tempdir().unwrap();
        Self { tax: tax.await, dir, rng: Rng::from_seed(1), usage: Vec::new(), next_day: 0 }
    }

    async fn deploy(&self, broker: &Broker, prices: &str) {
        let mut apply = PROGRAM.command();
        apply.args(["apply", "--yes"]).current_dir(example("invoices"));
        apply.env("LOGMILL_CONNECT", &broker.connection().path);
        apply.env("TAX_SERVICE", self.tax.address.to_string()).env("PRICES", prices);
        CommandResult::run(&mut apply, b"").await.ok();
    }

    /// Produces the usage of some further days. That of the last one ends at noon.
    async fn produce(&mut self, broker: &Broker, days: u64) {
        let first = self.usage.len();
        for day in self.next_day..self.next_day + days {
            for number in 0..RECORDS_PER_DAY {
                let product = match self.rng.between(0, 19) {
                    0 => "sms",
                    1 => "gpu",
                    2..10 => "storage",
                    _ => "api",
                };
                let record = json!({
                    "customer": format!("c{}", self.rng.between(1, CUSTOMERS)),
                    "product": product,
                    "units": self.rng.between(1, 999),
                    "time": START_MS + day * DAY_MS + number * DAY_MS / 2 / RECORDS_PER_DAY,
                });
                self.usage.push(record.to_string());
            }
        }
        self.next_day += days;
        let args = ["produce", "usage", "--file", "-", "--key-from", "/customer"];
        broker.logmill_with_stdin(&args, self.usage[first..].join("\n").as_bytes()).await.ok();
    }

    /// Waits until both stages have handled their records, and the tax service has answered.
    async fn settle(&self, broker: &Broker) {
        for name in ["daily", "weekly"] {
            broker.settled(name).await;
        }
    }

    /// Checks the states and the corrected invoices, and returns the latter.
    async fn check(&self, broker: &Broker) -> Vec<String> {
        assert_eq!(self.next_day, DAYS);
        let noon = Timestamp(START_MS + DAYS * DAY_MS - DAY_MS / 2);
        broker.run(&format!("module advance-watermark daily --to {} --yes", noon.0)).await.ok();

        let file = self.dir.path().join("usage.ndjson");
        fs::write(&file, self.usage.join("\n")).unwrap();
        let mut oracle = Command::new(require_python("duckdb"));
        oracle.args(["-c", ORACLE]).arg(file).arg(&noon.to_rfc3339()[..10]);
        let mut expected: BTreeMap<String, Vec<String>> =
            CommandResult::run(&mut oracle, b"").await.ok().json_line();

        // The last day before the watermark may still be on its way to the second stage.
        until("the last daily totals have arrived", async || {
            self.settle(broker).await;
            let weekly = state(broker, "weekly").await;
            (weekly.len() == expected["weekly"].len()
                && state(broker, "daily").await == expected["daily"])
                .then_some(())
        })
        .await;
        self.settle(broker).await;
        assert_eq!(state(broker, "weekly").await, expected["weekly"]);
        assert_eq!(invoices(broker).await, expected["invoices"]);
        for name in ["daily", "weekly"] {
            assert_eq!(broker.describe(name).await.open_dead_letters, 0, "{name}");
        }
        expected.remove("invoices").unwrap()
    }

    /// The requests to the tax service so far, each as a customer, a week and the net amount.
    async fn calls(&self) -> Vec<String> {
        let describe = |target: &str| {
            let values = target.split('&').map(|pair| pair.split_once('=').unwrap().1);
            Vec::from_iter(values).join(" ")
        };
        self.tax.received(0).await.iter().map(|request| describe(&request.target)).collect()
    }
}

/// The sorted entries of a stage, each as a customer, the first word of its name and its value.
async fn state(broker: &Broker, name: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for entry in broker.run(&format!("module state {name} ls -o json")).await.ok().json::<Value>() {
        let kind = entry["name"].as_str().unwrap().split('/').next().unwrap();
        let value = entry["value"].to_string();
        lines.push(format!(
            "{} {kind} {}",
            entry["key"].as_str().unwrap(),
            value.trim_matches('"')
        ));
    }
    lines.sort();
    lines
}

/// The sorted invoices of the corrected view, each as a customer, a week, the net amount and the tax.
async fn invoices(broker: &Broker) -> Vec<String> {
    let mut lines = Vec::new();
    for found in broker.corrected_records("invoices").await {
        let customer = String::from_utf8_lossy(found.record.key.as_deref().unwrap());
        let invoice: Value = serde_json::from_str(text(&found.record)).unwrap();
        let week = invoice["week"].as_str().unwrap();
        lines.push(format!("{customer} {week} {} {}", invoice["net"], invoice["tax"]));
    }
    lines.sort();
    lines
}

/// The call that an invoice needs.
fn call_of(invoice: &str) -> &str {
    invoice.rsplit_once(' ').unwrap().0
}

#[tokio::test]
#[ignore = "long; needs python3 and duckdb"]
async fn long_running_one_command_repairs_all_invoices_and_asks_only_about_those_that_change() {
    let mut billing = Billing::start().await;
    let broker = Broker::start(PROGRAM).await;
    billing.deploy(&broker, FAULTY).await;
    billing.produce(&broker, DAYS).await;
    let four_weeks_ms = START_MS + 28 * DAY_MS;
    until("four weeks are invoiced", async || {
        let open = broker.run("module state weekly ls -o json").await.ok().json::<Value>();
        let is_later =
            |entry: &Value| entry["due"]["at_ts"].as_u64().is_none_or(|at| at >= four_weeks_ms);
        billing.settle(&broker).await;
        (!open.is_empty() && open.iter().all(is_later)).then_some(())
    })
    .await;
    let before = billing.calls().await;

    billing.deploy(&broker, FIXED).await;
    broker.run(REPAIR).await.ok();
    let invoices = billing.check(&broker).await;
    let changed = invoices
        .iter()
        .map(|invoice| call_of(invoice))
        .filter(|call| !before.iter().any(|sent| sent == call));
    let changed = Vec::from_iter(changed);
    assert!(
        (10..invoices.len() - 10).contains(&changed.len()),
        "{} of {}",
        changed.len(),
        invoices.len()
    );

    broker.run(REPAIR).await.ok();
    let mut sent = billing.calls().await.split_off(before.len());
    sent.sort();
    assert_eq!(sent, changed);
}

#[tokio::test]
#[ignore = "long; needs python3 and duckdb"]
async fn long_running_a_repair_of_the_invoices_survives_traffic_kills_and_a_wrong_first_fix() {
    let (data, store) = (DataDir::new(), ObjectStore::directory());
    let flags = vec!["--store".to_owned(), store.url(), "--shards=3".to_owned()];
    for setup in [Setup::on(&data), Setup { flags, ..Setup::default() }] {
        let mut billing = Billing::start().await;
        let mut broker = Broker::start_with(PROGRAM, setup.clone()).await;
        billing.deploy(&broker, FAULTY).await;
        billing.produce(&broker, DAYS - 12).await;
        billing.settle(&broker).await;

        let mut kills = 0;
        for prices in [HALF_FIXED, FIXED] {
            billing.deploy(&broker, prices).await;
            for stage in ["daily", "weekly"] {
                billing.produce(&broker, 2).await;
                broker.kill_during_repair(REPAIR, stage).await;
                kills += 1;
                broker = Broker::start_with(PROGRAM, setup.clone()).await;
            }
            let (repaired, ()) = tokio::join!(broker.run(REPAIR), billing.produce(&broker, 2));
            repaired.ok();
        }

        let invoices = billing.check(&broker).await;
        let calls = billing.calls().await;
        assert!(invoices.iter().all(|invoice| calls.iter().any(|call| call == call_of(invoice))));
        // Only a call that was in flight during a kill is repeated. A repair has one of those per lane.
        let repeated = calls.len() - BTreeSet::from_iter(&calls).len();
        assert!(
            repeated <= kills * CUSTOMERS as usize,
            "{repeated} of {} calls were repeated",
            calls.len()
        );
        eprintln!("{repeated} of {} calls were repeated", calls.len());
    }
}
