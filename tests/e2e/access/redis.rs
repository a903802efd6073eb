//! The rows of Redis.

use logmill_tests::Connector;
use logmill_tests::redis::Connection;
use serde_json::Value;

use super::Access::Authenticated;
use super::fixture::Principal;
use super::{Outcome, Row, Statuses};

const STATUSES: Statuses =
    Statuses { allowed: "ok", foreign: "NOPERM", revoked: "WRONGPASS", anonymous: "WRONGPASS" };

pub(super) fn rows() -> Vec<Row> {
    let read = |line| row(line, "topic.open");
    let group = |line| row(line, "queue.open");
    vec![
        row("XADD acme.s 1-1 f acme-payload", "produce").audited_as(&["topic.declare"]),
        row("XADD acme.s * f v", "produce"),
        read("XDEL acme.s 9-9"),
        read("XTRIM acme.s MAXLEN 9"),
        read("XLEN acme.s"),
        read("XRANGE acme.s - +").shows("acme-payload"),
        read("XREVRANGE acme.s + -").shows("acme-payload"),
        read("XREAD STREAMS acme.s 0").shows("acme-payload"),
        read("XINFO STREAM acme.s").shows("acme-payload"),
        row("XGROUP CREATE acme.s g 0", "module.deploy").audited(),
        row("XREADGROUP GROUP g c STREAMS acme.s >", "queue.poll").shows("acme-payload"),
        group("XPENDING acme.s g"),
        group("XCLAIM acme.s g d 0 1-1").shows("acme-payload"),
        group("XAUTOCLAIM acme.s g d 0 0").shows("acme-payload"),
        group("XACK acme.s g 1-1"),
        row("MULTI, XADD acme.s * f v, EXEC", "produce"),
        group("MULTI, XACK acme.s g 1-1, EXEC"),
        read("MULTI, XDEL acme.s 9-9, EXEC"),
        read("MULTI, XRANGE acme.s - +, EXEC").shows("acme-payload"),
        group("XINFO GROUPS acme.s"),
        group("XGROUP DELCONSUMER acme.s g d"),
        row("XGROUP SETID acme.s g 0", "queue.seek").audited(),
        row("XGROUP DESTROY acme.s g", "module.delete").audited(),
        read("EXISTS acme.s"),
        row("KEYS *", "topic.ls").access(Authenticated).shows("acme.s"),
        row("SCAN 0 COUNT 1000", "topic.ls").access(Authenticated).shows("acme.s"),
        row("EXPIRE acme.s 9000", "topic.alter").audited(),
        row("EXPIRE acme.s 9999", "topic.alter"),
        read("TTL acme.s"),
        row("PERSIST acme.s", "topic.alter").audited(),
        row("DEL acme.s", "topic.delete").audited(),
        row("INFO", "").access(Authenticated),
    ]
}

/// The lookup of a stream precedes its use.
fn row(line: &'static str, operation: &str) -> Row {
    let name = format!("Redis {}", line.split([' ', ',']).next().unwrap());
    Row::new(name, super::Request::Redis(Request(line)), operation, STATUSES)
        .denied_as("topic.open")
}

/// Commands on a new connection, separated by commas.
pub(super) struct Request(pub(super) &'static str);

impl Request {
    pub(super) async fn send(&self, broker: &Connector, principal: &Principal) -> Outcome {
        let login = format!("AUTH {}", principal.token());
        let commands: Vec<&str> = [&*login].into_iter().chain(self.0.split(", ")).collect();
        let replies = Connection::anonymous(broker).await.pipeline(&commands).await;
        let status = replies.iter().find_map(first_error_code).unwrap_or("ok").to_owned();
        Outcome { status, text: replies.last().unwrap().to_string() }
    }
}

/// The code of the first error in a reply. The reply of `EXEC` is an array, whose items can be errors.
fn first_error_code(reply: &Value) -> Option<&str> {
    match reply {
        Value::Array(items) => items.iter().find_map(first_error_code),
        _ => reply.as_str()?.strip_prefix('-')?.split(' ').next(),
    }
}
