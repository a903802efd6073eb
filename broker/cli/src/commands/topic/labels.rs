//! The flags of a topic's labels.

use logmill_model::{LabelChange, TopicLabels};

use crate::quantity::parse_assignment;
use crate::{Result, usage};

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct LabelFlags {
    /// Set a label, e.g. team=billing; repeatable
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_assignment)]
    label: Vec<(String, String)>,
}

impl LabelFlags {
    /// Returns the change that sets the labels of `--label`, and removes those named in `remove`.
    /// Fails if one is invalid or set twice.
    pub(super) fn change(self, remove: Vec<String>) -> Result<LabelChange> {
        let mut change =
            LabelChange { remove: remove.into_iter().collect(), ..LabelChange::default() };
        for (name, value) in self.label {
            if change.set.0.insert(name.clone(), value).is_some() {
                return Err(usage(format!("the label {name} is given twice")));
            }
        }
        TopicLabels::default().changed(&change).map_err(usage)?;
        Ok(change)
    }
}
