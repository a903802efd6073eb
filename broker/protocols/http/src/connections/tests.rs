//! Tests of the limits on idle, silent and excess connections.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;

use super::*;
use logmill_service::admission::Admission;

async fn get(address: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn only_monitors_are_served_before_the_log_is_open() {
    let (_phase, phase) = watch::channel(logmill_service::Phase::Serving);
    let tasks = logmill_task::EssentialTasks::default();
    let renderer = logmill_sqs::NotificationRenderer::new(None);
    let server =
        super::super::HttpServer::open("127.0.0.1:0".parse().unwrap(), phase, &tasks, renderer);
    let server = server.await.unwrap();
    assert!(get(server.address, "/healthz").await.starts_with("HTTP/1.1 200"));
    let unready = get(server.address, "/readyz").await;
    assert!(unready.starts_with("HTTP/1.1 503"), "{unready}");
    assert!(unready.ends_with("not ready: the log is being recovered\n"), "{unready}");
    assert!(get(server.address, "/metrics").await.starts_with("HTTP/1.1 200"));
    let sqs = get(server.address, "/sqs").await;
    assert!(sqs.starts_with("HTTP/1.1 503"), "{sqs}");
    assert!(sqs.contains(r#""__type":"com.amazonaws.sqs#ServiceUnavailable""#), "{sqs}");
    assert!(get(server.address, "/nothing").await.starts_with("HTTP/1.1 404"));
    server.close().await;
}

const MOMENT: Duration = Duration::from_millis(20);
const LONG: Duration = Duration::from_secs(3600);

fn handshake(all: &Handshakes, max: usize) -> Handshake {
    Handshake::begin(all, [127, 0, 0, 1].into(), max)
}

#[tokio::test]
async fn visitor_times_out_or_is_evicted() {
    let all = Handshakes::default();
    visit(handshake(&all, 1), None, Slot::default(), MOMENT).await;
    let visit = || Box::pin(visit(handshake(&all, 2), None, Slot::default(), LONG));
    let first = visit();
    let mut second = visit();
    let _third = visit();
    first.await;
    assert!(timeout(MOMENT, &mut second).await.is_err(), "it is not the oldest");
    let _fourth = visit();
    second.await;
}

#[tokio::test]
async fn admitted_client_is_not_evicted() {
    let all = Handshakes::default();
    let slot = Slot::default();
    let mut client = Box::pin(visit(handshake(&all, 1), None, Arc::clone(&slot), MOMENT));
    let permit = Admission::new(2).admit(&Account::Operator([0; 32])).unwrap();
    slot.permit.set(permit).unwrap();
    assert!(timeout(2 * MOMENT, &mut client).await.is_err());
    visit(handshake(&all, 1), None, Slot::default(), MOMENT).await;
    assert!(timeout(MOMENT, &mut client).await.is_err());
}

#[tokio::test]
async fn only_requests_of_its_account_keep_a_connection_open() {
    let (_phase, phase) = watch::channel(logmill_service::Phase::Serving);
    let service = Service::new(16, 64 << 20, phase, None);
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    let origin = Origin { address, is_loopback: true, is_tls: false, hops: 0 };
    let connection = Connection::new(origin, Slot::default());
    for (token, is_closed) in [(1, false), (2, true), (1, false)] {
        *connection.renewed.lock() -= 2 * limits::HTTP_IDLE_TIMEOUT;
        assert!(connection.admit(&service, &Account::Operator([token; 32])).is_ok());
        let mut response = HeaderMap::new();
        connection.close_if_expired(&mut response, Instant::now());
        assert_eq!(response.contains_key(CONNECTION), is_closed);
    }
}
