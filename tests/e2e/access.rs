//! Authorization, the audit log and quotas, through every protocol.
//!
//! The table has a [`Row`] for each operation of each protocol. To add one, edit the protocol's file.

mod amqp;
mod audit;
mod client_errors;
mod console;
mod coverage;
mod fixture;
mod grants;
mod http;
mod kafka;
mod pubsub;
mod quic;
mod quotas;
mod redis;
mod revocation;
mod sns;
mod sqs;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use logmill_tests::{Connector, get};
use logmill_wire::{AuditEntry, AuditQuery, Protocol, ops};

use self::fixture::{FOREIGN, Fixture, OWN, Principal};

/// The denials that the broker logs per principal, protocol, operation and minute.
const DENIALS_MAX: usize = 5;
/// Denials are logged in the background. Only a failing row waits this long.
const DENIAL_WAIT: Duration = Duration::from_secs(10);
/// The table stops at this many mismatches, since each may have waited for a denial.
const MISMATCHES_MAX: usize = 20;

#[tokio::test]
async fn every_operation_of_every_protocol_is_authorized_audited_and_counted() {
    let fixture = Fixture::start().await;
    let mut table = Table::new(&fixture).await;
    table.run(Protocol::Http, http::rows()).await;
    let kafka_rows = kafka::rows(&fixture).await.into_iter().chain(kafka::admin_rows());
    let kafka_rows = kafka_rows.chain(kafka::transaction_rows(&fixture).await);
    table.run(Protocol::Kafka, kafka_rows.collect()).await;
    table.run(Protocol::Sqs, sqs::rows(&fixture).await).await;
    table.run(Protocol::Sns, sns::rows(&fixture).await).await;
    table.run(Protocol::Console, console::rows(&fixture).await).await;
    table.run(Protocol::Quic, quic::rows(&fixture).await).await;
    table.run(Protocol::Amqp, amqp::rows(&fixture).await).await;
    table.run(Protocol::PubSub, pubsub::rows(&fixture).await).await;
    table.run(Protocol::Redis, redis::rows()).await;
    let missing = coverage::missing(&fixture.broker, &table.covered).await;
    table.mismatches.extend(missing.iter().map(|name| format!("{name}: it has no row")));
    assert!(table.mismatches.is_empty(), "{}", table.mismatches.join("\n"));
}

/// A request about the resources of the tenant [`OWN`], and the expected results.
struct Row {
    /// The entries of [`coverage`] that it covers. The first one names the row.
    covers: Vec<String>,
    request: Request,
    access: Access,
    /// The protocol's status for each role.
    statuses: Statuses,
    /// The operation in the metrics, if it is counted.
    operation: Option<String>,
    /// The operation that the foreign tenant is denied.
    denied: Option<String>,
    /// The allowed principal's result in the metrics and the audit log.
    result: &'static str,
    /// The allowed principal's audit entries.
    audited: Vec<String>,
    /// Text in the allowed principal's response.
    shows: &'static str,
}

enum Request {
    Quic(quic::Request),
    Http(http::Request),
    Kafka(kafka::Request),
    Amqp(amqp::Request),
    Sqs(sqs::Request),
    Sns(sns::Request),
    PubSub(pubsub::Request),
    Redis(redis::Request),
}

/// The principals that may run a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    /// Administrators of the broker.
    Administrator,
    /// The tenant that owns the resource.
    Owner,
    /// Every tenant. The response is filtered.
    Authenticated,
    /// Every client.
    Public,
    /// Tokens that may monitor the broker. A client without a token gets a response without names.
    Monitor,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Anonymous,
    Revoked,
    Foreign,
    Allowed,
}

#[derive(Clone, Copy)]
struct Statuses {
    allowed: &'static str,
    foreign: &'static str,
    revoked: &'static str,
    anonymous: &'static str,
}

/// A response.
#[derive(Debug)]
struct Outcome {
    /// The protocol's status or error code.
    status: String,
    text: String,
}

