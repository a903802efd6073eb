//! Fuzzes [`logmill_fuzz::sns_request`].
#![cfg_attr(fuzzing, no_main)]

logmill_fuzz::main!(sns_request);
