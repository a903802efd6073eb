//! Fuzzes [`logmill_fuzz::amqp_connection`].
#![cfg_attr(fuzzing, no_main)]

logmill_fuzz::main!(amqp_connection);
