//! Checks that a component frees the bytes that it exchanges with the host.
//!
//! This calls an instance directly: a broker would hide a leak by replacing the instance, and would
//! write gigabytes to its log.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use logmill_model::{
    CallResponse, Clocks, Due, EncodedRecord, Entry, Header, HttpCall, LogLevel, Message,
    ModuleLimits, Offset, Record, TimeDomain, Timer, Timestamp, TopicName, Verdict, VerdictRef,
    World,
};
use logmill_tests::{caches, soaks};
use logmill_wasm::{
    Attempt, BatchDriver, CallContext, CallProgress, Called, CancelFlag, Claim, Failure, Instance,
    InstanceOptions, Limits, Module, Runtime, Seed, Settings, SharedStateBackend, StateBackend,
    StateError, StateLimitExceeded,
};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::component::Component;

const VALUE_BYTES: usize = 900_000;
const NOW: Timestamp = Timestamp::ZERO;
const SEED: Seed = Seed::fixed(0);

/// The export through which a command is run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Export {
    Handle,
    /// With this many attempts.
    HandleBatch(usize),
    OnTimer,
}

pub(super) fn each_function_moves_more_than_the_memory_limit(component: &Component) {
    let settings =
        Settings { cache: Some(caches::code()), is_cache_shared: true, ..Settings::default() };
    let runtime = Runtime::new(settings).unwrap();
    let module = runtime.compile(&std::fs::read(&component.path).unwrap()).unwrap();
    let value = "v".repeat(VALUE_BYTES);
    let volume = ModuleLimits::default().memory_bytes * if soaks() { 4 } else { 1 };
    let values = usize::try_from(volume).unwrap().div_ceil(VALUE_BYTES);
    // Within one call, no new instance could help.
    for command in [
        json!(["set", "name", value]),
        json!(["get", "name"]),
        json!(["scan", "", null, 1]),
        json!(["state.set", "key", value]),
        json!(["state.get", "key"]),
        json!(["table", "table", "key"]),
        json!(["log", value]),
    ] {
        run(&module, Export::Handle, 1, &json!(["repeat", values, command]));
    }
    // Random bytes are slow in an unoptimized build.
    if soaks() {
        run(&module, Export::Handle, 1, &json!(["repeat", values, ["entropy", VALUE_BYTES]]));
    }
    // The limit of a call's output allows four requests.
    let requests = json!(["repeat", 4, ["http", "POST", "https://example.com", value]]);
    run(&module, Export::Handle, values.div_ceil(4), &requests);
    run(&module, Export::Handle, values, &json!(["echo"]));
    run(&module, Export::HandleBatch(1), values, &json!(["echo"]));
    run(&module, Export::HandleBatch(values), 1, &json!(["echo"]));
    run(&module, Export::OnTimer, values, &json!(["emit", "out", value]));
}

/// Runs a command in so many calls of one instance. Each must be done.
fn run(module: &Module, export: Export, calls: usize, command: &Value) {
    let mut instance = instantiate(module);
    assert!(instance.supports_batches());
    let commands = format!("[{command}]");
    let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
    let state: SharedStateBackend = Arc::new(Mutex::new(ConstantState(value.clone())));
    let message = message(&commands, value);
    let timer = timer(&commands);
    for index in 0..calls {
        let call = CallContext {
            now: NOW,
            seed: SEED,
            log: &mut |_, _| {},
            state: Some(Arc::clone(&state)),
        };
        let result = match export {
            Export::Handle => Some(instance.handle(&message, call)),
            Export::OnTimer => Some(instance.on_timer(&timer, 1, call)),
            Export::HandleBatch(left) => {
                let record = EncodedRecord::new(&message.record);
                let state = ConstantState(Bytes::new());
                instance
                    .handle_batch(Box::new(Repeated {
                        topic: message.topic.clone(),
                        record,
                        state,
                        left,
                    }))
                    .1
            }
        };
        let is_done = matches!(result, None | Some(Ok(Called::Verdict(Verdict::Done(_)))));
        assert!(is_done, "{commands:.40} in call {index} of {export:?}: {result:?}");
    }
    assert!(!instance.needs_replacement(), "{commands:.40} in {export:?}");
}

