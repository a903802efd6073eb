//! Writes and reads the pages of `_repairs`.

use bytes::Bytes;
use logmill_model::{DeploymentId, Offset, PartitionId, RecordBatch};
use serde::de::DeserializeOwned;

use super::Database;
use crate::internal::REPAIR_PAGE;
use crate::internal::repairs::page_records;
use crate::{Append, Commit, Error};

fn partition(deployment: DeploymentId) -> PartitionId {
    PartitionId::repairs_of(deployment).expect("a consumer has internal partitions")
}

impl Database {
    /// The offset of a deployment's next page.
    pub fn pages_end(&self, deployment: DeploymentId) -> Offset {
        self.log.end_offset(partition(deployment))
    }

    /// Appends a page that was encoded as a [`REPAIR_PAGE`]. A deployment has one writer at a time.
    ///
    /// # Errors
    ///
    /// Those of [`commit`](Self::commit). A part of the page may be durable.
    pub async fn write_page(&self, deployment: DeploymentId, page: &Bytes) -> Result<(), Error> {
        for record in page_records(page) {
            let batch = RecordBatch::from_records([&record])?;
            let appends = vec![Append::new(partition(deployment), batch)];
            self.commit(Commit { appends, ..Commit::default() }).await?;
        }
        Ok(())
    }

    /// Reads the page at `next`, and moves that past it.
    ///
    /// # Errors
    ///
    /// Those of a read; [`Error::Invalid`] if no such page is there.
    pub async fn read_page<T: DeserializeOwned>(
        &self,
        deployment: DeploymentId,
        next: &mut Offset,
    ) -> Result<Vec<T>, Error> {
        let mut page = Vec::new();
        while let Some((_, record)) = self.record_at(partition(deployment), *next).await? {
            *next = next.next();
            page.extend_from_slice(&record.value.unwrap_or_default());
            if record.key.is_some() {
                return Ok(REPAIR_PAGE.decode(Some(&page))?.unwrap_or_default());
            }
        }
        Err(REPAIR_PAGE.bad(format!("its record at offset {next} is missing")).into())
    }
}
