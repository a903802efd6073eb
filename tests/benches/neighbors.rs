//! Latency and throughput of a client while noisy neighbors overload the broker.
//!
//! ```text
//! cargo bench -p logmill-benches --bench neighbors
//! ```
//!
//! A client sends single records through a small consumer at a quarter of its peak rate: before,
//! during and after each attack. Attackers run at the lowest priority. Prints the medians of five
//! rounds, each with a new broker. `LOGMILL_BENCH_ATTACK` selects one attack by number, and
//! `LOGMILL_BENCH_ROUNDS` sets the number of rounds.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::io::Write as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use logmill_benches::measure;
use logmill_tests::{Attack, Broker, Connector, Neighbor, Program, pause};
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;
use tokio::task::JoinSet;

const PROGRAM: Program = Program::new(env!("CARGO_BIN_EXE_logmill-bench-broker"));
/// How long each measurement lasts.
const MEASURE_TIME: Duration = Duration::from_secs(1);
/// Delay between the end of the attack and the last measurement.
const RECOVERY: Duration = Duration::from_secs(2);

/// Passes the path of the broker's connection file to the attacker process.
const ATTACKED: &str = "LOGMILL_BENCH_ATTACKED";

fn main() {
    let only = usize::try_from(measure::setting("LOGMILL_BENCH_ATTACK", 99)).unwrap();
    if let Some(path) = std::env::var_os(ATTACKED) {
        rustix::process::nice(19).unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        return runtime.block_on(attack(Attack::ALL.get(only).copied(), path.as_ref()));
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let rounds = measure::setting("LOGMILL_BENCH_ROUNDS", 5);
    let mut out = std::io::stdout().lock();
    writeln!(
        out,
        "             kept  |  ack p99 ms            |  output p99 ms         | pause | peak"
    )
    .unwrap();
    writeln!(out, "      rate      %  | before  during   after | before  during   after |    ms |   MB   attack").unwrap();
    for number in 0..=Attack::ALL.len() {
        if only != 99 && only != number {
            continue;
        }
        let rounds: Vec<Vec<f64>> = (0..rounds).map(|_| runtime.block_on(round(number))).collect();
        let medians = (0..rounds[0].len()).map(|column| {
            let values: Vec<f64> = rounds.iter().map(|round| round[column]).collect();
            measure::median_and_range(&values)[0]
        });
        for (median, width) in medians.zip([10, 6, 9, 7, 7, 9, 7, 7, 8, 7]) {
            let digits = usize::from(width < 10 && median < 100.0);
            write!(out, "{median:width$.digits$} ").unwrap();
        }
        let attack = Attack::ALL.get(number).map(|attack| format!("{attack:?}"));
        writeln!(out, "  {}", attack.as_deref().unwrap_or("None: cores are busy")).unwrap();
        out.flush().unwrap();
    }
}

/// Attacks until stdin is closed. With no attack, only burns CPU, as a baseline for this machine.
async fn attack(attack: Option<Attack>, connection_file: &Path) {
    let mut _attacking = JoinSet::new();
    match attack {
        Some(attack) => _attacking = attack.start(&Connector::new(PROGRAM, connection_file)).await,
        None => {
            for _ in 0..std::thread::available_parallelism().unwrap().get() {
                std::thread::spawn(|| {
                    loop {
                        std::hint::spin_loop()
                    }
                });
            }
        }
    }
    std::io::stdout().write_all(b"\n").unwrap();
    let _ = tokio::io::stdin().read_u8().await;
    std::process::exit(0);
}

/// The columns of one round.
async fn round(number: usize) -> Vec<f64> {
    let attack = Attack::ALL.get(number);
    let broker = Broker::start(PROGRAM).await;
    let mut neighbor = Neighbor::new(&broker).await;
    if let Some(attack) = attack {
        attack.prepare(&broker).await;
    }
    neighbor.send_steadily(None, MEASURE_TIME / 2).await;
    let (_, peak) = neighbor.send_steadily(None, MEASURE_TIME).await;
    let rate = Some(peak / 4.0);
    let before = neighbor.send_steadily(rate, MEASURE_TIME).await;
    let mut attacker = Command::new(std::env::current_exe().unwrap())
        .env("LOGMILL_BENCH_ATTACK", number.to_string())
        .env(ATTACKED, &broker.connection().path)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    attacker.stdout.take().unwrap().read_u8().await.unwrap();
    pause(Duration::from_secs(1)).await;
    let during = neighbor.send_steadily(rate, MEASURE_TIME).await;
    let pauses = neighbor.pause_consumer(20).await;
    drop(attacker.stdin.take());
    attacker.wait().await.unwrap();
    if let Some(attack) = attack {
        attack.end(&broker).await;
    }
    pause(RECOVERY).await;
    let after = neighbor.send_steadily(rate, MEASURE_TIME).await;
    let p99 = |sorted: &[Duration]| sorted[sorted.len() * 99 / 100].as_secs_f64() * 1000.0;
    let all = [before.0, during.0, after.0];
    let mut columns = vec![peak / 4.0, during.1 / before.1 * 100.0];
    columns.extend(all.iter().map(|phase| p99(&phase.acks)));
    columns.extend(all.iter().map(|phase| p99(&phase.outputs)));
    columns.extend([p99(&pauses), broker.peak_memory() as f64 / 1e6]);
    columns
}
