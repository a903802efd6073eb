//! The program's log, on stderr. `LOGMILL_LOG` sets its level like `RUST_LOG` elsewhere:
//! `LOGMILL_LOG=debug`, `LOGMILL_LOG=logmill_engine=trace,info`.

mod warning;

use std::io::IsTerminal as _;

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::debug_fn;
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::{EnvFilter, Layer};

use crate::terminal::escaped;
use crate::{Result, usage};
use warning::Warning;

/// The environment variable that sets the log's filter.
pub(crate) const VARIABLE: &str = "LOGMILL_LOG";

/// Starts logging to stderr, with the filter `default` unless [`VARIABLE`] sets one. Only the first
/// call in a process has an effect.
pub(crate) fn start(default: &str) -> Result<()> {
    let filter = match std::env::var(VARIABLE) {
        Ok(filter) if !filter.is_empty() => EnvFilter::try_new(&filter)
            .map_err(|error| usage(format!("invalid {VARIABLE} {filter:?}: {error}")))?,
        _ => EnvFilter::new(default),
    };
    let log = log(filter, std::io::stderr, std::io::stderr().is_terminal()).with(Warnings);
    // Fails if a test runs several commands in one process.
    let _ = tracing::subscriber::set_global_default(log);
    Ok(())
}

/// A tracing layer that forwards warnings and errors to the web console.
struct Warnings;

impl<S: Subscriber> Layer<S> for Warnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() > Level::WARN {
            return;
        }
        let mut warning = Warning::default();
        event.record(&mut warning);
        logmill_server::add_warning(warning.to_sentences());
    }
}

/// Returns a subscriber that writes each event on one line. It escapes line breaks and control
/// characters, since modules, clients and records can put any text into an event.
fn log(
    filter: EnvFilter,
    writer: impl for<'w> MakeWriter<'w> + Send + Sync + 'static,
    has_colors: bool,
) -> impl Subscriber + Send + Sync {
    let fields = debug_fn(|writer, field, value| {
        let value = format!("{value:?}");
        match field.name() {
            "message" => write!(writer, "{}", escaped(&value)),
            name => write!(writer, "{name}={}", escaped(&value)),
        }
    });
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .fmt_fields(fields.delimited(" "))
        .with_writer(writer)
        .with_ansi(has_colors)
        // Reporting a failed write, as on a full disk, would panic in the task that logs.
        .log_internal_errors(false)
        .finish()
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn an_event_is_one_line_whatever_it_contains() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let writer = File::create(file.path()).unwrap();
        let log = log(EnvFilter::new("info"), std::sync::Mutex::new(writer), false);
        tracing::subscriber::with_default(log, || {
            let forged = "x\n2026-01-01T00:00:00Z ERROR forged \u{1b}[2J";
            let span = tracing::info_span!("lane", topic = %forged);
            let _in_span = span.enter();
            tracing::warn!(error = %forged, why = forged, count = 3, "init failed: {forged}");
        });
        let written = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(written.lines().count(), 1, "{written}");
        assert!(!written.contains('\u{1b}'), "{written:?}");
        assert!(written.contains(" count=3"), "{written}");
        assert_eq!(written.matches("\\n2026").count(), 4, "{written}");
    }
}
