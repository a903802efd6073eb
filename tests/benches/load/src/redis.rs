//! Sends the payments to the Redis stream `in`, and reads the balances from `out`. It speaks as much of
//! [RESP](https://redis.io/docs/latest/develop/reference/protocol-spec/) as `XADD` and `XREAD` need.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;

use crate::plan::Payment;
use crate::{CLIENTS, Event, EventSender, PaymentSender, report, spawn};

type Replies = BufReader<OwnedReadHalf>;

pub(crate) async fn connect(address: &str, events: &EventSender) -> Result<Vec<PaymentSender>> {
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        let (replies, requests) = open(address).await?;
        let (sender, payments) = mpsc::unbounded_channel();
        let (sent, pending) = mpsc::unbounded_channel();
        spawn(events, send_payments(requests, payments, sent));
        spawn(events, read_acks(replies, pending, events.clone()));
        clients.push(sender);
    }

    let (mut replies, mut requests) = open(address).await?;
    send(&mut requests, &["XREVRANGE", "out", "+", "-", "COUNT", "1"]).await?;
    let last_id = read_strings(&mut replies).await?.into_iter().next();
    let last_id = last_id.unwrap_or_else(|| "0".to_owned());
    spawn(events, read_balances(replies, requests, last_id, events.clone()));
    Ok(clients)
}

async fn open(address: &str) -> Result<(Replies, OwnedWriteHalf)> {
    let connection = TcpStream::connect(address).await?;
    connection.set_nodelay(true)?;
    let (replies, requests) = connection.into_split();
    Ok((BufReader::new(replies), requests))
}

/// Sends each payment without waiting for the previous reply, and passes its planned time to [`read_acks`].
async fn send_payments(
    mut requests: OwnedWriteHalf,
    mut payments: mpsc::UnboundedReceiver<Payment>,
    sent: mpsc::UnboundedSender<Duration>,
) -> Result<()> {
    while let Some(payment) = payments.recv().await {
        sent.send(payment.planned)?;
        send(&mut requests, &["XADD", "in", "*", "json", &payment.json]).await?;
    }
    // Closing it would make the server drop the replies that it has not sent.
    requests.forget();
    Ok(())
}

async fn read_acks(
    mut replies: Replies,
    mut pending: mpsc::UnboundedReceiver<Duration>,
    events: EventSender,
) -> Result<()> {
    while let Some(planned) = pending.recv().await {
        read_strings(&mut replies).await?;
        report(&events, Event::Acknowledged(planned))?;
    }
    Ok(())
}

/// Each entry has one field, which is named after the customer.
async fn read_balances(
    mut replies: Replies,
    mut requests: OwnedWriteHalf,
    mut last_id: String,
    events: EventSender,
) -> Result<()> {
    loop {
        send(&mut requests, &["XREAD", "BLOCK", "0", "STREAMS", "out", &last_id]).await?;
        let reply = read_strings(&mut replies).await?;
        let (_stream, entries) = reply.split_first().context("XREAD has returned nothing")?;
        for [id, customer, cents] in entries.as_chunks().0 {
            report(&events, Event::Balance { customer: customer.clone(), cents: cents.parse()? })?;
            last_id.clone_from(id);
        }
    }
}

async fn send(requests: &mut OwnedWriteHalf, command: &[&str]) -> Result<()> {
    let mut request = format!("*{}\r\n", command.len());
    for part in command {
        request += &format!("${}\r\n{part}\r\n", part.len());
    }
    Ok(requests.write_all(request.as_bytes()).await?)
}

/// Reads a reply that consists of nested arrays and of strings without line breaks. Returns the strings, in order.
async fn read_strings(replies: &mut Replies) -> Result<Vec<String>> {
    let mut strings = Vec::new();
    let mut missing = 1;
    while missing > 0 {
        missing -= 1;
        let line = read_line(replies).await?;
        match line.split_at_checked(1) {
            Some(("*", length)) => missing += length.parse::<usize>()?,
            Some(("$", _)) => strings.push(read_line(replies).await?),
            _ => bail!("Redis has replied {line:?}"),
        }
    }
    Ok(strings)
}

async fn read_line(replies: &mut Replies) -> Result<String> {
    let mut line = String::new();
    ensure!(replies.read_line(&mut line).await? > 0, "Redis has closed the connection");
    line.truncate(line.trim_end().len());
    Ok(line)
}
