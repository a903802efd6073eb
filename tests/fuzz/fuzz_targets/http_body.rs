//! Fuzzes [`logmill_fuzz::http_body`].
#![cfg_attr(fuzzing, no_main)]

logmill_fuzz::main!(http_body);
