//! Administration of delayed records and cron schedules.

use logmill_model::{BatchBuilder, CronName, ScheduleId, TopicName};
use logmill_wire::limits::REQUEST_BYTES_MAX;
use logmill_wire::{
    CronDescription, CronEntry, DelayedRecord, ScheduleDescription, ScheduleRequest, SchedulesPage,
    Upload, ops,
};

use super::typed;
use crate::{Admin, Error};

impl Admin {
    /// Schedules a delayed record, which the broker produces when it is due. Returns once the
    /// schedule is durable.
    ///
    /// If the connection is lost and the record has an `idempotency-key` header, the call is
    /// retried and the record is scheduled once. Otherwise it fails with [`Error::OutcomeUnknown`].
    ///
    /// ```no_run
    /// # async fn example(client: logmill_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use logmill_client::{DeliverAt, Header, Record, ScheduleRequest};
    ///
    /// let headers = vec![Header::new("idempotency-key", "reminder-17")];
    /// let record = Record { value: Some("pay".into()), headers, ..Record::default() };
    /// let topic = "reminders".parse()?;
    /// let deliver = DeliverAt::Delay(60_000);
    /// let request = ScheduleRequest { topic, partition: None, record, deliver };
    /// let delayed = client.admin().schedule(request).await?;
    /// client.admin().cancel_schedule(delayed.id).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Rejected`] if the topic does not exist, if the delay is more than 365 days, or if
    /// the record is too large. Its key and headers may have 250 KiB together.
    pub async fn schedule(&self, request: ScheduleRequest) -> Result<ScheduleDescription, Error> {
        let mut request = Box::new(request);
        let is_large = BatchBuilder::encoded_bytes(&request.record) > REQUEST_BYTES_MAX / 2;
        let large_value = if is_large { request.record.value.take() } else { None };
        let Some(value) = large_value else {
            return self.call(ops::ScheduleCreate(request)).await;
        };

        // The value may not fit in a request, so it follows as an upload.
        let upload = Upload { length: value.len() as u64, edit: None, schedule: Some(request) };
        typed(self.send(upload, value).await?)
    }

    /// Lists the delayed records that are due next, and their total count. The page has at most
    /// `max` of them, and never more than 1,000. A `topic` of `None` selects all topics.
    pub async fn schedules(
        &self,
        topic: Option<TopicName>,
        max: u32,
    ) -> Result<SchedulesPage, Error> {
        self.call_all(ops::ScheduleLs { topic, max }).await
    }

    /// Returns a delayed record that is still pending.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the record is no longer pending.
    pub async fn delayed_record(&self, id: ScheduleId) -> Result<DelayedRecord, Error> {
        self.call(ops::ScheduleDescribe { id }).await
    }

    /// Cancels a delayed record. Returns whether it was still pending.
    pub async fn cancel_schedule(&self, id: ScheduleId) -> Result<bool, Error> {
        self.call(ops::ScheduleCancel { id }).await
    }

    /// Creates a cron entry, whose record the broker produces at each time of its schedule.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the topic does not exist, if the name is in use, or if the expression
    /// has no next time.
    pub async fn create_cron(&self, entry: CronEntry) -> Result<CronDescription, Error> {
        self.call(ops::CronCreate(Box::new(entry))).await
    }

    /// Lists the cron entries, by name.
    pub async fn crons(&self) -> Result<Vec<CronDescription>, Error> {
        self.call(ops::CronLs).await
    }

    /// Deletes a cron entry.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the entry does not exist.
    pub async fn delete_cron(&self, name: CronName) -> Result<(), Error> {
        self.call(ops::CronDelete { name, owner: None }).await
    }
}
