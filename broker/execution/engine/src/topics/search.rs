//! Searches the partitions of a topic from the newest record to the oldest, one page of matches at
//! a time.
//!
//! Each partition is read backward in [windows](logmill_history::backward) of batches. The next
//! window is always in the partition whose remaining records may be the newest, which merges the
//! partitions by append time. **A search keeps nothing between requests**: the cursor that the
//! client passes back has the position in every partition.

mod scan;

use std::sync::Arc;
use std::time::Instant;

use logmill_history::backward::ScanQuota;
use logmill_history::limits::SEARCH_BYTES_MAX;
use logmill_matching::Expression;
use logmill_model::{Search, SearchPage, StartPosition, TopicName};

#[cfg(doc)]
use crate::StateError;
use crate::limits::SEARCH_TIME_MAX;
use crate::topics::Topics;
use crate::{CatalogError, Error};
use scan::{Merge, Position, Scanner};

impl Topics {
    /// Returns the next page of a search. The scan is limited in records, bytes and time; `quota`
    /// lowers the limit on bytes, and is charged for those read. Every page advances the cursor.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`]; [`StateError::UnknownPartition`];
    /// [`CatalogError::BadExpression`]; [`Error::InvalidParameter`] if the cursor does not belong
    /// to this topic; [`StateError::Log`].
    pub async fn search(
        &self,
        topic: &TopicName,
        search: &Search,
        quota: &ScanQuota,
    ) -> Result<SearchPage, Error> {
        if let Some(partition) = search.partition {
            self.db.topics.partition(topic, partition)?;
        }
        let mut merge = Merge::new(&self.describe(topic)?.partitions, search)?;

        let source = search.expression.clone();
        let compile = move || source.as_deref().map(Expression::new).transpose();
        let compiled = self.supervisor.workers.front_pool.run(None, compile).await?;
        let expression = compiled.map_err(CatalogError::from)?;
        let scanner = Arc::new(Scanner {
            topic: topic.clone(),
            expression,
            key: search.key.clone(),
            from: search.from,
            bytes_max: (quota.bytes_max as u64).min(SEARCH_BYTES_MAX),
        });

        let started = Instant::now();
        let mut page = SearchPage::default();
        let mut is_at_limit = false;
        while let Some(mut position) = merge.next_position(&page) {
            if is_at_limit {
                page.is_limited = true;
                break;
            }
            if let Some(to) = position.to.take() {
                let end =
                    self.offset_of(topic, position.partition, StartPosition::Time(to)).await?;
                position.before = position.before.min(end);
            }
            if !position.is_done() {
                let charged = page.bytes;
                (position, page) = self.scan_window(&scanner, position, page).await?;
                quota.charge((page.bytes - charged) as usize);
            }
            merge.advance(position, &mut page);
            is_at_limit = scanner.is_at_limit(&page) || started.elapsed() > SEARCH_TIME_MAX;
        }
        Ok(merge.finish(page))
    }

    /// Reads the next window of one partition, and scans it on a worker thread. Returns the
    /// position after that, and the page with the new matches.
    async fn scan_window(
        &self,
        scanner: &Arc<Scanner>,
        mut position: Position,
        mut page: SearchPage,
    ) -> Result<(Position, SearchPage), Error> {
        let partition = self.db.topics.partition(&scanner.topic, position.partition)?;
        let unread = position.start..position.before;
        let window = position.reader.read(&self.db, partition, unread).await?;
        if window.is_corrupt {
            page.corrupt += window.start.distance_to(position.before);
        }
        let scanner = Arc::clone(scanner);
        let job = move || {
            scanner.scan(&window.batches, window.start, &mut position, &mut page);
            (position, page)
        };
        Ok(self.supervisor.workers.front_pool.run(None, job).await?)
    }
}

#[cfg(test)]
mod tests;
