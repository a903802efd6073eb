//! Sends payments as live traffic, and checks every balance that a ledger makes of them. `workloads/live.py` runs it.
//!
//! ```text
//! logmill-load SYSTEM RUN PAYMENTS_PER_SECOND PAYMENTS
//! ```
//!
//! SYSTEM is `logmill`, which is found as by the CLI, or the address of a Redis server. RUN is a number that no earlier run on
//! that system has had. The program prints `ready` once it is connected, starts at the next line of its input, and ends by printing
//! a line of JSON with latency percentiles in milliseconds.
//!
//! The load is an *open loop*: each payment is sent at its planned time, whether or not earlier ones have completed. Latencies
//! count from that time, so a stall shows in all payments that it delays.
#![expect(
    clippy::disallowed_methods,
    reason = "it sleeps until planned times, and the plan bounds its queues"
)]

mod native;
mod plan;
mod redis;

use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use plan::{Payment, Plan};

/// The number of connections that send payments.
const CLIENTS: usize = 50;
/// How long the system may take to complete anything before the run fails.
const STALL_MAX: Duration = Duration::from_secs(60);

/// Takes the payments of one connection, in order.
type PaymentSender = mpsc::UnboundedSender<Payment>;
/// Takes what the connections observe, each with the time at which they did.
type EventSender = mpsc::UnboundedSender<Result<(Instant, Event)>>;

enum Event {
    /// The payment with this planned time is durable.
    Acknowledged(Duration),
    /// The subscriber has received a customer's new balance.
    Balance { customer: String, cents: u64 },
}

// One thread leaves the most CPU time to the system under test.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [system, run, rate, count] = &arguments[..] else {
        bail!("usage: logmill-load SYSTEM RUN PAYMENTS_PER_SECOND PAYMENTS");
    };
    let mut plan = Plan::new(run.parse()?, rate.parse()?, count.parse()?);
    let (event_sender, mut events) = mpsc::unbounded_channel();
    let clients = match system.as_str() {
        "logmill" => native::connect(&event_sender).await?,
        address => redis::connect(address, &event_sender).await?,
    };
    writeln!(std::io::stdout(), "ready")?;
    tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await??;

    let payments = std::mem::take(&mut plan.payments);
    let expected_events = payments.len() + plan.balance_count();
    let start = Instant::now();
    // The timers of the async runtime are rounded to milliseconds, which would send payments in bursts.
    std::thread::spawn(move || send_on_time(start, payments, &clients));

    let mut acks = Vec::new();
    let mut balances = Vec::new();
    for _ in 0..expected_events {
        let event = tokio::time::timeout(STALL_MAX, events.recv()).await;
        let (time, event) = event.ok().flatten().context("an ack or a balance is missing")??;
        match event {
            Event::Acknowledged(planned) => acks.push(time - (start + planned)),
            Event::Balance { customer, cents } => {
                let expected = plan.next_balance(&customer).context("a balance is surplus")?;
                ensure!(cents == expected.cents, "{customer} has {cents}, not {}", expected.cents);
                balances.push(time - (start + expected.planned));
            }
        }
    }
    let report = json!({"ack": percentiles(acks), "balance": percentiles(balances)});
    writeln!(std::io::stdout(), "{report}")?;
    Ok(())
}

fn send_on_time(start: Instant, payments: Vec<Payment>, clients: &[PaymentSender]) {
    for payment in payments {
        std::thread::sleep((start + payment.planned).saturating_duration_since(Instant::now()));
        // A connection that has ended has reported why.
        let _ = clients[payment.client].send(payment);
    }
}

fn percentiles(mut latencies: Vec<Duration>) -> Value {
    latencies.sort_unstable();
    let at = |per_mille: usize| latencies[latencies.len() * per_mille / 1000].as_secs_f64() * 1e3;
    json!({"p50": at(500), "p99": at(990), "p999": at(999)})
}

/// Runs the work of a connection in the background, and reports its failure.
fn spawn(events: &EventSender, work: impl Future<Output = Result<()>> + Send + 'static) {
    let events = events.clone();
    tokio::spawn(async move {
        if let Err(error) = work.await {
            // The run may have ended.
            let _ = events.send(Err(error));
        }
    });
}

fn report(events: &EventSender, event: Event) -> Result<()> {
    events.send(Ok((Instant::now(), event))).ok().context("the run has ended")
}