impl Row {
    /// An operation for the owner that is not audited. `operation` is empty if it is not counted.
    fn new(name: String, request: Request, operation: &str, statuses: Statuses) -> Self {
        let operation = Some(operation.to_owned()).filter(|name| !name.is_empty());
        Self {
            covers: vec![name],
            request,
            access: Access::Owner,
            statuses,
            denied: operation.clone(),
            operation,
            result: "ok",
            audited: Vec::new(),
            shows: "",
        }
    }

    fn access(self, access: Access) -> Self {
        Self { access, ..self }
    }

    /// Its operation is an administrative change.
    fn audited(self) -> Self {
        Self { audited: Vec::from_iter(self.operation.clone()), ..self }
    }

    /// It makes these administrative changes.
    fn audited_as(self, operations: &[&str]) -> Self {
        Self { audited: operations.iter().map(ToString::to_string).collect(), ..self }
    }

    /// An earlier step denies the foreign tenant.
    fn denied_as(self, operation: &str) -> Self {
        Self { denied: Some(operation.to_owned()), ..self }
    }

    fn shows(self, shows: &'static str) -> Self {
        Self { shows, ..self }
    }

    fn statuses(mut self, change: impl FnOnce(&mut Statuses)) -> Self {
        change(&mut self.statuses);
        self
    }

    /// The status of a role, and its operation and result in the metrics.
    fn expected(&self, role: Role) -> (&str, Option<&str>, &str) {
        let Statuses { allowed, foreign, revoked, anonymous } = self.statuses;
        let is_public = self.access == Access::Public;
        match role {
            Role::Anonymous if !is_public && self.access != Access::Monitor => {
                (anonymous, Some("authenticate"), "unauthenticated")
            }
            Role::Revoked if !is_public => (revoked, Some("authenticate"), "unauthenticated"),
            Role::Foreign if self.denies_foreign() => {
                // The audit log names the denied change of an apply, and the metrics the request.
                let apply = self.operation.as_deref().filter(|name| *name == "catalog.apply");
                (foreign, apply.or(self.denied.as_deref()), "forbidden")
            }
            _ => (allowed, self.operation.as_deref(), self.result),
        }
    }

    fn denies_foreign(&self) -> bool {
        matches!(self.access, Access::Administrator | Access::Monitor | Access::Owner)
    }
}

impl Request {
    async fn send(&self, broker: &Connector, principal: &Principal) -> Outcome {
        match self {
            Self::Quic(request) => request.send(broker, principal.token()).await,
            Self::Http(request) => request.send(broker, principal).await,
            Self::Kafka(request) => request.send(broker, principal).await,
            Self::Amqp(request) => request.send(broker, principal).await,
            Self::Sqs(request) => request.send(broker, principal).await,
            Self::Sns(request) => request.send(broker, principal).await,
            Self::PubSub(request) => request.send(broker, principal).await,
            Self::Redis(request) => request.send(broker, principal).await,
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Quic(request) => request.text.clone(),
            Self::Http(request) => format!("{} {}", request.line, request.body),
            Self::Kafka(request) => String::from_utf8_lossy(&request.body.0).into_owned(),
            Self::Amqp(request) => format!("{:?}", request.method),
            Self::Sqs(request) => request.body.to_string(),
            Self::Sns(request) => request.body.clone(),
            Self::PubSub(request) => request.text(),
            Self::Redis(request) => request.0.to_owned(),
        }
    }
}

/// Runs rows, and collects all mismatches.
struct Table<'a> {
    fixture: &'a Fixture,
    rows: usize,
    covered: BTreeSet<String>,
    mismatches: Vec<String>,
    /// The audit entries that have been checked.
    seen: Vec<AuditEntry>,
}

impl<'a> Table<'a> {
    async fn new(fixture: &'a Fixture) -> Self {
        let seen = audit_entries(&fixture.broker).await;
        Self { fixture, rows: 0, covered: BTreeSet::new(), mismatches: Vec::new(), seen }
    }

