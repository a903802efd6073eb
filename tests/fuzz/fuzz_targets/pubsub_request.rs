//! Fuzzes [`logmill_fuzz::pubsub_request`].
#![cfg_attr(fuzzing, no_main)]

logmill_fuzz::main!(pubsub_request);
