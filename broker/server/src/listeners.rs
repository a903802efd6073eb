//! The table of the protocols that have a TCP port of their own.

use std::net::SocketAddr;
use std::sync::Arc;

use logmill_kafka::split_host;
use logmill_model::ReaderNaming;
use logmill_pubsub::PushFormatFactory;
use logmill_service::{Service, WebhookFormatFactory};
use logmill_sns::SubscriberFormatFactory;
use logmill_sqs::NotificationRenderer;
use logmill_task::TaskFuture;
use logmill_wire::Protocol;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::{Config, Error, ListenAddress};

type Tls = watch::Receiver<Arc<rustls::ServerConfig>>;

/// Describes how to configure and start the TCP listener of one protocol.
pub(crate) struct Listener {
    pub(crate) protocol: Protocol,
    /// The name of the listener's task in log messages.
    pub(crate) task: &'static str,
    /// Reads the listener's address from the settings.
    pub(crate) address: fn(&Config) -> ListenAddress,
    /// Returns the future that accepts connections on a bound socket until the process stops.
    pub(crate) serve: fn(&Config, Arc<Service>, TcpListener, Tls) -> TaskFuture<'static, ()>,
}

pub(crate) const LISTENERS: &[Listener] = &[
    Listener {
        protocol: Protocol::Kafka,
        task: "Kafka listener",
        address: |config| config.kafka,
        serve: |config, service, socket, tls| {
            let advertised = config.kafka_advertise.as_deref().and_then(split_host);
            logmill_kafka::serve(service, socket, tls, advertised)
        },
    },
    Listener {
        protocol: Protocol::Amqp,
        task: "AMQP listener",
        address: |config| config.amqp,
        serve: |_, service, socket, tls| logmill_amqp::serve(service, socket, tls),
    },
    Listener {
        protocol: Protocol::PubSub,
        task: "Pub/Sub listener",
        address: |config| config.pubsub,
        serve: |_, service, socket, tls| logmill_pubsub::serve(service, socket, tls),
    },
    Listener {
        protocol: Protocol::Redis,
        task: "Redis listener",
        address: |config| config.redis,
        serve: |_, service, socket, tls| logmill_redis::serve(service, socket, tls),
    },
];

/// The request formats of the webhooks that implement Pub/Sub push subscriptions and SNS HTTP
/// subscriptions. Those webhooks run even while their protocol's listener is off.
pub(crate) fn webhook_formats(
    renderer: &NotificationRenderer,
) -> Vec<Arc<dyn WebhookFormatFactory>> {
    vec![Arc::new(PushFormatFactory), Arc::new(SubscriberFormatFactory::new(renderer.clone()))]
}

/// The rules by which protocols name the queues behind their subscriptions and consumer groups.
/// Those names are protected even while the protocol's listener is off.
pub(crate) const READER_NAMINGS: &[ReaderNaming] =
    &[logmill_pubsub::SUBSCRIPTION_NAMING, logmill_redis::GROUP_NAMING];

/// An enabled listener whose socket is bound.
pub(crate) struct BoundListener {
    pub(crate) listener: &'static Listener,
    pub(crate) socket: TcpListener,
    /// The socket's address, with the real port if 0 was requested.
    pub(crate) address: SocketAddr,
}

/// Binds the sockets of all enabled listeners.
pub(crate) fn bind(config: &Config) -> Result<Vec<BoundListener>, Error> {
    let mut all = Vec::new();
    for listener in LISTENERS {
        let Some(address) = (listener.address)(config).address() else { continue };
        let listen_error = |cause| Error::Listen { address, cause };
        let socket = logmill_service::tcp::bind(address).map_err(listen_error)?;
        let address = socket.local_addr().map_err(listen_error)?;
        all.push(BoundListener { listener, socket, address });
    }
    Ok(all)
}
