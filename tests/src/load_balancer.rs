//! HAProxy in front of three brokers, with the configuration that the documentation recommends.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::{Broker, DataDir, repository, require, until};

const PAGE: &str = "broker/docs/operations/cluster.md";
const CONFIGURATION_FILE: &str = "haproxy.cfg";

/// A load balancer that stops when dropped. Its warnings go to the test's standard error.
#[derive(Debug)]
pub struct LoadBalancer {
    /// Its address for HTTP and SQS, without TLS.
    pub http: SocketAddr,
    /// Its address for Kafka's bootstrap.
    pub kafka: SocketAddr,
    /// Its address for AMQP.
    pub amqp: SocketAddr,
    child: Child,
    data: DataDir,
}

impl LoadBalancer {
    /// Starts it on an unused loopback address, in front of these brokers. Requires HAProxy.
    pub async fn for_brokers<'a>(
        host: Ipv4Addr,
        brokers: impl IntoIterator<Item = &'a Broker>,
    ) -> Self {
        let parse = |address: &Option<String>| Some(address.as_ref()?.parse().unwrap());
        let (mut addresses, mut amqp) = (Vec::new(), Vec::new());
        for file in brokers.into_iter().map(|broker| broker.connection()) {
            addresses.push((parse(&file.http).unwrap(), parse(&file.kafka).unwrap()));
            amqp.extend(parse(&file.amqp));
        }
        Self::start(host, &addresses, &amqp).await
    }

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
        let text = configuration([http, kafka, amqp], brokers, amqp_brokers);
        std::fs::write(data.path().join(CONFIGURATION_FILE), text).unwrap();
        Self { http, kafka, amqp, child: spawn(&data, [http, kafka, amqp]).await, data }
    }

    /// Kills it, which breaks all its connections, and starts it again.
    pub async fn restart(&mut self) {
        self.child.kill().await.unwrap();
        self.child = spawn(&self.data, [self.http, self.kafka, self.amqp]).await;
    }
}

/// Starts HAProxy with the configuration in `data`, and waits until it listens on its addresses.
async fn spawn(data: &DataDir, addresses: [SocketAddr; 3]) -> Child {
    let mut command = Command::new(require("haproxy"));
    // In the foreground, and with a connection limit that does not depend on that of open files.
    command.args(["-db", "-n", "200", "-f"]).arg(data.path().join(CONFIGURATION_FILE));
    let mut child = command.kill_on_drop(true).spawn().unwrap();
    for address in addresses {
        until("HAProxy listens", async || {
            assert_eq!(child.try_wait().unwrap(), None, "HAProxy has exited");
            TcpStream::connect(address).await.ok()
        })
        .await;
    }
    child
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
