//! Fuzzes [`logmill_fuzz::backoff`].
#![cfg_attr(fuzzing, no_main)]

logmill_fuzz::main!(backoff);
