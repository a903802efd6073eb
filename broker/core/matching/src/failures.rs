//! Counts the records for which an expression has no result.

use logmill_model::DeploymentName;
use logmill_model::limits::DETAIL_BYTES_MAX;
use logmill_wire::ExpressionFailures;
use parking_lot::{Mutex, MutexGuard};

/// The failures of a deployment's expression; by default, those of a subscription.
#[derive(Debug, Default)]
pub struct FailureCounter {
    /// The deployment in metrics.
    label: Mutex<String>,
    /// The expression that the failures belong to.
    expression: Mutex<Option<String>>,
    failures: Mutex<Option<ExpressionFailures>>,
}

impl FailureCounter {
    /// The label that temporary queues and their bindings share in metrics.
    pub const TEMPORARY: &str = "(temporary)";

    pub fn new(deployment: &DeploymentName) -> Self {
        Self { label: Mutex::new(deployment.to_string()), ..Self::default() }
    }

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

    pub fn get(&self) -> Option<ExpressionFailures> {
        self.lock().clone()
    }

    /// Forgets the failures if the deployment now has another expression, and counts later ones under `label`.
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
