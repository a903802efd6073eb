//! A small Pub/Sub client for tests, over plaintext gRPC. All names are in the project `p`.

use std::convert::Infallible;

use bytes::{Buf as _, Bytes, BytesMut};
pub use googleapis_tonic_google_pubsub_v1::google::pubsub::v1 as api;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
pub use tonic::{Code, Status};

use crate::{Connector, within};

/// The full name of a topic.
#[must_use]
pub fn topic(id: &str) -> String {
    format!("projects/p/topics/{id}")
}

/// The full name of a subscription.
#[must_use]
pub fn subscription(id: &str) -> String {
    format!("projects/p/subscriptions/{id}")
}

/// A message with attributes.
#[must_use]
pub fn message(data: impl Into<Bytes>, attributes: &[(&str, &str)]) -> api::PubsubMessage {
    let attributes = attributes.iter().map(|(name, value)| ((*name).into(), (*value).into()));
    api::PubsubMessage { data: data.into(), attributes: attributes.collect(), ..Default::default() }
}

/// A message with the prefix of gRPC.
#[must_use]
pub fn frame(message: &impl Message) -> Bytes {
    let length = u32::try_from(message.encoded_len()).unwrap().to_be_bytes();
    [&[0][..], &length, &message.encode_to_vec()].concat().into()
}

/// A connection.
#[derive(Clone)]
pub struct Client {
    sender: SendRequest<BoxBody<Bytes, Infallible>>,
    /// The API key; empty for none.
    pub token: String,
}

/// A call whose request stream stays open.
pub struct Call {
    /// Sends the bytes of requests.
    pub requests: mpsc::Sender<Bytes>,
    body: Incoming,
    buffer: BytesMut,
}

impl Call {
    /// The next response, or the status at the end of the call.
    ///
    /// # Errors
    /// The status.
    pub async fn next<M: Message + Default>(&mut self) -> Result<M, Status> {
        Ok(M::decode(self.next_encoded().await?).unwrap())
    }

    /// Like [`next`](Self::next), without decoding it.
    ///
    /// # Errors
    /// The status.
    pub async fn next_encoded(&mut self) -> Result<Bytes, Status> {
        loop {
            if let [_, a, b, c, d, ref rest @ ..] = *self.buffer
                && let length = u32::from_be_bytes([a, b, c, d]) as usize
                && rest.len() >= length
            {
                self.buffer.advance(5);
                return Ok(self.buffer.split_to(length).freeze());
            }
            let frame = within("the broker responds", self.body.frame()).await;
            let frame = frame.and_then(Result::ok).ok_or_else(|| Status::unavailable("closed"))?;
            match frame.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(frame) => {
                    return Err(Status::from_header_map(frame.trailers_ref().unwrap()).unwrap());
                }
            }
        }
    }
}

impl Client {
    /// Connects with the token of `broker`.
    pub async fn open(broker: &Connector) -> Self {
        let address =
            broker.connection().pubsub.as_deref().expect("the broker has a Pub/Sub listener");
        Self::open_at(broker, address).await
    }

    /// Like [`open`](Self::open), through a relay at this address.
    pub async fn open_at(broker: &Connector, address: &str) -> Self {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let (sender, connection) =
            handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        Self { sender, token: broker.token().to_owned() }
    }

    /// Starts a call such as `Publisher/Publish` with these bytes, and waits for the headers of its response.
    ///
    /// # Errors
    /// Its status, if it ends without a response.
    pub async fn start(&self, method: &str, first: Bytes) -> Result<Call, Status> {
        let (requests, mut queued) = mpsc::channel(1);
        requests.send(first).await.unwrap();
        let frames = futures_util::stream::poll_fn(move |cx| {
            queued.poll_recv(cx).map(|bytes| bytes.map(|bytes| Ok(Frame::data(bytes))))
        });
        let request = hyper::Request::post(format!("http://broker/google.pubsub.v1.{method}"))
            .header("content-type", "application/grpc")
            .header("x-goog-api-key", &self.token)
            .body(StreamBody::new(frames).boxed());
        let response =
            within("the broker responds", self.sender.clone().send_request(request.unwrap())).await;
        let (head, body) =
            response.map_err(|error| Status::unavailable(error.to_string()))?.into_parts();
        Status::from_header_map(&head.headers)
            .map_or_else(|| Ok(Call { requests, body, buffer: BytesMut::new() }), Err)
    }

    /// Makes a unary call.
    ///
    /// # Errors
    /// Its status.
    pub async fn call<M: Message + Default>(
        &self,
        method: &str,
        request: impl Message,
    ) -> Result<M, Status> {
        self.start(method, frame(&request)).await?.next().await
    }

    /// Creates a topic.
    pub async fn create_topic(&self, id: &str) {
        let request = api::Topic { name: topic(id), ..Default::default() };
        self.call::<()>("Publisher/CreateTopic", request).await.unwrap();
    }

    /// Creates a subscription with the other `settings`.
    pub async fn subscribe(&self, id: &str, topic_id: &str, settings: api::Subscription) {
        let request =
            api::Subscription { name: subscription(id), topic: topic(topic_id), ..settings };
        self.call::<()>("Subscriber/CreateSubscription", request).await.unwrap();
    }

    /// Returns the IDs of the messages.
    ///
    /// # Errors
    /// The status of the call.
    pub async fn publish(
        &self,
        id: &str,
        messages: Vec<api::PubsubMessage>,
    ) -> Result<Vec<String>, Status> {
        let request = api::PublishRequest { topic: topic(id), messages };
        Ok(self.call::<api::PublishResponse>("Publisher/Publish", request).await?.message_ids)
    }

    /// Pulls until it has this many messages.
    pub async fn pull(&self, id: &str, count: usize) -> Vec<api::ReceivedMessage> {
        let pulling = async {
            let mut all = Vec::new();
            while all.len() < count {
                let max_messages = i32::try_from(count - all.len()).unwrap();
                let request = api::PullRequest {
                    subscription: subscription(id),
                    max_messages,
                    ..Default::default()
                };
                let response: api::PullResponse =
                    self.call("Subscriber/Pull", request).await.unwrap();
                all.extend(response.received_messages);
            }
            all
        };
        within("the messages arrive", pulling).await
    }

    /// Acknowledges messages, or gives them a deadline in seconds.
    ///
    /// # Errors
    /// The status of the call.
    pub async fn settle(
        &self,
        id: &str,
        received: &[api::ReceivedMessage],
        deadline: Option<i32>,
    ) -> Result<(), Status> {
        let (subscription, ack_ids) =
            (subscription(id), received.iter().map(|it| it.ack_id.clone()).collect());
        match deadline {
            None => {
                self.call(
                    "Subscriber/Acknowledge",
                    api::AcknowledgeRequest { subscription, ack_ids },
                )
                .await
            }
            Some(ack_deadline_seconds) => {
                let request =
                    api::ModifyAckDeadlineRequest { subscription, ack_ids, ack_deadline_seconds };
                self.call("Subscriber/ModifyAckDeadline", request).await
            }
        }
    }
}
