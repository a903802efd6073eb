//! Calls respect the rate limit of a real receiver: nginx with `limit_req`.

use std::fs;
use std::net::{SocketAddr, TcpListener};

use logmill_tests::{Broker, DataDir, require, until};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use super::{deploy, pay};
use crate::PROGRAM;

#[tokio::test]
#[ignore = "needs nginx"]
async fn a_receiver_rejects_nothing_within_the_configured_rate_even_across_a_kill() {
    let nginx = Nginx::start(105).await;
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, nginx.address, "--http-rate 100/s").await;
    pay_many(&broker, 1000).await;
    broker.described("payer", |found| found.counts.done >= 400).await;
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    assert_eq!(broker.settled("payer").await.counts.done, 1000);
    assert_eq!(nginx.statuses().iter().filter(|status| *status != "200").count(), 0);
}

#[tokio::test]
#[ignore = "long; needs nginx"]
async fn long_running_without_a_setting_few_requests_are_rejected() {
    let nginx = Nginx::start(10).await;
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, nginx.address, "").await;
    pay_many(&broker, 500).await;
    for done in (100..=500).step_by(100) {
        broker.described("payer", |found| found.counts.done >= done).await;
    }
    let statuses = nginx.statuses();
    let rejected = statuses.iter().filter(|status| *status == "429").count();
    eprintln!("{rejected} of {} requests were rejected", statuses.len());
    assert!(rejected * 100 < statuses.len() * 15, "{rejected} of {}", statuses.len());
}

async fn pay_many(broker: &Broker, count: u64) {
    pay(broker, (0..count).map(|id| (format!("account-{id}"), format!("{id} 100")))).await;
}

/// An API that books each charge, or responds with 429. It stops when dropped.
struct Nginx {
    address: SocketAddr,
    data: DataDir,
    _child: Child,
}

impl Nginx {
    /// Allows this many requests per second, with a burst of one second.
    async fn start(rate: u32) -> Self {
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let data = DataDir::new();
        // `return` would respond before the limit applies, so `try_files` leads to it.
        let configuration = format!(
            "daemon off; master_process off; pid nginx.pid; error_log stderr crit;
            events {{}}
            http {{
                log_format status $status;
                access_log statuses.log status;
                client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
                limit_req_zone $server_port zone=api:1m rate={rate}r/s;
                limit_req_status 429;
                server {{
                    listen {address};
                    location / {{ limit_req zone=api burst={rate} nodelay; try_files /none @booked; }}
                    location @booked {{ return 200 100; }}
                }}
            }}"
        );
        fs::write(data.path().join("nginx.conf"), configuration).unwrap();
        let mut command = Command::new(require("nginx"));
        command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(data.path());
        let mut child = command.kill_on_drop(true).spawn().unwrap();
        until("nginx listens", async || {
            assert_eq!(child.try_wait().unwrap(), None, "nginx has exited");
            TcpStream::connect(address).await.ok()
        })
        .await;
        Self { address, data, _child: child }
    }

    /// The status of each response so far.
    fn statuses(&self) -> Vec<String> {
        let log = fs::read_to_string(self.data.path().join("statuses.log")).unwrap();
        log.lines().map(str::to_owned).collect()
    }
}
