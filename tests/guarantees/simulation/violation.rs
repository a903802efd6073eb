//! A guarantee that the broker did not keep.

use std::fmt;

use logmill_service::Fault;

/// A broken rule. Shrinking keeps the rule, so it names no particular record.
#[derive(Debug, Clone)]
pub(crate) struct Violation {
    pub(crate) rule: String,
    pub(crate) detail: String,
    /// The index of the operation that revealed it.
    pub(crate) operation: Option<usize>,
}

pub(crate) type Checked<T = ()> = Result<T, Violation>;

impl Violation {
    pub(crate) fn new(rule: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { rule: rule.into(), detail: detail.into(), operation: None }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "violated: {}\n  {}", self.rule, self.detail)
    }
}

/// An error that the model does not expect.
impl From<Fault> for Violation {
    fn from(fault: Fault) -> Self {
        Self::new(format!("a valid request does not fail as `{}`", fault.code.name()), fault.text)
    }
}

impl From<logmill_engine::Error> for Violation {
    fn from(error: logmill_engine::Error) -> Self {
        Fault::from(error).into()
    }
}

/// Returns a violation of the rule unless the condition holds. The other arguments format the detail.
macro_rules! ensure {
    ($condition:expr, $rule:expr, $($detail:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Err($crate::violation::Violation::new($rule, format!($($detail)+)));
        }
    };
}
pub(crate) use ensure;
