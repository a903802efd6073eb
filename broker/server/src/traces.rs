//! Exports spans to an OpenTelemetry collector as JSON over HTTP (OTLP,
//! <https://opentelemetry.io/docs/specs/otlp/>).
//!
//! Export never blocks: spans that the collector cannot accept are dropped and counted.

use std::sync::Arc;
use std::time::Duration;

use logmill_engine::{Span, Tracer, Work};
use logmill_task::TaskSupervisor;
use metrics::counter;
use serde_json::{Value, json};
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::warn;

use crate::limits::{SPANS_MAX, SPANS_SENT_MAX};

/// How long to collect spans for one request to the collector.
const BATCH_DELAY: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The OTLP value `SPAN_KIND_SERVER`.
const SERVER: u8 = 2;
/// The OTLP value `SPAN_KIND_CONSUMER`.
const CONSUMER: u8 = 5;
/// The OTLP value `STATUS_CODE_ERROR`.
const ERROR: u8 = 2;

/// Handle to the task that exports spans.
pub(crate) struct SpanExporter {
    spans: mpsc::Sender<Span>,
    /// Tells the supervisor that the task may end, which it does once it has sent the last span.
    _stop: DropGuard,
}

impl Tracer for SpanExporter {
    fn report(&self, span: Span) {
        if self.spans.try_send(span).is_err() {
            counter!("logmill_dropped_spans_total").increment(1);
        }
    }
}

impl SpanExporter {
    /// Starts a task that exports spans to the collector at this URL, until the returned handle is
    /// dropped.
    pub(crate) fn new(collector: &str) -> Self {
        let (spans, receiver) = mpsc::channel(SPANS_MAX);
        let url = format!("{}/v1/traces", collector.trim_end_matches('/'));
        let (receiver, stop) = (Arc::new(Mutex::new(receiver)), CancellationToken::new());
        let start = move || send_all(Arc::clone(&receiver), url.clone());
        TaskSupervisor::default().spawn_restarted("trace exporter", stop.clone(), start);
        Self { spans, _stop: stop.drop_guard() }
    }
}

/// Sends spans in batches until their channel closes. Logs only the first of consecutive failures.
async fn send_all(spans: Arc<Mutex<mpsc::Receiver<Span>>>, url: String) {
    let mut spans = spans.lock().await;
    let client = reqwest::Client::builder().timeout(REQUEST_TIMEOUT).no_proxy().build();
    let client = match client {
        Ok(client) => client,
        Err(error) => {
            warn!(%error, "cannot export traces");
            return std::future::pending().await;
        }
    };

    let mut batch = Vec::new();
    let mut is_reported = false;
    while spans.recv_many(&mut batch, SPANS_SENT_MAX).await > 0 {
        // A timeout ends the batch.
        let _ = timeout(BATCH_DELAY, async {
            while batch.len() < SPANS_SENT_MAX
                && let Some(span) = spans.recv().await
            {
                batch.push(span);
            }
        })
        .await;

        let count = batch.len() as u64;
        let body = request(&std::mem::take(&mut batch)).to_string();
        let sent = client.post(&url).header("content-type", "application/json").body(body).send();
        let failure = match sent.await.and_then(reqwest::Response::error_for_status) {
            Ok(_) => None,
            Err(error) => Some(error.without_url()),
        };
        if let Some(error) = &failure {
            counter!("logmill_dropped_spans_total").increment(count);
            if !is_reported {
                warn!(%error, "failed to export spans; dropping them until the collector recovers");
            }
        }
        is_reported = failure.is_some();
    }
}

/// Encodes spans as the JSON of an OTLP `ExportTraceServiceRequest`.
fn request(spans: &[Span]) -> Value {
    let spans: Vec<Value> = spans.iter().map(span_json).collect();
    json!({"resourceSpans": [{
        "resource": {"attributes": [attribute("service.name", "logmill")]},
        "scopeSpans": [{"scope": {"name": "logmill", "version": env!("CARGO_PKG_VERSION")}, "spans": spans}],
    }]})
}

fn attribute(name: &str, value: impl ToString) -> Value {
    json!({"key": name, "value": {"stringValue": value.to_string()}})
}

fn span_json(span: &Span) -> Value {
    let Span { trace, parent, id, topic, partition, .. } = span;
    let mut attributes = vec![
        attribute("messaging.system", "logmill"),
        attribute("messaging.destination.name", topic),
        attribute("messaging.destination.partition.id", partition),
    ];
    if let Some(offset) = span.offset {
        attributes.push(attribute("messaging.message.id", format!("{topic}/{partition}@{offset}")));
    }
    let (kind, name, operation) = match &span.work {
        Work::Produce => (SERVER, format!("produce {topic}"), "send"),
        Work::Attempt { deployment, version, attempt } => {
            attributes.extend([
                attribute("logmill.deployment", deployment),
                attribute("logmill.version", version),
                attribute("logmill.attempt", attempt),
            ]);
            (CONSUMER, format!("{deployment} process {topic}"), "process")
        }
    };
    attributes.push(attribute("messaging.operation.type", operation));
    let start = u128::from(span.started.0) * 1_000_000;
    let status = match &span.failure {
        Some(reason) => json!({"code": ERROR, "message": reason}),
        None => json!({}),
    };
    json!({
        "traceId": format!("{trace:032x}"),
        "spanId": format!("{id:016x}"),
        "parentSpanId": format!("{parent:016x}"),
        "name": name,
        "kind": kind,
        "startTimeUnixNano": start.to_string(),
        "endTimeUnixNano": (start + span.duration.as_nanos()).to_string(),
        "attributes": attributes,
        "status": status,
    })
}

#[cfg(test)]
mod tests {
    use logmill_model::{Offset, Timestamp};

    use super::*;

    #[test]
    fn a_span_has_the_form_of_otlp() {
        let span = Span {
            trace: 0xab,
            parent: 1,
            id: 2,
            work: Work::Attempt { deployment: "triage".parse().unwrap(), version: 3, attempt: 1 },
            topic: "in".parse().unwrap(),
            partition: 0,
            offset: Some(Offset(7)),
            failure: Some("rejected: why".to_owned()),
            started: Timestamp(1000),
            duration: Duration::from_micros(5),
        };
        let body = request(&[span]);
        let span = &body["resourceSpans"][0]["scopeSpans"][0]["spans"][0];
        assert_eq!(span["traceId"], format!("{}ab", "0".repeat(30)));
        assert_eq!(
            (&span["spanId"], &span["parentSpanId"]),
            (&json!("0000000000000002"), &json!("0000000000000001"))
        );
        assert_eq!(
            (&span["startTimeUnixNano"], &span["endTimeUnixNano"]),
            (&json!("1000000000"), &json!("1000005000"))
        );
        assert_eq!(span["status"], json!({"code": 2, "message": "rejected: why"}));
    }
}
