//! Fetches the responses to the *safe* HTTP calls, those without an effect on their receiver, that
//! a replayed version makes and its lane did not.
//!
//! These are the only requests that a repair sends, and only with `--refetch`. They get today's
//! responses. Each response is logged in the internal topic `_repairs` at once, so that a repair
//! which starts over does not send the call again. A repair also commits the responses that it has
//! used together with its result, and all later replays take them from there.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use logmill_model::{CallResponse, DeploymentId, HttpOutput, Timer, serialize_as_array};
use logmill_runtime::lanes::deployment_store::DeploymentStore;
use logmill_runtime::lanes::status::SharedStatus;
use logmill_runtime::lanes::stream::fingerprint;
use logmill_state::database::Database;
use logmill_state::internal::{CallHistory, REPAIR_PAGE, RecordPosition, StoredCall};
use logmill_wasm::CancelFlag;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::amendments::RepairEntry;
use super::hash::{hash_bytes, hash_numbers};
use super::job::{Job, POLL_INTERVAL};
use super::pages::{Pages, read_page};
use super::{Result, rejected};
use crate::StateError;
use crate::limits::{REPAIR_RESPONSE_AGE_MS_MAX, REPAIR_STOPPED_CALL_WAIT};
use crate::spill::{SpillMap, key_of};

/// How long a call may go without a response before the replay's status shows that it waits for
/// that call.
const SLOW_CALL: Duration = Duration::from_secs(2);

/// Identifies a call in all replays, by the hashes of its record or timer, of its name, and of its
/// request.
pub(super) type CallKey = [u64; 3];

/// Whether a replay sends the safe calls that have no known response.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Refetch {
    Allowed,
    Forbidden,
}

/// A response in the cache of a replayed version.
struct KnownResponse {
    response: CallResponse,
    /// Whether later replays will find the response: it is recorded or committed already, or will
    /// be committed with this repair. Otherwise its first use adds it to this repair.
    is_kept: bool,
}

serialize_as_array!(KnownResponse [response, is_kept]);

/// A safe call that has no known response.
pub(super) struct UnansweredCall {
    pub(super) key: CallKey,
    pub(super) record: RecordPosition,
    /// The record's call history, in which this call is pending.
    pub(super) history: CallHistory,
    pub(super) request: HttpOutput,
}

/// The cache of responses that repairs have fetched, and the means to fetch further ones. All lanes
/// of a replayed version share it.
pub(super) struct Responses {
    db: Arc<Database>,
    runtime: Handle,
    store: Arc<DeploymentStore>,
    deployment: DeploymentId,
    stop: CancelFlag,
    are_lanes_stopped: Arc<AtomicBool>,
    /// The replay's status, which shows a slow call.
    status: SharedStatus,
    /// Whether the replay may send calls.
    pub(super) may_send: bool,
    known: Mutex<SpillMap<KnownResponse>>,
    /// The responses that this repair has used and must commit with its result, as
    /// [`RepairEntry`]s, until it logs them.
    pub(super) unlogged: Mutex<Pages>,
    /// The number of responses that this repair has used and must commit with its result.
    used: AtomicU64,
}

/// Returns the key of a call that `timer` makes, or if that is `None`, that the record at the
/// position `record` makes.
pub(super) fn call_key(
    timer: Option<&Timer>,
    record: RecordPosition,
    call: &StoredCall,
) -> CallKey {
    let cause = match timer {
        Some(timer) => fingerprint(timer),
        None => hash_numbers(key_of(record)),
    };
    [cause, hash_bytes(call.name.as_bytes()), call.digest.hash()]
}

impl Responses {
    pub(super) fn new(job: &Job, refetch: Refetch) -> Self {
        Self {
            db: Arc::clone(&job.db),
            runtime: job.runtime.clone(),
            store: Arc::clone(&job.store),
            deployment: job.record.deployment,
            stop: job.stop.clone(),
            are_lanes_stopped: Arc::clone(&job.are_lanes_stopped),
            status: job.status.clone(),
            may_send: refetch == Refetch::Allowed,
            known: Mutex::new(SpillMap::new(&job.db)),
            unlogged: Mutex::new(Pages::new(&job.db)),
            used: AtomicU64::new(0),
        }
    }

