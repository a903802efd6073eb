//! Counts the records on which an expression fails: those that lack a field, and those for which it
//! cannot be decided.

use logmill_model::DeploymentName;
use logmill_model::limits::DETAIL_BYTES_MAX;
use logmill_wire::ExpressionFailures;
use parking_lot::{Mutex, MutexGuard};

/// Counts the evaluation errors of a deployment's expression, and keeps the last one, so that
/// clients see both when they describe the deployment. The default counter, whose metric label is
/// empty, is for an expression that belongs to no deployment.
#[derive(Debug, Default)]
pub struct FailureCounter {
    /// The value of the label `deployment` in metrics.
    label: Mutex<String>,
    /// The text of the expression that the failures belong to.
    expression: Mutex<Option<String>>,
    failures: Mutex<Option<ExpressionFailures>>,
}

impl FailureCounter {
    /// The value of the metric label `deployment` that all temporary queues and their bindings
    /// share.
    pub const TEMPORARY: &str = "(temporary)";

    pub fn new(deployment: &DeploymentName) -> Self {
        Self { label: Mutex::new(deployment.to_string()), ..Self::default() }
    }

    /// Adds a failure with the text `error` to both the metrics and the description of the
    /// deployment.
    pub(super) fn count(&self, error: &str) {
        let label = self.label.lock().clone();
        metrics::counter!("logmill_expression_failures_total", "deployment" => label).increment(1);
        self.record(error);
    }

    /// Adds a failure to the description of the deployment, but not to the metrics.
    pub fn record(&self, error: &str) {
        let last_error = error[..error.floor_char_boundary(DETAIL_BYTES_MAX)].to_owned();
        let mut failures = self.lock();
        let count = failures.as_ref().map_or(0, |failures| failures.count) + 1;
        *failures = Some(ExpressionFailures { count, last_error });
    }

    /// Returns the number of failures and the last error, or `None` if there was no failure.
    pub fn get(&self) -> Option<ExpressionFailures> {
        self.lock().clone()
    }

    /// Updates the counter for a new version of its deployment. It forgets the failures unless
    /// `expression` is still the same, and counts later ones under the metric label `label`.
    pub fn follow(&self, label: String, expression: Option<String>) {
        *self.label.lock() = label;
        let mut current = self.expression.lock();
        if *current != expression {
            *current = expression;
            *self.lock() = None;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<ExpressionFailures>> {
        self.failures.lock()
    }
}
