//! Golden data with unfinished charges: what its generator (`tests/golden/effects.rs`) and its test
//! (`tests/e2e/golden/effects.rs`) share.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use super::Store;
use crate::{Broker, DataDir, Program, Receiver, Reply, START_TIME_VARIABLE, until};

/// The receiver of the charges. Its URL is in the log, so it has a loopback address of its own.
pub const RECEIVER: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 74, 60, 249)), 17460);

/// The name of the archive that a broker of format 31 has written with only this data.
pub const FORMAT_31: &str = "31-effects";

/// How long after the data was written it is finished, in milliseconds. Its timer is due by then.
const LATER_MS: u64 = 60_000;

/// Lets `program` finish a copy of the data at `path`. Only a test's broker has its clock set. Returns the
/// broker, and the idempotency key of each of its five charges by its body.
pub async fn finish(program: Program, path: &Path) -> (Broker, BTreeMap<String, String>) {
    let booked = Arc::new(|_: &_, _| Reply::Status(200, "", "100".to_owned()));
    let receiver = Receiver::start_at(RECEIVER, Arc::default(), booked).await;
    let time = std::fs::read_to_string(path.with_extension("time")).unwrap();
    let later = time.trim().parse::<u64>().unwrap() + LATER_MS;
    let log = DataDir::copy_of(path).copy_of_log();
    let mut setup = Store::Directory.setup(&log);
    setup.variables.push((START_TIME_VARIABLE.to_owned(), later.to_string()));
    let broker = Broker::start_with(program, setup).await;
    broker.run("clock accept --yes").await.ok();
    broker.run("module resume payer").await.ok();
    until("the dead letters are redriven", async || {
        broker.run("dlq redrive payer --accept repeated-calls").await.ok();
        (receiver.ledger.borrow().len() >= 5).then_some(())
    })
    .await;

    let requests = receiver.received(5).await;
    receiver.kill().await;
    let keys = requests.iter().map(|request| (request.body.clone(), request.key().to_owned()));
    (broker, keys.collect())
}
