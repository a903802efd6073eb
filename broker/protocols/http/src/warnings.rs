//! Recent warnings, for the console. All servers of a process share them, as they share the metrics.

use std::sync::LazyLock;

use logmill_console::{Event, Events};
use logmill_service::clock;
use parking_lot::{Mutex, MutexGuard};

static EVENTS: LazyLock<Mutex<Events>> = LazyLock::new(Mutex::default);

fn events() -> MutexGuard<'static, Events> {
    EVENTS.lock()
}

/// Records a warning from the process's log output, so that the console can show it.
pub fn add_warning(text: String) {
    events().add(clock::now(), text);
}

pub(crate) fn newest_first() -> Vec<Event> {
    events().newest_first()
}
