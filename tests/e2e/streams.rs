//! Stream modules: keyed state, timers and event time.

mod deploy;
mod event_time;
mod faults;
mod fixture;
mod keys;
mod repair;
mod replay;
mod tables;
mod timeline;
mod timers;
