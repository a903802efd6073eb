//! Fuzzes [`logmill_fuzz::kafka_request`].
#![cfg_attr(fuzzing, no_main)]

logmill_fuzz::main!(kafka_request);
