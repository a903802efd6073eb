//! Fuzzes [`logmill_fuzz::message`].
#![cfg_attr(fuzzing, no_main)]

logmill_fuzz::main!(message);
