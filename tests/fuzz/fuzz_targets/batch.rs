//! Fuzzes [`logmill_fuzz::batch`].
#![cfg_attr(fuzzing, no_main)]

logmill_fuzz::main!(batch);
