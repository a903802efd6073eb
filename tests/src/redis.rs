//! A small Redis client for tests. Replies are JSON values; an error is a string that starts with `-`.

use futures_util::future::BoxFuture;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::{Connector, within};

/// A connection that uses RESP2.
pub struct Connection(BufReader<TcpStream>);

/// Encodes a command whose arguments are separated by spaces.
#[must_use]
pub fn encode(line: &str) -> String {
    let words =
        Vec::from_iter(line.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len())));
    format!("*{}\r\n{}", words.len(), words.concat())
}

impl Connection {
    /// Connects without credentials.
    pub async fn anonymous(broker: &Connector) -> Self {
        let address =
            broker.connection().redis.as_deref().expect("the broker has a Redis listener");
        Self(BufReader::new(TcpStream::connect(address).await.unwrap()))
    }

    /// Connects with the token of `broker`.
    pub async fn open(broker: &Connector) -> Self {
        let mut connection = Self::anonymous(broker).await;
        assert_eq!(connection.call(&format!("AUTH {}", broker.token())).await, "OK");
        connection
    }

    /// Sends a command, and returns its reply.
    pub async fn call(&mut self, line: &str) -> Value {
        self.pipeline(&[line]).await.remove(0)
    }

    /// Like [`call`](Self::call); None if the broker has closed the connection.
    pub async fn try_call(&mut self, line: &str) -> Option<Value> {
        self.send(encode(line).as_bytes()).await.then_some(())?;
        self.reply().await
    }

    /// Sends all commands before it reads a reply.
    pub async fn pipeline(&mut self, lines: &[impl AsRef<str> + Sync]) -> Vec<Value> {
        let bytes: String = lines.iter().map(|line| encode(line.as_ref())).collect();
        assert!(self.send(bytes.as_bytes()).await, "the broker closed the connection");
        let mut replies = Vec::new();
        for _ in lines {
            replies.push(self.reply().await.expect("the broker closed the connection"));
        }
        replies
    }

    /// Sends any bytes. Returns false if the broker has closed the connection.
    pub async fn send(&mut self, bytes: &[u8]) -> bool {
        within("the broker reads the requests", self.0.write_all(bytes)).await.is_ok()
    }

    /// The next reply; None once the broker has closed the connection.
    pub async fn reply(&mut self) -> Option<Value> {
        within("the broker replies", self.read()).await
    }

    fn read(&mut self) -> BoxFuture<'_, Option<Value>> {
        Box::pin(async move {
            let mut line = String::new();
            self.0.read_line(&mut line).await.ok()?;
            let line = line.strip_suffix("\r\n")?;
            Some(match line.split_at(1) {
                ("$" | "*", "-1") => Value::Null,
                ("+", text) => text.into(),
                (":", number) => number.parse::<i64>().unwrap().into(),
                ("$", length) => {
                    let mut bytes = vec![0; length.parse::<usize>().unwrap() + 2];
                    self.0.read_exact(&mut bytes).await.ok()?;
                    String::from_utf8_lossy(&bytes[..bytes.len() - 2]).into()
                }
                ("*", count) => {
                    let mut items = Vec::new();
                    for _ in 0..count.parse().unwrap() {
                        items.push(self.read().await?);
                    }
                    items.into()
                }
                _ => line.into(),
            })
        })
    }
}
