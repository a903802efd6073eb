//! Fuzzes [`logmill_fuzz::frame`].
#![cfg_attr(fuzzing, no_main)]

logmill_fuzz::main!(frame);
