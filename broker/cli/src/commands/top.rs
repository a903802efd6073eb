//! `logmill top`: the state of the broker, live in a terminal.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use anyhow::ensure;
use logmill_wire::{BrokerStatus, DeploymentDescription, Problem, ProblemKind};
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Stylize as _};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Paragraph, Row, Table, Wrap};
use ratatui::{DefaultTerminal, Frame};

use crate::commands::deployment::describe::lane_figure;
use crate::quantity::{format_bytes, format_duration};
use crate::terminal::escaped;
use crate::{Result, Session};

/// The interval between two refreshes of the screen.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval for polling key presses.
const KEY_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of problems that are shown. The most urgent come first.
const PROBLEMS_MAX: usize = 10;

/// A snapshot of the counters that rates are computed from.
#[derive(Default)]
struct Totals {
    /// The sum of the end offsets of all partitions.
    produced: u64,
    /// The number of records that each deployment has finished, by its name.
    handled: BTreeMap<String, u64>,
}

/// The data of one refresh of the screen.
struct View {
    status: BrokerStatus,
    produced_per_s: f64,
    /// The records per second that each deployment has finished, by its name.
    handled_per_s: BTreeMap<String, f64>,
}

pub(crate) async fn run(session: &mut Session) -> Result<()> {
    ensure!(
        std::io::stdout().is_terminal(),
        "logmill top requires a terminal; use `logmill status` for a snapshot"
    );
    let admin = session.follower().await?.admin();
    // Fetch before switching screens, so that an error stays readable.
    let mut previous_time = Instant::now();
    let mut previous = Totals::new(&admin.status().await?);
    let mut terminal = ratatui::init();
    let result = async {
        loop {
            let status = admin.status().await?;
            let time = Instant::now();
            let totals = Totals::new(&status);
            let view = View::new(status, &previous, &totals, time - previous_time);
            terminal.draw(|frame| view.draw(frame))?;
            previous_time = time;
            previous = totals;
            if wait_for_quit(&mut terminal, &view).await? {
                return Ok(());
            }
        }
    };
    let result = result.await;
    ratatui::restore();
    result
}

/// Waits until the next refresh is due, and redraws `view` if the terminal is resized meanwhile.
/// Returns `true` if the user quits.
async fn wait_for_quit(terminal: &mut DefaultTerminal, view: &View) -> Result<bool> {
    let until = Instant::now() + INTERVAL;
    while Instant::now() < until {
        tokio::time::sleep(KEY_INTERVAL).await;
        while event::poll(Duration::ZERO)? {
            match event::read()? {
                Event::Key(key) => {
                    let is_interrupt = key.code == KeyCode::Char('c')
                        && key.modifiers.contains(KeyModifiers::CONTROL);
                    if is_interrupt || matches!(key.code, KeyCode::Char('q') | KeyCode::Esc) {
                        return Ok(true);
                    }
                }
                Event::Resize(..) => {
                    terminal.draw(|frame| view.draw(frame))?;
                }
                _ => {}
            }
        }
    }
    Ok(false)
}

impl Totals {
    fn new(status: &BrokerStatus) -> Self {
        let partitions = status.topics.iter().flat_map(|topic| &topic.partitions);
        let handled = |deployment: &DeploymentDescription| {
            (deployment.name.to_string(), deployment.counts.settled())
        };
        Self {
            produced: partitions.map(|partition| partition.end.0).sum(),
            handled: status.deployments.iter().map(handled).collect(),
        }
    }
}

impl View {
    /// Computes the rates from two snapshots that are `time` apart. A new deployment has the rate
    /// 0.
    fn new(status: BrokerStatus, before: &Totals, now: &Totals, time: Duration) -> Self {
        let rate = |before: u64, now: u64| {
            now.saturating_sub(before) as f64 / time.as_secs_f64().max(f64::EPSILON)
        };
        let handled = now.handled.iter().map(|(name, count)| {
            (name.clone(), rate(before.handled.get(name).copied().unwrap_or(*count), *count))
        });
        let handled_per_s = handled.collect();
        Self { status, produced_per_s: rate(before.produced, now.produced), handled_per_s }
    }

