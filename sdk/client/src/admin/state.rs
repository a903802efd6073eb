//! Queries of the state of a deployment's module. They need the right `read-state`.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{BoxStream, iter, try_unfold};
use futures_util::{StreamExt as _, TryStreamExt as _};
use logmill_model::{DeploymentName, as_ms};
use logmill_wire::{SourceOffset, StatePage, StateRequest, StateValue, ops};

use crate::{Admin, Error};

impl Admin {
    /// Returns the value of a state key in each lane of a deployment that has it. For a stream
    /// module, returns the entries of a record key. The result is empty if there are none.
    ///
    /// ```no_run
    /// # async fn example(admin: logmill_client::Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// for found in admin.state("visits".parse()?, "anna").await? {
    ///     println!("{}", String::from_utf8_lossy(&found.value));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The same as for [`read_state`](Self::read_state).
    pub async fn state(
        &self,
        name: DeploymentName,
        key: impl AsRef<[u8]>,
    ) -> Result<Vec<StateValue>, Error> {
        let key = Some(Bytes::copy_from_slice(key.as_ref()));
        self.state_values(StateRequest { key, ..StateRequest::new(name) }).try_collect().await
    }

    /// Returns the values of all state keys that begin with `prefix`, like [`state`](Self::state).
    /// It collects all pages in memory, so use [`state_values`](Self::state_values) for large
    /// results.
    ///
    /// # Errors
    /// The same as for [`read_state`](Self::read_state).
    pub async fn state_prefix(
        &self,
        name: DeploymentName,
        prefix: impl AsRef<[u8]>,
    ) -> Result<Vec<StateValue>, Error> {
        let prefix = Some(Bytes::copy_from_slice(prefix.as_ref()));
        self.state_values(StateRequest { prefix, ..StateRequest::new(name) }).try_collect().await
    }

    /// Returns a stream of all state values that `request` selects, which holds one page in memory
    /// at a time. The stream's errors are those of [`read_state`](Self::read_state).
    pub fn state_values(
        &self,
        request: StateRequest,
    ) -> BoxStream<'static, Result<StateValue, Error>> {
        let pages = try_unfold((self.clone(), Some(request)), |(admin, request)| async move {
            let Some(request) = request else { return Ok::<_, Error>(None) };
            let page = admin.read_state(request.clone()).await?;
            let next = page.next.map(|after| StateRequest { after: Some(after), ..request });
            Ok(Some((iter(page.values).map(Ok), (admin, next))))
        });
        pages.try_flatten().boxed()
    }

    /// Reads a page of a module's state: at most 1000 values, and about 1 MiB. Each page is current when
    /// it is read; several pages are not a snapshot.
    ///
    /// ```no_run
    /// # async fn example(admin: logmill_client::Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// use logmill_client::StateRequest;
    ///
    /// let mut request = StateRequest::new("visits".parse()?);
    /// request.prefix = Some("eu/".into());
    /// loop {
    ///     let page = admin.read_state(request.clone()).await?;
    ///     println!("{} values", page.values.len());
    ///     let Some(next) = page.next else { break };
    ///     request.after = Some(next);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist or the request is invalid; as corrupt
    /// if some state may be lost; and as unavailable, which is retryable, while the state is being
    /// loaded or repaired.
    pub async fn read_state(&self, request: StateRequest) -> Result<StatePage, Error> {
        self.call(ops::StateRead(Box::new(request))).await
    }

    /// Waits until a record has its final outcome in a deployment. `timeout` may be at most 30 s.
    /// Later reads of the state include the record's changes.
    ///
    /// ```no_run
    /// # async fn example(client: logmill_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// use logmill_client::{Record, SourceOffset};
    ///
    /// let producer = client.producer("clicks".parse()?).await?;
    /// let click = Record { key: Some("anna".into()), value: Some("{}".into()), ..Record::default() };
    /// let ack = producer.send(click).await?.wait().await?;
    /// let record = SourceOffset { topic: "clicks".parse()?, partition: ack.partition, offset: ack.offset };
    /// let admin = client.admin();
    /// admin.wait_until_processed("visits".parse()?, record, Duration::from_secs(5)).await?;
    /// let visits = admin.state("visits".parse()?, "anna").await?;
    /// assert!(!visits.is_empty());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Rejected`] in these cases:
    ///
    /// - `timeout` has passed and the record is not processed yet. This error is retryable.
    /// - The record was dead-lettered, dropped without being passed to the module, lost or skipped.
    /// - The deployment, the partition or the offset does not exist, or the topic is not a source.
    /// - `timeout` is too long.
    pub async fn wait_until_processed(
        &self,
        name: DeploymentName,
        record: SourceOffset,
        timeout: Duration,
    ) -> Result<(), Error> {
        self.call(ops::StateWait { name, record, wait_ms: as_ms(timeout) }).await
    }
}
