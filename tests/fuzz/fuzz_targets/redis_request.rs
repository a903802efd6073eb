//! Fuzzes [`logmill_fuzz::redis_request`].
#![cfg_attr(fuzzing, no_main)]

logmill_fuzz::main!(redis_request);