    fn draw(&self, frame: &mut Frame<'_>) {
        let mut problems = self.status.problems();
        problems.truncate(PROBLEMS_MAX);
        let lines = u16::try_from(problems.len().max(1)).unwrap_or(1);
        let areas = Layout::vertical([
            Constraint::Length(2),
            Constraint::Length(lines + 1),
            Constraint::Min(3),
            Constraint::Length(1),
        ]);
        let [head, problems_area, deployments, foot] = areas.areas(frame.area());

        let status = &self.status;
        let free = status.is_on_disk().then(|| format_bytes(status.disk_free_bytes));
        let head_text = format!(
            "logmill {}, up {}\nproduced {:.0}/s   handled {:.0}/s   log {}{}",
            status.version,
            format_duration(status.uptime_ms),
            self.produced_per_s,
            self.handled_per_s.values().sum::<f64>(),
            format_bytes(status.journal_bytes),
            free.map(|free| format!("   disk free {free}")).unwrap_or_default(),
        );
        frame.render_widget(Paragraph::new(head_text), head);

        let problems: Vec<Line<'_>> = if problems.is_empty() {
            vec![Line::from("no problems".fg(Color::Green))]
        } else {
            problems.iter().map(line).collect()
        };
        frame.render_widget(Paragraph::new(problems).wrap(Wrap { trim: true }), problems_area);
        frame.render_widget(self.table(), deployments);
        frame.render_widget(Paragraph::new("press q to quit".dim()), foot);
    }

    /// Returns the table of deployments, the busiest first.
    fn table(&self) -> Table<'static> {
        let mut deployments: Vec<_> = self.status.deployments.iter().collect();
        let rate = |deployment: &DeploymentDescription| {
            self.handled_per_s.get(deployment.name.as_str()).copied()
        };
        deployments.sort_by(|a, b| rate(b).unwrap_or(0.0).total_cmp(&rate(a).unwrap_or(0.0)));
        let rows = deployments.into_iter().map(|deployment| {
            Row::new([
                deployment.name.to_string(),
                deployment.display_state(),
                deployment.active_version.to_string(),
                lane_figure(deployment.world, format!("{:.0}/s", rate(deployment).unwrap_or(0.0))),
                lane_figure(deployment.world, deployment.lag()),
                match deployment.settings.dlq() {
                    Some(_) => deployment.open_dead_letters.to_string(),
                    None => lane_figure(deployment.world, deployment.open_dead_letters),
                },
            ])
        });
        let widths = [
            Constraint::Fill(3),
            Constraint::Fill(2),
            Constraint::Length(8),
            Constraint::Length(12),
            Constraint::Length(12),
            Constraint::Length(13),
        ];
        let head = ["DEPLOYMENT", "STATE", "VERSION", "RATE", "LAG", "DEAD LETTERS"];
        Table::new(rows, widths).header(Row::new(head).dim())
    }
}

/// Formats the first line of a problem, with its kind in red if it is urgent, and otherwise in
/// yellow.
fn line(problem: &Problem) -> Line<'static> {
    let color = if problem.kind < ProblemKind::NoWorker { Color::Red } else { Color::Yellow };
    let name = problem.deployment.as_ref().map(|name| format!("{name}: ")).unwrap_or_default();
    let text = problem.text.lines().next().unwrap_or_default();
    let kind = Span::from(format!("{}: ", problem.kind)).fg(color);
    Line::from(vec![kind, Span::from(format!("{name}{}", escaped(text)))])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_differences_over_time() {
        let totals = |produced, handled| Totals {
            produced,
            handled: BTreeMap::from([("triage".to_owned(), handled)]),
        };
        let status = serde_json::json!({
            "version": "1", "cluster": "c", "epoch": 1, "uptime_ms": 5, "journal_bytes": 7, "disk_free_bytes": 8,
            "durable_csn": 9, "topics": [], "deployments": [], "open_dead_letters": 0,
            "disk": logmill_model::DiskUsage::default(), "disk_level": logmill_model::DiskLevel::default(),
        });
        let status: BrokerStatus = serde_json::from_value(status).unwrap();
        let view = View::new(status, &totals(10, 5), &totals(30, 15), Duration::from_secs(2));
        assert_eq!((view.produced_per_s, view.handled_per_s["triage"]), (10.0, 5.0));
        let backend = ratatui::backend::TestBackend::new(100, 12);
        let mut terminal = ratatui::Terminal::new(backend).unwrap();
        terminal.draw(|frame| view.draw(frame)).unwrap();
        let shown = terminal.backend().to_string();
        assert!(shown.contains("produced 10/s") && shown.contains("no problems"), "{shown}");
    }
}
