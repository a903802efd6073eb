//! Charts of the last hour. A page contains only their data; `console.js` draws them with uPlot.

use std::collections::VecDeque;

use askama::Template;

use crate::{History, SAMPLE_INTERVAL};

/// The samples of one chart, which render themselves as an HTML element.
#[derive(Template)]
#[template(path = "chart.html")]
pub(crate) struct Chart {
    /// The chart's name, which must be unique within a page.
    name: &'static str,
    /// The suffix of a value, such as `/s`.
    unit: &'static str,
    /// The time of the last sample, in seconds since 1970.
    end: u64,
    /// The interval between samples, in seconds.
    step: u64,
    /// The samples, separated by spaces, oldest first.
    values: String,
}

impl Chart {
    pub(crate) fn new(
        name: &'static str,
        unit: &'static str,
        values: &VecDeque<f32>,
        history: &History,
    ) -> Self {
        let rounded = |value: &f32| ((value * 100.0).round() / 100.0).to_string();
        Self {
            name,
            unit,
            end: history.sampled_ts().0 / 1000,
            step: SAMPLE_INTERVAL.as_secs(),
            values: values.iter().map(rounded).collect::<Vec<_>>().join(" "),
        }
    }

    /// Returns the ID of the chart's HTML element, by which a live update of the page finds the
    /// existing plot.
    fn id(&self) -> String {
        format!("chart-{}", self.name.to_lowercase().replace(' ', "-"))
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::Timestamp;

    use super::*;

    #[test]
    fn a_chart_has_its_samples_and_their_times() {
        let mut history = History::default();
        history.add(Timestamp(70_000), "");
        let chart = Chart::new("Ack p99", " ms", &[0.0, 4.126, 2.0].into(), &history).to_string();
        assert!(chart.contains(r#"id="chart-ack-p99""#), "{chart}");
        assert!(
            chart.contains(r#"data-end="70" data-step="10" data-values="0 4.13 2""#),
            "{chart}"
        );
    }
}
