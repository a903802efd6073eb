//! Fuzzes [`logmill_fuzz::kafka_batch`].
#![cfg_attr(fuzzing, no_main)]

logmill_fuzz::main!(kafka_batch);
