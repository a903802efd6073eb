//! Holds a restored shard until an operator releases it. See [`Restores`].

use std::io;

use logmill_log::Objects;
use logmill_model::{Restores, Timestamp};
use tokio::sync::{Mutex, watch};

use crate::Error;

/// The [`Restores`] of a shard, as they are stored.
#[derive(Debug, Default)]
pub struct RestoreState {
    current: watch::Sender<Restores>,
    /// Locked while a release is being stored.
    releasing: Mutex<()>,
}

impl RestoreState {
    /// Reads the stored restores. Call this before anything runs.
    ///
    /// # Errors
    /// [`Error::Log`]; [`Error::Io`] if they are damaged.
    pub async fn load(&self, objects: &dyn Objects) -> Result<(), Error> {
        let Some(stored) = objects.get(Restores::OBJECT).await? else { return Ok(()) };
        let damaged = |error| Error::Io {
            what: format!("read {}", Restores::OBJECT),
            source: io::Error::from(error),
        };
        self.current.send_replace(serde_json::from_slice(&stored).map_err(damaged)?);
        Ok(())
    }

    pub fn get(&self) -> Restores {
        self.current.borrow().clone()
    }

    /// Returns the time of the backup, while the shard is held.
    pub fn held(&self) -> Option<Timestamp> {
        self.current.borrow().held
    }

    /// Checks that the shard is not held.
    ///
    /// # Errors
    /// [`Error::Held`].
    pub fn require_released(&self) -> Result<(), Error> {
        self.held().map_or(Ok(()), |_| Err(Error::Held))
    }

    /// Waits until the shard is not held.
    pub async fn wait_for_release(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.current.subscribe().wait_for(|restores| restores.held.is_none()).await;
    }

    /// Durably [releases](Restores::released) the shard. Returns whether it was held.
    ///
    /// # Errors
    /// [`Error::Log`]. The release can be repeated.
    pub async fn release(
        &self,
        objects: &dyn Objects,
        now: Timestamp,
        was_idle: bool,
    ) -> Result<bool, Error> {
        let _releasing = self.releasing.lock().await;
        if self.held().is_none() {
            return Ok(false);
        }
        let released = self.get().released(now, was_idle);
        let json = serde_json::to_vec(&released).expect("it has plain fields");
        objects.put(Restores::OBJECT, json.into()).await?;
        self.current.send_replace(released);
        Ok(true)
    }
}
