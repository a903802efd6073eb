//! Authentication, heartbeats and blocked connections.

use std::time::Duration;

use logmill_tests::amqp::{
    AMQPFrame, AMQPValue, Connection, Event, Login, OPERATOR, Scope, basic, connection, consumer,
    durable, persistent, route,
};
use logmill_tests::{Broker, DataDir, pause, within};

use super::{enqueue, start};
use crate::PROGRAM;
use crate::e2e::disk_full;

#[tokio::test]
async fn a_client_may_write_its_buffered_frames_after_it_has_closed_the_connection() {
    let (_broker, mut client) = start().await;
    client.writer.method(0, connection::Close { reply_code: 200, ..Default::default() });
    client.next::<connection::CloseOk>().await.unwrap();
    for _ in 0..100 {
        client.writer.frame(&AMQPFrame::Body(1, vec![0; 4096]));
        client.writer.flush().await.unwrap();
    }
}

#[tokio::test]
async fn a_connection_needs_a_token_and_closes_when_that_is_revoked() {
    let (broker, mut operator) = start().await;
    let capabilities = operator.server_properties.inner()["capabilities"].as_field_table().unwrap();
    for name in [
        "publisher_confirms",
        "exchange_exchange_bindings",
        "basic.nack",
        "consumer_cancel_notify",
        "connection.blocked",
        "authentication_failure_close",
        "per_consumer_qos",
        "direct_reply_to",
    ] {
        assert_eq!(capabilities.inner().get(name), Some(&AMQPValue::Boolean(true)), "{name}");
    }

    let app = broker.with_token("app", "--allow consume").await;
    let login = Login::from_connector(&app, "app");
    for (user, password) in [("guest", "guest"), ("app", ""), ("other", app.token())] {
        let closed = Login::new(&login.address, user, password).connect().await.unwrap_err();
        assert_eq!((closed.scope, closed.code), (Scope::Connection, 403), "{user}: {closed:?}");
    }

    operator.call(durable("q", &[])).await;
    enqueue(&mut operator, "q", &["held"]).await;
    let mut idle = login.connect().await.unwrap();
    let mut busy = login.connect().await.unwrap();
    busy.call(consumer("q")).await;
    busy.message().await;
    broker.run("token revoke app --yes").await.ok();
    enqueue(&mut operator, "q", &["hidden"]).await;
    for client in [&mut idle, &mut busy] {
        assert_eq!(client.closed().await.scope, Scope::Connection);
        assert!(client.received().is_empty());
    }
    let mut returned = [operator.get("q").await, operator.get("q").await];
    returned.sort_by(|first, second| first.body.cmp(&second.body));
    assert_eq!((returned[0].text(), returned[0].redelivered), ("held", true));
    assert_eq!(login.connect().await.unwrap_err().code, 403);

    broker.send_sigterm();
    let closed = operator.closed().await;
    assert_eq!((closed.scope, closed.code), (Scope::Connection, 320), "{closed:?}");
}

#[tokio::test]
async fn heartbeats_keep_a_connection_and_silence_closes_it() {
    let (broker, mut unmonitored) = start().await;
    unmonitored.call(durable("q", &[])).await;
    enqueue(&mut unmonitored, "q", &["held"]).await;
    let login = Login { heartbeat: 2, ..Login::from_connector(&broker, OPERATOR) };
    let mut alive = login.connect().await.unwrap();
    let silence = Box::pin(async {
        let mut silent = login.connect().await.unwrap();
        silent.get("q").await;
        let mut heartbeats = 0;
        while let Ok(event) = silent.reader.event().await {
            heartbeats += usize::from(matches!(event, Event::Heartbeat));
        }
        heartbeats
    });
    let beat = async {
        while alive.writer.flush().await.is_ok() {
            pause(Duration::from_millis(200)).await;
            alive.writer.frame(&AMQPFrame::Heartbeat);
        }
    };
    tokio::select! {
        heartbeats = within("the silent connection closes", silence) => assert!(heartbeats > 0),
        () = beat => panic!("the connection with heartbeats has ended"),
    }
    assert!(alive.get("q").await.redelivered);
    enqueue(&mut unmonitored, "q", &["still connected"]).await;
}

#[tokio::test]
#[ignore = "needs the permission to mount"]
async fn a_full_disk_blocks_publishers_but_not_consumers() {
    let data = DataDir::on_small_disk(disk_full::DISK_BYTES);
    let broker = Broker::start_with(PROGRAM, disk_full::setup(&data).with_amqp()).await;
    let mut publisher = Connection::open(&broker).await;
    publisher.call(durable("q", &[])).await;
    enqueue(&mut publisher, "q", &["before"]).await;
    broker.create_topic("big", 1).await;
    Box::pin(disk_full::fill(&broker, "big")).await;

    for body in [b"1", b"2"] {
        publisher.writer.publish(publisher.channel, route("", "q"), persistent(), body);
    }
    let reason = publisher.next::<connection::Blocked>().await.unwrap().reason;
    assert!(reason.as_str().contains("disk"), "{reason}");
    let mut reader = Connection::open(&broker).await;
    assert_eq!(reader.drain("q").await, ["before"]);

    broker.run("topic delete big --yes").await.ok();
    publisher.next::<connection::Unblocked>().await.unwrap();
    while publisher.next::<basic::Ack>().await.unwrap().delivery_tag < 3 {}
    assert_eq!(reader.drain("q").await, ["1", "2"]);
}

#[tokio::test]
async fn a_frame_of_the_handshake_has_at_most_4_kib() {
    let (broker, _client) = start().await;
    let login = Login { password: "x".repeat(5000), ..Login::from_connector(&broker, OPERATOR) };
    let closed = login.connect().await.unwrap_err();
    assert_eq!((closed.scope, closed.code), (Scope::Connection, 501), "{closed:?}");
}
