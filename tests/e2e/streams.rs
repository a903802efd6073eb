//! Stream modules: keyed state, timers and event time.

mod deploy;
