//! Unmodified AMQP clients: Celery and pika. The scenarios are in the scripts.

use logmill_tests::{Broker, CommandResult, Setup, amqp, require_python};
use tokio::process::Command;

use crate::PROGRAM;

async fn run(client: &str, script: &str, scenario: &str) {
    let mut command = Command::new(require_python(client));
    let broker = Broker::start_with(PROGRAM, Setup::default().with_amqp()).await;
    let application = broker.with_token("app", "--allow admin").await;
    let url = format!("amqp://app:{}@{}", application.token(), amqp::address(&broker));
    command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/amqp_clients"));
    command.args(["-B", script]).env("BROKER", url).env("SCENARIO", scenario).kill_on_drop(true);
    CommandResult::run(&mut command, b"").await.ok();
}

#[tokio::test]
#[ignore = "needs Celery"]
async fn a_default_celery_worker_runs_tasks_with_retries_and_countdowns() {
    run("celery", "tasks.py", "defaults").await;
}

#[tokio::test]
#[ignore = "needs Celery"]
async fn celery_delays_tasks_in_a_chain_of_quorum_queues() {
    run("celery", "tasks.py", "delayed_delivery").await;
}

#[tokio::test]
#[ignore = "needs pika"]
async fn each_rpc_client_gets_its_replies_in_an_exclusive_queue() {
    run("pika", "patterns.py", "exclusive_reply_queue").await;
}

#[tokio::test]
#[ignore = "needs pika"]
async fn each_rpc_client_gets_its_replies_through_direct_reply_to() {
    run("pika", "patterns.py", "direct_reply_to").await;
}

#[tokio::test]
#[ignore = "needs pika"]
async fn a_rejected_message_returns_after_a_ttl_and_x_death_counts_the_rounds() {
    run("pika", "patterns.py", "ttl_retry").await;
}
