//! End-to-end tests: a real broker, the real command line, real modules.
#![expect(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod e2e {
    mod acceptance;
    mod access;
    mod advice;
    mod alerts;
    mod backup;
    mod bad_input;
    mod bench;
    mod bindings;
    mod breaker;
    mod budgets;
    mod claims;
    mod cluster;
    mod completions;
    mod compression;
    mod confirmations;
    mod console;
    mod consumers;
    mod control;
    mod corrupt;
    mod dedupe;
    mod discovery;
    mod disk_full;
    mod dlq;
    mod durability;
    mod encodings;
    mod failures;
    mod filters;
    mod first_minutes;
    mod following;
    mod groups;
    mod growth;
    mod headers;
    mod honored;
    mod http;
    mod identity;
    mod kafka;
    mod kafka_protocol;
    mod languages;
    mod module_test;
    mod monitoring;
    mod neighbors;
    mod network;
    mod openapi;
    mod operate;
    mod order;
    mod outbox;
    mod patterns;
    mod pointers;
    mod positions;
    mod python;
    mod queue_operations;
    mod queues;
    mod reconnect;
    mod redeploy;
    mod replay;
    mod reset;
    mod retention;
    mod routers;
    mod rules;
    mod saga;
    mod schedules;
    mod shards;
    mod sqs;
    mod state;
    mod tenants;
    mod tokens;
    mod trace;
    mod triage;
    mod upgrade;
    mod versions;
    mod webhook_providers;
}

const PROGRAM: logmill_tests::Program =
    logmill_tests::Program::new(env!("CARGO_BIN_EXE_logmill-test-broker"));