    async fn run(&mut self, protocol: Protocol, rows: Vec<Row>) {
        let started = Instant::now();
        for row in rows {
            self.run_row(protocol, &row).await;
            self.covered.extend(row.operation.iter().chain(&row.audited).cloned());
            self.covered.extend(row.covers);
            assert!(self.mismatches.len() < MISMATCHES_MAX, "{}", self.mismatches.join("\n"));
        }
        // Failed authentications share two principals, so the rate limit omits most of them.
        let windows = 1 + started.elapsed().as_secs() as usize / 60;
        let mut failed = audit_entries(&self.fixture.broker).await;
        failed.retain(|entry| {
            ["-", "revoked"].contains(&entry.principal.as_str()) && entry.protocol == protocol
        });
        let count = |principal: &str| {
            let expected = format!("{principal} authenticate unauthenticated");
            failed.iter().filter(|entry| summary(entry) == expected).count()
        };
        let names_token =
            |entry: &AuditEntry| entry.principal == "revoked" || entry.resource == "token revoked";
        if failed.len() < DENIALS_MAX
            || count("-") + count("revoked") != failed.len()
            || count("-").max(count("revoked")) > DENIALS_MAX * windows
            || !failed.iter().any(names_token)
        {
            self.mismatches.push(format!("{protocol}: failed authentications are {failed:?}"));
        }
    }

    async fn run_row(&mut self, protocol: Protocol, row: &Row) {
        let fixture = self.fixture;
        self.rows += 1;
        // A token for each row, so that the rate limit omits none of its denials.
        let foreign = fixture.principal(&format!("foreign-{}", self.rows), FOREIGN).await;
        let monitor;
        let allowed = match row.access {
            Access::Administrator => &fixture.administrator,
            Access::Monitor => {
                monitor = Box::pin(fixture.monitor(&format!("monitor-{}", self.rows))).await;
                &monitor
            }
            _ => &fixture.owner,
        };
        let mut problems = Vec::new();
        let mut before = request_counts(&fixture.broker, protocol).await;
        // The allowed principal is last: it could not delete or create what a denied one already had.
        for (role, principal) in [
            (Role::Anonymous, &Principal::default()),
            (Role::Revoked, &fixture.revoked),
            (Role::Foreign, &foreign),
            (Role::Allowed, allowed),
        ] {
            let outcome = row.request.send(&fixture.broker, principal).await;
            let after = request_counts(&fixture.broker, protocol).await;
            let found = check_response(row, role, &outcome)
                .into_iter()
                .chain(check_metrics(row, role, &before, &after));
            problems.extend(found.map(|problem| format!("{role:?}: {problem}")));
            before = after;
        }

        let denial = row.denied.iter().filter(|_| row.denies_foreign());
        let denial = denial.map(|operation| format!("{} {operation} forbidden", foreign.name));
        let changes = row.audited.iter();
        let changes =
            changes.map(|operation| format!("{} {operation} {}", allowed.name, row.result));
        let mut expected: Vec<_> = denial.chain(changes).collect();
        let entries = self.new_entries(expected.len()).await;
        let mut found: Vec<_> = entries.iter().map(summary).collect();
        expected.sort();
        found.sort();
        let has_origin = |entry: &AuditEntry| {
            entry.protocol == protocol && entry.address.starts_with("127.0.0.1:")
        };
        if found != expected || !entries.iter().all(has_origin) {
            problems.push(format!("expected the audit entries {expected:?}, got {entries:?}"));
        }
        let name = &row.covers[0];
        self.mismatches.extend(problems.iter().map(|problem| format!("{name}: {problem}")));
    }

