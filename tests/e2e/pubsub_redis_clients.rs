//! Unmodified clients of Pub/Sub and Redis, over TLS. The scenarios are in the scripts.

use logmill_tests::{Broker, CommandResult, Setup, repository, require, require_python};
use tokio::process::Command;

use super::network::Operator;
use crate::PROGRAM;

async fn run(mut command: Command, script: &str) {
    let operator = Operator::new();
    let mut setup = Setup::default().with_pubsub_and_redis();
    for (flag, file) in [("--tls-cert", "broker.pem"), ("--tls-key", "broker.key")] {
        setup.flags.extend([flag.to_owned(), operator.path(file)]);
    }
    let broker = Broker::start_with(PROGRAM, setup).await;
    let application = broker.with_token("app", "--allow admin").await;
    let port =
        |address: &Option<String>| address.as_ref().unwrap().rsplit_once(':').unwrap().1.to_owned();
    command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/pubsub_redis_clients"));
    command.arg(script).kill_on_drop(true).envs([
        ("PUBSUB_PORT", port(&broker.connection().pubsub)),
        ("REDIS_PORT", port(&broker.connection().redis)),
        ("TOKEN", application.token().to_owned()),
        ("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", operator.path("ca.pem")),
        ("NODE_EXTRA_CA_CERTS", operator.path("ca.pem")),
        ("PYTHONDONTWRITEBYTECODE", "1".to_owned()),
    ]);
    command.env("NODE_PATH", repository().join("target/tools/node/node_modules"));
    CommandResult::run(&mut command, b"").await.ok();
}

#[tokio::test]
#[ignore = "needs google-cloud-pubsub"]
async fn the_python_client_of_pubsub_gets_ordered_exactly_once_and_pushed_messages() {
    run(Command::new(require_python("google")), "google_pubsub.py").await;
}

#[tokio::test]
#[ignore = "needs FastStream and walrus"]
async fn faststream_claims_idle_entries_and_walrus_uses_groups() {
    run(Command::new(require_python("walrus")), "frameworks.py").await;
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn ioredis_node_redis_and_the_node_client_of_pubsub_work() {
    run(Command::new(require("node")), "clients.cjs").await;
}
