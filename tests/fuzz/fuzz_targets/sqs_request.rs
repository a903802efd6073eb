//! Fuzzes [`logmill_fuzz::sqs_request`].
#![cfg_attr(fuzzing, no_main)]

logmill_fuzz::main!(sqs_request);
