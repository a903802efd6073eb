//! Rebuilds of module state. They read redriven records from the dead-letter topic.

use logmill_wire::{RebuildCounts, ops};

use super::Result;
use crate::caller::{Context, Handler};
use crate::permission::Permission;

impl Handler for ops::RebuildStart {
    fn permission(&self) -> Permission<'_> {
        Permission::DeadLetters(&self.name)
    }

    fn resolved_detail(started: &Self::Response) -> Option<String> {
        Some(format!("rebuild={} version={}", started.rebuild, started.version))
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().rebuilds().authorize(cx.principal(), &self.name)?;
        Ok(cx.engine().rebuilds().start(&self.name, self.allow_rejected)?)
    }
}

impl Handler for ops::RebuildShow {
    fn permission(&self) -> Permission<'_> {
        Permission::DeadLetters(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().rebuilds().authorize(cx.principal(), &self.name)?;
        Ok(cx.engine().rebuilds().describe(&self.name)?)
    }
}

impl Handler for ops::RebuildConfirm {
    fn permission(&self) -> Permission<'_> {
        Permission::DeadLetters(&self.name)
    }

    fn resolved_detail(confirmed: &Self::Response) -> Option<String> {
        let RebuildCounts { rejected, different_outputs, added, changed, removed, .. } =
            confirmed.counts;
        let rebuild = confirmed.rebuild;
        Some(format!(
            "rebuild={rebuild} added={added} changed={changed} removed={removed} rejected={rejected} different_outputs={different_outputs}"
        ))
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().rebuilds().authorize(cx.principal(), &self.name)?;
        Ok(cx.engine().rebuilds().confirm(&self.name, self.rebuild)?)
    }
}

impl Handler for ops::RebuildCancel {
    fn permission(&self) -> Permission<'_> {
        Permission::DeadLetters(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().rebuilds().authorize(cx.principal(), &self.name)?;
        Ok(cx.engine().rebuilds().cancel(&self.name)?)
    }
}