fn instantiate(module: &Module) -> Instance {
    let limits = Limits { deadline_ms: 60_000, ..ModuleLimits::default().into() };
    let cancel = &CancelFlag::default();
    let options = InstanceOptions { world: World::Consumer, limits, config: &[], cancel };
    let call = CallContext { now: NOW, seed: SEED, log: &mut |_, _| {}, state: None };
    module.instantiate(options, call).unwrap()
}

fn message(commands: &str, value: Bytes) -> Message {
    let headers = vec![Header::new("commands", commands.to_owned())];
    Message {
        topic: "in".parse().unwrap(),
        partition: 0,
        offset: Some(Offset::ZERO),
        record: Record {
            key: Some("key".into()),
            value: Some(value),
            headers,
            ..Record::default()
        },
        append_ts: Some(NOW),
        attempt: 1,
        first_failed_ts: None,
    }
}

fn timer(commands: &str) -> Timer {
    let entry = Entry { name: "timer".to_owned(), value: commands.to_owned().into() };
    Timer {
        key: "key".into(),
        entry,
        domain: TimeDomain::Event,
        at: NOW,
        hops: 0,
        depth: 0,
        lineage: None,
    }
}

/// Repeats an attempt, which must be done.
struct Repeated {
    topic: TopicName,
    record: EncodedRecord,
    state: ConstantState,
    left: usize,
}

impl BatchDriver for Repeated {
    fn attempt(&self) -> Attempt<'_> {
        Attempt::new(&self.topic, &self.record)
    }

    fn seed(&self) -> Seed {
        SEED
    }

    fn state(&mut self) -> Option<&mut dyn StateBackend> {
        Some(&mut self.state)
    }

    fn log(&mut self, _: LogLevel, _: &str) {}

    fn settle(&mut self, result: Result<VerdictRef<'_>, Failure>, must_end: bool) -> bool {
        assert!(matches!(result, Ok(Verdict::Done(_))), "{result:?}");
        self.left -= 1;
        !must_end && self.left > 0
    }
}

/// Has this value everywhere, and discards changes.
struct ConstantState(Bytes);

type StateResult<T> = Result<T, StateError>;

impl StateBackend for ConstantState {
    fn get(&mut self, _: &str) -> StateResult<Option<&[u8]>> {
        Ok(Some(&self.0))
    }

    fn set(&mut self, _: &str, _: &[u8]) -> StateResult<()> {
        Ok(())
    }

    fn delete(&mut self, _: &str) -> StateResult<()> {
        Ok(())
    }

    fn claim(&mut self, _: &[u8]) -> Result<Claim, StateLimitExceeded> {
        Ok(Claim::First)
    }

    fn fetch(&mut self, _: HttpCall) -> StateResult<CallProgress> {
        let response = CallResponse { status: 200, headers: Vec::new(), body: self.0.clone() };
        Ok(CallProgress::Answered { result: Ok(response), now: NOW })
    }

    fn get_entry(&mut self, name: &str) -> StateResult<Option<&[u8]>> {
        self.get(name)
    }

    fn set_entry(&mut self, _: &str, _: &[u8], _: Option<Due>) -> StateResult<()> {
        Ok(())
    }

    fn delete_entry(&mut self, _: &str) -> StateResult<()> {
        Ok(())
    }

    fn scan_entries(&mut self, _: &str, _: Option<&str>, _: u32) -> StateResult<Vec<Entry>> {
        Ok(vec![Entry { name: "name".to_owned(), value: self.0.clone() }])
    }

    fn table_row(&mut self, topic: &str, _: &[u8]) -> StateResult<Option<&[u8]>> {
        self.get(topic)
    }

    fn event_time(&self) -> Timestamp {
        NOW
    }

    fn clocks(&self) -> Clocks {
        Clocks::default()
    }

    fn disk_time(&self) -> Duration {
        Duration::ZERO
    }
}