    /// Waits for this many new audit entries of tokens, and returns all new ones.
    async fn new_entries(&mut self, count: usize) -> Vec<AuditEntry> {
        let deadline = Instant::now() + DENIAL_WAIT;
        let mut ticks = tokio::time::interval(Duration::from_millis(20));
        loop {
            ticks.tick().await;
            let query = AuditQuery { max: 16, ..AuditQuery::default() };
            let mut entries = self.fixture.admin.call(ops::AuditLs(query)).await.unwrap();
            entries.retain(|entry| {
                !["operator", "-", "revoked"].contains(&entry.principal.as_str())
                    && !self.seen.contains(entry)
            });
            if entries.len() >= count || Instant::now() > deadline {
                self.seen.extend(entries.clone());
                return entries;
            }
        }
    }
}

fn check_response(row: &Row, role: Role, outcome: &Outcome) -> Vec<String> {
    let mut problems = Vec::new();
    let (status, ..) = row.expected(role);
    let text = outcome.text.rsplit_once("<main").map_or(&*outcome.text, |(_, main)| main);
    let excerpt: String = text.chars().take(400).collect();
    if outcome.status != status {
        problems.push(format!("expected {status}, got {}: {excerpt:?}", outcome.status));
    } else if role == Role::Allowed && !outcome.text.contains(row.shows) {
        problems.push(format!("the response lacks {}: {excerpt:?}", row.shows));
    }
    let hidden: &[&str] = match role {
        Role::Allowed if matches!(row.access, Access::Administrator | Access::Monitor) => &[],
        Role::Allowed => &[FOREIGN],
        Role::Foreign => &[OWN],
        Role::Anonymous | Role::Revoked => &[OWN, FOREIGN],
    };
    let request = row.request.text();
    for tenant in hidden {
        let leaked = &words(&outcome.text, tenant) - &words(&request, tenant);
        problems.extend(leaked.iter().map(|word| format!("the response reveals {word}")));
    }
    problems
}

/// The names and payloads of a tenant in a text. They all start with the tenant's name.
fn words<'a>(text: &'a str, tenant: &str) -> BTreeSet<&'a str> {
    let is_end = |character: char| !character.is_ascii_lowercase() && !".-".contains(character);
    let starts = text.match_indices(tenant).map(|(start, _)| &text[start..]);
    starts.map(|rest| rest.split(is_end).next().unwrap().trim_end_matches('.')).collect()
}

/// The values of `logmill_requests_total` for one protocol, by `OPERATION RESULT`.
type RequestCounts = BTreeMap<String, u64>;

async fn request_counts(broker: &Connector, protocol: Protocol) -> RequestCounts {
    let (_, metrics) = get(broker, "/metrics").await;
    let labels = format!("\",protocol=\"{protocol}\",result=\"");
    let parse = |line: &str| {
        let (operation, rest) =
            line.strip_prefix("logmill_requests_total{op=\"")?.split_once(&labels)?;
        let (result, count) = rest.split_once("\"} ")?;
        Some((format!("{operation} {result}"), count.parse().unwrap()))
    };
    metrics.lines().filter_map(parse).collect()
}

fn check_metrics(
    row: &Row,
    role: Role,
    before: &RequestCounts,
    after: &RequestCounts,
) -> Option<String> {
    let (_, operation, result) = row.expected(role);
    let expected = operation.map(|operation| format!("{operation} {result}"));
    let mut counted = after.clone();
    counted.retain(|series, count| before.get(series) != Some(count));
    let is_denial =
        |series: &&String| series.ends_with("forbidden") || series.ends_with("unauthenticated");
    let is_correct = expected.iter().all(|series| counted.contains_key(series))
        && counted.keys().filter(is_denial).all(|series| Some(series) == expected.as_ref());
    (!is_correct).then(|| format!("expected the metric {expected:?}, got {:?}", counted.keys()))
}

/// The whole audit log.
async fn audit_entries(broker: &Connector) -> Vec<AuditEntry> {
    let query = AuditQuery { max: AuditQuery::MAX, ..AuditQuery::default() };
    broker.admin().await.call(ops::AuditLs(query)).await.unwrap()
}

fn summary(entry: &AuditEntry) -> String {
    format!("{} {} {}", entry.principal, entry.operation, entry.result)
}
