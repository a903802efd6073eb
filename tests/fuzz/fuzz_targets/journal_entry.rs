//! Fuzzes [`logmill_fuzz::journal_entry`].
#![cfg_attr(fuzzing, no_main)]

logmill_fuzz::main!(journal_entry);
