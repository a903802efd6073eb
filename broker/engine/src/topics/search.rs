//! Searches the partitions of a topic from the newest record to the oldest.
//!
//! The log reads only forward, so each partition is read in windows that move toward its start. The next
//! window is always in the partition whose remaining records may be the newest, which merges the
//! partitions by append time. **A search keeps nothing between requests**: its cursor has every position.

mod scan;

use std::sync::Arc;
use std::time::Instant;

use logmill_log::StoredBatch;
use logmill_model::{Offset, Search, SearchPage, StartPosition, TopicName};

use crate::Error;
use crate::limits::{SEARCH_BYTES_MAX, SEARCH_TIME_MAX};
use crate::matching::Expression;
use crate::topics::Topics;
use scan::{Merge, Position, Scanner};

/// The offsets just before a position.
enum Window {
    /// All batches from this offset on. They may extend past the window at both ends.
    Batches(Offset, Vec<StoredBatch>),
    /// The records from this offset on are corrupt.
    Corrupt(Offset),
    /// Retention has moved the start of the partition to this offset.
    Trimmed(Offset),
}

impl Topics {
    /// Returns the next page of a search. The scan is limited in records, bytes and time; `bytes_max`
    /// lowers the limit on bytes. Every page advances the cursor.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], [`Error::UnknownPartition`], [`Error::BadExpression`];
    /// [`Error::InvalidParameter`] if the cursor is not one of this topic; [`Error::Log`].
    pub async fn search(
        &self,
        topic: &TopicName,
        search: &Search,
        bytes_max: u64,
    ) -> Result<SearchPage, Error> {
        if let Some(partition) = search.partition {
            self.db.partition(topic, partition)?;
        }
        let mut merge = Merge::new(&self.describe(topic)?.partitions, search)?;
        let source = search.expression.clone();
        let compile = move || source.as_deref().map(Expression::new).transpose();
        let expression = self.supervisor.workers.front_pool.run(None, compile).await??;
        let scanner = Arc::new(Scanner {
            topic: topic.clone(),
            expression,
            key: search.key.clone(),
            from: search.from,
            bytes_max: bytes_max.min(SEARCH_BYTES_MAX),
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
                (position, page) = self.scan_window(&scanner, position, page).await?;
            }
            merge.advance(position, &mut page);
            is_at_limit = scanner.is_at_limit(&page) || started.elapsed() > SEARCH_TIME_MAX;
        }
        Ok(merge.finish(page))
    }

    async fn scan_window(
        &self,
        scanner: &Arc<Scanner>,
        mut position: Position,
        mut page: SearchPage,
    ) -> Result<(Position, SearchPage), Error> {
        match self.read_window(&scanner.topic, &mut position).await? {
            Window::Batches(from, batches) => {
                let scanner = Arc::clone(scanner);
                let job = move || {
                    scanner.scan(&batches, from, &mut position, &mut page);
                    (position, page)
                };
                return self.supervisor.workers.front_pool.run(None, job).await;
            }
            Window::Corrupt(from) => {
                page.corrupt += from.distance_to(position.before);
                position.before = from;
            }
            Window::Trimmed(start) => position.start = start,
        }
        Ok((position, page))
    }

    /// Reads the window before a position. Halves it until a single read covers it.
    async fn read_window(
        &self,
        topic: &TopicName,
        position: &mut Position,
    ) -> Result<Window, Error> {
        let Position { partition, before, read_bytes, .. } = *position;
        let mut from = position.window_start();
        loop {
            let reached = match self.read_partition(topic, partition, from, read_bytes).await {
                Ok(chunk) => match chunk.batches.last().map(|last| last.envelope.end_offset()) {
                    Some(end) if end < before => end,
                    _ => {
                        position.resize(from);
                        return Ok(Window::Batches(from, chunk.batches));
                    }
                },
                Err(Error::CorruptRange(range)) if range.to > from && range.to < before => range.to,
                Err(Error::CorruptRange(range)) if range.to >= before && range.from < before => {
                    return Ok(Window::Corrupt(range.from.max(position.start)));
                }
                Err(error) => {
                    let start = self.offset_of(topic, partition, StartPosition::Earliest).await?;
                    return if start > from { Ok(Window::Trimmed(start)) } else { Err(error) };
                }
            };
            from = reached.max(Offset(from.0.midpoint(before.0)));
        }
    }
}

#[cfg(test)]
mod tests;
