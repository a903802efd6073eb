//! HAProxy in front of three brokers, with the configuration that the documentation recommends.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::{DataDir, repository, require, until};

const PAGE: &str = "broker/docs/operations/cluster.md";

/// A load balancer that stops when dropped. Its warnings go to the test's standard error.
#[derive(Debug)]
pub struct LoadBalancer {
    /// Its address for HTTP and SQS, without TLS.
    pub http: SocketAddr,
    /// Its address for Kafka's bootstrap.
    pub kafka: SocketAddr,
    /// Its address for AMQP.
    pub amqp: SocketAddr,
    _child: Child,
    _data: DataDir,
}

impl LoadBalancer {
    /// Starts it on an unused loopback address, for brokers with these HTTP and Kafka addresses, and
    /// with these AMQP addresses if they have any. Requires HAProxy.
    pub async fn start(
        host: Ipv4Addr,
        brokers: &[(SocketAddr, SocketAddr)],
        amqp_brokers: &[SocketAddr],
    ) -> Self {
        let listeners = [(); 3].map(|()| TcpListener::bind((host, 0)).unwrap());
        let [http, kafka, amqp] = listeners.map(|listener| listener.local_addr().unwrap());
        let data = DataDir::new();
        let path = data.path().join("haproxy.cfg");
        std::fs::write(&path, configuration([http, kafka, amqp], brokers, amqp_brokers)).unwrap();
        let mut command = Command::new(require("haproxy"));
        // In the foreground, and with a connection limit that does not depend on that of open files.
        command.args(["-db", "-n", "200", "-f"]).arg(path).kill_on_drop(true);
        let mut child = command.spawn().unwrap();
        for address in [http, kafka, amqp] {
            until("HAProxy listens", async || {
                assert_eq!(child.try_wait().unwrap(), None, "HAProxy has exited");
                TcpStream::connect(address).await.ok()
            })
            .await;
        }
        Self { http, kafka, amqp, _child: child, _data: data }
    }
}

/// The documented configuration with other addresses, and without the certificate.
fn configuration(
    [http, kafka, amqp]: [SocketAddr; 3],
    brokers: &[(SocketAddr, SocketAddr)],
    amqp_brokers: &[SocketAddr],
) -> String {
    let page = std::fs::read_to_string(repository().join(PAGE)).unwrap();
    let (_, rest) = page.split_once("```haproxy\n").expect("the page has a configuration");
    let mut text = rest.split_once("```").expect("the block ends").0.to_owned();
    let mut replace = |documented: &str, actual: &str| {
        assert!(text.contains(documented), "the configuration in {PAGE} lacks {documented:?}");
        text = text.replace(documented, actual);
    };
    replace("bind :7461 ssl crt /etc/haproxy/logmill.pem", &format!("bind {http}"));
    replace("bind :7462", &format!("bind {kafka}"));
    replace("bind :5672", &format!("bind {amqp}"));
    for (number, amqp) in (1..).zip(amqp_brokers) {
        replace(&format!("broker-{number}.example.com:5672"), &amqp.to_string());
    }
    for (number, (http, kafka)) in (1..).zip(brokers) {
        replace(&format!("broker-{number}.example.com:7461"), &http.to_string());
        replace(&format!("broker-{number}.example.com:7462"), &kafka.to_string());
    }
    // Without the listeners that the brokers do not have.
    text.split_inclusive('\n').filter(|line| !line.contains("example.com")).collect()
}
