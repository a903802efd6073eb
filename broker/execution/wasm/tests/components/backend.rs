//! A state backend for tests.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use logmill_model::{CallResult, Clocks, Due, Entry, HttpCall, Timestamp};
use logmill_platform::thread_cpu_time;
use logmill_wasm::{CallProgress, Claim, StateBackend, StateError, StateLimitExceeded};
use parking_lot::Mutex;

/// Returns fixed responses and records the requests.
pub(crate) struct Fake {
    pub value: Option<&'static str>,
    pub claim: Claim,
    /// The result of every HTTP call; None if they are pending.
    pub call_result: Option<CallResult>,
    pub is_full: bool,
    /// The response to every read.
    pub error: Option<StateError>,
    /// The CPU time that each read takes.
    pub read_time: Duration,
    /// The total time of the reads, if they count as reads of the disk.
    pub disk_time: Option<Duration>,
    pub requests: Vec<String>,
}

impl Fake {
    pub(crate) fn new() -> Self {
        Self {
            value: None,
            claim: Claim::First,
            call_result: None,
            is_full: false,
            error: None,
            read_time: Duration::ZERO,
            disk_time: None,
            requests: Vec::new(),
        }
    }

    pub(crate) fn shared(self) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(self))
    }

    fn read(&mut self, request: String) -> Result<Option<&[u8]>, StateError> {
        self.requests.push(request);
        let began = thread_cpu_time();
        while thread_cpu_time() - began < self.read_time {
            std::hint::spin_loop();
        }
        if let Some(disk_time) = &mut self.disk_time {
            *disk_time += thread_cpu_time() - began;
        }
        match &self.error {
            Some(error) => Err(error.clone()),
            None => Ok(self.value.map(str::as_bytes)),
        }
    }

    fn write(&mut self, request: String) -> Result<(), StateLimitExceeded> {
        self.requests.push(request);
        if self.is_full { Err(StateLimitExceeded { what: "state", bytes_max: 7 }) } else { Ok(()) }
    }
}

impl StateBackend for Fake {
    fn get(&mut self, key: &str) -> Result<Option<&[u8]>, StateError> {
        self.read(format!("get {key}"))
    }

    fn set(&mut self, key: &str, value: &[u8]) -> Result<(), StateError> {
        Ok(self.write(format!("set {key} {}", String::from_utf8_lossy(value)))?)
    }

    fn delete(&mut self, key: &str) -> Result<(), StateError> {
        Ok(self.write(format!("delete {key}"))?)
    }

    fn claim(&mut self, key: &[u8]) -> Result<Claim, StateLimitExceeded> {
        self.write(format!("claim {}", String::from_utf8_lossy(key)))?;
        Ok(self.claim.clone())
    }

    fn get_entry(&mut self, name: &str) -> Result<Option<&[u8]>, StateError> {
        self.read(format!("get-entry {name}"))
    }

    fn set_entry(&mut self, name: &str, value: &[u8], due: Option<Due>) -> Result<(), StateError> {
        let value = String::from_utf8_lossy(value);
        let due = due.map(|due| (due.domain.as_str(), due.at.0, due.is_timer));
        Ok(self.write(format!("set-entry {name} {value} {due:?}"))?)
    }

    fn delete_entry(&mut self, name: &str) -> Result<(), StateError> {
        Ok(self.write(format!("delete-entry {name}"))?)
    }

    fn scan_entries(
        &mut self,
        prefix: &str,
        after: Option<&str>,
        max: u32,
    ) -> Result<Vec<Entry>, StateError> {
        let value =
            self.read(format!("scan {prefix} {after:?} {max}"))?.map(Bytes::copy_from_slice);
        Ok(value.map(|value| Entry { name: "found".to_owned(), value }).into_iter().collect())
    }

    fn table_row(&mut self, topic: &str, key: &[u8]) -> Result<Option<&[u8]>, StateError> {
        self.read(format!("row {topic} {}", String::from_utf8_lossy(key)))
    }

    fn fetch(&mut self, call: HttpCall) -> Result<CallProgress, StateError> {
        self.write(format!("fetch {} {} {}", call.name, call.request.method, call.is_safe))?;
        Ok(match self.call_result.clone() {
            Some(result) => CallProgress::Answered { result, now: Timestamp(44) },
            None => CallProgress::Pending,
        })
    }

    fn event_time(&self) -> Timestamp {
        Timestamp(11)
    }

    fn clocks(&self) -> Clocks {
        Clocks::new(Timestamp(33), Timestamp(22))
    }

    fn disk_time(&self) -> Duration {
        self.disk_time.unwrap_or_default()
    }
}