    /// Loads the recent responses of repairs that were interrupted or not confirmed. Call this
    /// before [`add_committed`](Self::add_committed), whose responses take precedence.
    pub(super) fn load_uncommitted(&self, job: &Job) -> Result<()> {
        let since = job.db.clock.now().minus_ms(REPAIR_RESPONSE_AGE_MS_MAX);
        for mut page in
            job.block_on(job.db.repair_pages.calls_pages_since(self.deployment, since))?
        {
            for entry in read_page(job, &mut page)? {
                if let RepairEntry::Response(key, response) = entry {
                    let known = KnownResponse { response: *response, is_kept: false };
                    self.known.lock().insert(&key, &known)?;
                }
            }
        }
        Ok(())
    }

    /// Adds a response that later replays find without this repair, because a committed repair has
    /// used it or a lane has recorded it.
    pub(super) fn add_committed(&self, key: CallKey, response: CallResponse) -> Result<()> {
        self.known.lock().insert(&key, &KnownResponse { response, is_kept: true })
    }

    /// Returns the number of responses that this replay has used, and that no committed repair has
    /// stored.
    pub(super) fn used_count(&self) -> u64 {
        self.used.load(Relaxed)
    }

    /// Returns the cached response to a call, if there is one. A response of an uncommitted repair
    /// then becomes part of this repair.
    pub(super) fn get(&self, key: CallKey) -> Result<Option<CallResponse>> {
        let Some(KnownResponse { response, is_kept }) = self.known.lock().get(&key)? else {
            return Ok(None);
        };
        if !is_kept {
            self.keep(key, &response)?;
        }
        Ok(Some(response))
    }

    /// Returns the cached response to a call only if it is stored for later replays already. Unlike
    /// [`get`](Self::get), this adds nothing to the repair.
    pub(super) fn get_kept(&self, key: CallKey) -> Result<Option<CallResponse>> {
        let known = self.known.lock().get(&key)?;
        Ok(known.filter(|known| known.is_kept).map(|known| known.response))
    }

    /// Caches a response, and adds it to the entries that this repair commits.
    fn keep(&self, key: CallKey, response: &CallResponse) -> Result<()> {
        let known = KnownResponse { response: response.clone(), is_kept: true };
        self.known.lock().insert(&key, &known)?;
        self.used.fetch_add(1, Relaxed);
        self.unlogged.lock().push(&RepairEntry::Response(key, Box::new(response.clone())))
    }

    /// Sends a call within the deployment's limits and with its retries, and logs the response.
    ///
    /// # Errors
    ///
    /// A rejection of the replay if the call gets no response. The module must not see that
    /// failure, since the repair would then replace a result with a failure.
    pub(super) fn fetch(&self, call: &UnansweredCall) -> Result<CallResponse> {
        let line = call.request.line_without_query();
        let failed = |why: &str| {
            rejected(format!(
                "the call {line} has failed: {why}; the repair has changed nothing, and repeating it sends only the remaining calls"
            ))
        };
        let Some(sending) = self.store.send_safe_call(call.record, &call.history, &call.request)
        else {
            return Err(failed("the deployment is not running"));
        };

        let began = Instant::now();
        let mut sending = pin!(sending);
        let mut is_reported = false;
        let result = loop {
            if self.stop.is_canceled() {
                return Err(StateError::ShuttingDown.into());
            }
            if self.are_lanes_stopped.load(Relaxed) && began.elapsed() > REPAIR_STOPPED_CALL_WAIT {
                return Err(failed("it had no response in time, and the lanes had to be resumed"));
            }
            if !is_reported && began.elapsed() > SLOW_CALL {
                is_reported = true;
                self.status.report(Some(
                    format!("the call {line} is slow or failing, and is being retried").into(),
                ));
            }
            if let Ok(result) =
                self.runtime.block_on(async { timeout(POLL_INTERVAL, &mut sending).await })
            {
                break result?;
            }
        };
        if is_reported {
            self.status.report(None);
        }

        let response = result.map_err(|failure| match failure.status {
            Some(status) => failed(&format!("the receiver responded with {status}")),
            None => failed(&failure.reason),
        })?;

        let page =
            REPAIR_PAGE.encode(&[RepairEntry::Response(call.key, Box::new(response.clone()))]);
        self.runtime.block_on(self.db.repair_pages.write_calls_page(self.deployment, &page))?;
        self.keep(call.key, &response)?;
        Ok(response)
    }
}
