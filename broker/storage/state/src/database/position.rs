//! Resolves start positions to offsets.

use logmill_model::{Offset, PartitionId, StartPosition, Timestamp};

use crate::Error;
use crate::database::Database;

impl Database {
    /// The current offset of a position. May read from disk.
    pub async fn position(
        &self,
        partition: PartitionId,
        at: StartPosition,
    ) -> Result<Offset, Error> {
        match at {
            StartPosition::Time(time) => self.offset_at(partition, time).await,
            StartPosition::Ago(ms) => {
                self.offset_at(partition, self.clock.now().minus_ms(ms)).await
            }
            at => self.untimed_position(partition, at).map(Option::unwrap_or_default),
        }
    }

    /// The current offset of a position; None if the position is a time, which has to be looked up in the
    /// log.
    pub fn untimed_position(
        &self,
        partition: PartitionId,
        at: StartPosition,
    ) -> Result<Option<Offset>, Error> {
        let start = self.log.start_offset(partition);
        let end = self.log.end_offset(partition);
        match at {
            StartPosition::Earliest => Ok(Some(start)),
            // An open transaction is still to come.
            StartPosition::Latest => Ok(Some(self.views.stable_end(partition))),
            StartPosition::Offset(asked) if (start..=end).contains(&asked) => Ok(Some(asked)),
            StartPosition::Offset(asked) => Err(Error::OffsetOutOfRange { asked, start, end }),
            StartPosition::Time(_) | StartPosition::Ago(_) => Ok(None),
        }
    }

    /// The first offset that was appended at this time or later; the end if there is none yet.
    async fn offset_at(&self, partition: PartitionId, time: Timestamp) -> Result<Offset, Error> {
        let found = self.log.offset_at(partition, time).await;
        found.map_err(|error| Error::from_read(error, &self.views.catalog()))
    }
}
