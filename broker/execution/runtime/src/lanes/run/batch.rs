//! Enters a module once for many records. The module's host then pulls one attempt after the other
//! from the run, which avoids the cost of entering the guest for each record.

use std::any::Any;
use std::sync::Arc;

use logmill_model::{LogLevel, VerdictRef};
use logmill_wasm::{BatchDriver, Failure, Seed, StateBackend};

use super::{Attempt, Run};
use crate::lanes::blocker::Blocker;
use crate::lanes::call::{Consumer, LaneContext, borrow};

/// A run while it is lent to the module's host, to which it supplies attempts.
struct BatchRun {
    run: Run,
    /// A second reference to the run's context, which outputs can borrow while the run is changed.
    context: Arc<LaneContext>,
    current: Attempt,
}

impl Run {
    /// Invokes the module for the `current` attempt and those that follow it, until the run ends or
    /// the instance must be replaced. Starts an instance if the run has none.
    pub(super) fn invoke_batch(mut self, current: Attempt) -> Self {
        let context = Arc::clone(&self.context);
        let mut handler = self.handler.take();
        let mut start_permit = None;
        if handler.is_none() && !self.must_replace_instance {
            start_permit = context.instances.try_start();
            if start_permit.is_none() {
                self.end_before(Blocker::InstanceStarting);
                return self;
            }
        }
        let started = context.instance(&mut handler, current.call());
        drop(start_permit);
        let instance = match started {
            Ok(instance) => instance,
            Err(blocker) => {
                self.end_before(blocker);
                return self;
            }
        };

        let (driver, unsettled) =
            instance.handle_batch(Box::new(BatchRun { run: self, context, current }));
        let driver = (driver as Box<dyn Any>).downcast().expect("the driver is returned as it was");
        let BatchRun { mut run, context, current } = *driver;

        run.handler = handler.filter(|instance| !instance.needs_replacement());
        run.budget.tick();
        // The host leaves an invocation unsettled if it could not pass its result to `settle`, for
        // example after a trap.
        match unsettled.map(|called| Consumer::returned(&mut run.handler, &mut run.store, called)) {
            Some(Ok(result)) => run.conclude(&context, &current, borrow(&result)),
            Some(Err(blocker)) => run.end_before(blocker),
            None => {}
        }
        run.must_replace_instance = run.handler.is_none();
        run
    }
}

impl BatchDriver for BatchRun {
    fn attempt(&self) -> logmill_wasm::Attempt<'_> {
        self.context.attempt(self.current.call())
    }

    fn seed(&self) -> Seed {
        self.context.call_seed(self.current.call())
    }

    fn state(&mut self) -> Option<&mut dyn StateBackend> {
        Some(&mut self.run.store)
    }

    fn log(&mut self, level: LogLevel, text: &str) {
        self.context.log(self.current.call(), level, text);
    }

    fn tick(&mut self) {
        self.run.budget.tick();
    }

    fn settle(&mut self, result: Result<VerdictRef<'_>, Failure>, must_end: bool) -> bool {
        self.run.conclude(&self.context, &self.current, result);
        !must_end && self.run.begin_next(&mut self.current)
    }
}
