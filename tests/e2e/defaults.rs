//! Right results with default settings. Each test sets nothing but what its case is about, and
//! judges by what the last reader or receiver gets.

mod access;
mod claims;
mod conditions;
mod keys;
mod required;
mod retention;
mod retries;
mod sdk;
mod sweep;
