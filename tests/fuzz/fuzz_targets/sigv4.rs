//! Fuzzes [`logmill_fuzz::sigv4`].
#![cfg_attr(fuzzing, no_main)]

logmill_fuzz::main!(sigv4);
