//! A minimal HTTP client that can also send invalid requests.

use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::{Connector, within};

/// An HTTP response.
#[derive(Debug, Clone)]
pub struct HttpResponse {
    /// Its status.
    pub status: u16,
    /// Its status line and headers.
    pub head: String,
    /// Its body.
    pub body: String,
}

impl HttpResponse {
    /// The text of the first XML element with this name.
    #[must_use]
    #[track_caller]
    pub fn element(&self, name: &str) -> &str {
        let rest = self.body.split_once(&format!("<{name}>")).map(|(_, rest)| rest);
        let text = rest.and_then(|rest| rest.split('<').next());
        assert!(text.is_some(), "no element {name} in {}", self.body);
        text.unwrap_or_default()
    }

    /// Checks the status, and parses each line of the body as JSON.
    #[track_caller]
    #[must_use]
    pub fn json<T: DeserializeOwned>(&self, status: u16) -> Vec<T> {
        assert_eq!(self.status, status, "{self:?}");
        self.body.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Checks status and text of an error.
    #[track_caller]
    pub fn rejected(&self, status: u16, expected: &str) {
        assert_eq!(self.status, status, "{self:?}");
        assert!(self.body.contains(expected), "the body does not contain {expected:?}: {self:?}");
    }
}

/// Returns status and body of `GET path`.
pub async fn get(broker: &Connector, path: &str) -> (u16, String) {
    let response = http(broker, &format!("GET {path}"), &[], b"").await;
    (response.status, response.body)
}

/// Returns all metrics, with the connector's token.
pub async fn scrape(broker: &Connector) -> String {
    let bearer = format!("Bearer {}", broker.token());
    let response = http(broker, "GET /metrics", &[("authorization", &bearer)], b"").await;
    assert_eq!(response.status, 200, "{response:?}");
    response.body
}

/// The value of a series such as `name{label="value"}`; 0 if it does not exist.
pub async fn metric(broker: &Connector, series: &str) -> u64 {
    let text = scrape(broker).await;
    text.lines()
        .find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
        .unwrap_or(0)
}

/// Sends a request to the SQS API with the connector's token.
pub async fn sqs(broker: &Connector, operation: &str, body: &Value) -> HttpResponse {
    let target = format!("AmazonSQS.{operation}");
    let bearer = format!("Bearer {}", broker.token());
    let headers = [("x-amz-target", target.as_str()), ("authorization", &bearer)];
    http(broker, "POST /sqs", &headers, body.to_string().as_bytes()).await
}

/// The body of a request to the SNS API.
#[must_use]
pub fn form(action: &str, parameters: &[(&str, &str)]) -> String {
    let mut form = form_urlencoded::Serializer::new(String::new());
    form.append_pair("Action", action).extend_pairs(parameters).finish()
}

/// Sends a request, such as `GET /healthz`, with these headers. `host` and `content-length` are added if they are missing.
pub async fn http(
    broker: &Connector,
    request: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> HttpResponse {
    let address = broker.connection().http.as_ref().expect("the broker speaks HTTP");
    http_at(address, request, headers, body).await
}

/// Like [`http`], for an address such as that of a load balancer.
pub async fn http_at(
    address: &str,
    request: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> HttpResponse {
    let has = |name: &str| headers.iter().any(|(key, _)| *key == name);
    let mut head = format!("{request} HTTP/1.1\r\nconnection: close\r\n");
    if !has("host") {
        head += &format!("host: {address}\r\n");
    }
    if !has("content-length") && !has("transfer-encoding") {
        head += &format!("content-length: {}\r\n", body.len());
    }
    headers.iter().for_each(|(name, value)| head += &format!("{name}: {value}\r\n"));
    let exchange = async {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let (mut reader, mut writer) = stream.split();
        let send = async {
            // Fails if the broker rejects the request before reading the body.
            let _ = writer.write_all(format!("{head}\r\n").as_bytes()).await;
            let _ = writer.write_all(body).await;
        };
        let mut response = Vec::new();
        let receive = async {
            // In that case the response precedes the connection reset.
            let _ = reader.read_to_end(&mut response).await;
        };
        tokio::join!(send, receive);
        String::from_utf8(response).unwrap()
    };
    let response = within("an HTTP response", exchange).await;
    let (head, body) = response.split_once("\r\n\r\n").expect("a head and a body");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    HttpResponse { status: status.expect("a status"), head: head.to_owned(), body: body.to_owned() }
}
