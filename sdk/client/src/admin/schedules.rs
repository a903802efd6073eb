//! Delayed records and cron schedules.

use logmill_model::{BatchBuilder, CronName, ScheduleId, TopicName};
use logmill_wire::limits::REQUEST_BYTES_MAX;
use logmill_wire::{
    CronDescription, CronEntry, DelayedRecord, ScheduleDescription, ScheduleRequest, SchedulesPage,
    Upload, ops,
};

use super::typed;
use crate::{Admin, Error};

impl Admin {
    /// Delays a record: the broker produces it when it is due. Returns when that is durable.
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
    /// let (topic, deliver) = ("reminders".parse()?, DeliverAt::Delay(60_000));
    /// let request = ScheduleRequest { topic, partition: None, record, deliver };
    /// let delayed = client.admin().schedule(request).await?;
    /// client.admin().cancel_schedule(delayed.id).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown topic; bad request for more than 365 days; record too large. The key and headers
    /// may have 250 KiB.
    pub async fn schedule(&self, request: ScheduleRequest) -> Result<ScheduleDescription, Error> {
        let mut request = Box::new(request);
        let is_large = BatchBuilder::encoded_bytes(&request.record) > REQUEST_BYTES_MAX / 2;
        let Some(value) = request.record.value.take_if(|_| is_large) else {
            return self.call(ops::ScheduleCreate(request)).await;
        };
        let upload = Upload { length: value.len() as u64, edit: None, schedule: Some(request) };
        typed(self.send(upload, value).await?)
    }

    /// Lists the next delayed records (at most `max`, up to 1000) and their total count.
    pub async fn schedules(
        &self,
        topic: Option<TopicName>,
        max: u32,
    ) -> Result<SchedulesPage, Error> {
        self.call_all(ops::ScheduleLs { topic, max }).await
    }

    /// Shows a delayed record.
    ///
    /// # Errors
    /// [`Error::Rejected`]: bad request if the record is no longer pending.
    pub async fn delayed_record(&self, id: ScheduleId) -> Result<DelayedRecord, Error> {
        self.call(ops::ScheduleDescribe { id }).await
    }

    /// Cancels a delayed record. Returns whether it was still pending.
    pub async fn cancel_schedule(&self, id: ScheduleId) -> Result<bool, Error> {
        self.call(ops::ScheduleCancel { id }).await
    }

    /// Creates a cron entry: the broker produces its record on schedule.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown topic; bad request if the name is in use, or the expression has no next time.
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
    /// [`Error::Rejected`]: bad request if the entry does not exist.
    pub async fn delete_cron(&self, name: CronName) -> Result<(), Error> {
        self.call(ops::CronDelete { name, owner: None }).await
    }
}
