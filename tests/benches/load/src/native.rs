//! Sends the payments to Logmill's topic `in` over QUIC, and reads the balances from `out`.

use anyhow::{Context as _, Result};
use logmill_client::{
    Client, ConnectOptions, Producer, Record, StartPosition, SubscribeOptions, Subscriber,
};
use tokio::sync::mpsc;

use crate::plan::Payment;
use crate::{CLIENTS, Event, EventSender, PaymentSender, report, spawn};

pub(crate) async fn connect(events: &EventSender) -> Result<Vec<PaymentSender>> {
    let options = ConnectOptions::discover(None)?;
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        let client = Client::connect(options.clone()).await?;
        let producer = client.producer("in".parse()?).await?;
        let (sender, payments) = mpsc::unbounded_channel();
        spawn(events, produce(producer, payments, events.clone()));
        clients.push(sender);
    }

    let balances = SubscribeOptions::new("out".parse()?).from(StartPosition::Latest);
    let subscriber = Client::connect(options).await?.subscribe(balances).await?;
    spawn(events, read_balances(subscriber, events.clone()));
    Ok(clients)
}

async fn produce(
    producer: Producer,
    mut payments: mpsc::UnboundedReceiver<Payment>,
    events: EventSender,
) -> Result<()> {
    while let Some(Payment { planned, customer, json, .. }) = payments.recv().await {
        let record =
            Record { key: Some(customer.into()), value: Some(json.into()), ..Record::default() };
        let delivery = producer.send(record).await?;
        let acks = events.clone();
        spawn(&events, async move {
            delivery.wait().await?;
            report(&acks, Event::Acknowledged(planned))
        });
    }
    // Dropping the producer could abandon its last payments.
    Ok(producer.flush().await?)
}

async fn read_balances(mut subscriber: Subscriber, events: EventSender) -> Result<()> {
    while let Some(consumed) = subscriber.next().await {
        let Record { key, value, .. } = consumed?.record;
        let customer = String::from_utf8(key.context("a balance has no key")?.into())?;
        let cents = serde_json::from_slice(&value.context("a balance has no value")?)?;
        report(&events, Event::Balance { customer, cents })?;
    }
    Ok(())
}
