//! Deletes generations, and the chunks that only they have used.

use std::collections::BTreeSet;

use logmill_model::BackupRetention;

use crate::generation::{chunk_object, generation_object};
use crate::{Error, Generation, Repository};

impl Repository {
    /// Applies the retention of `newest`, which has just been verified, to the earlier generations
    /// of its series. Then deletes those of the `candidates` for unused chunks that no generation
    /// has. Returns the names of the deleted generations.
    pub(crate) fn prune(
        &self,
        newest: &Generation,
        candidates: BTreeSet<String>,
    ) -> Result<Vec<String>, Error> {
        let series = &newest.series;
        let mut numbers = self.numbers(series)?;
        numbers.retain(|number| *number < newest.number);
        let mut earlier = Vec::new();
        for number in &numbers {
            match self.generation(series, *number) {
                Ok(generation) => earlier.push(generation),
                // It expires together with the next one that can be read.
                Err(Error::Damaged { .. }) => {}
                Err(error) => return Err(error),
            }
        }

        let expired = &earlier[..expired_count(&earlier, newest)];
        let last_expired = expired.last().map_or(0, |generation| generation.number);
        for number in numbers.into_iter().take_while(|number| *number <= last_expired) {
            self.delete(&generation_object(series, number))?;
        }
        self.delete_unused(&newest.series, candidates)?;
        Ok(expired.iter().map(|generation| generation.name.clone()).collect())
    }

    /// Deletes everything of a series, including generations that cannot be read, and what an
    /// interrupted backup has left. If it is interrupted, it can be repeated.
    ///
    /// # Errors
    /// [`Error::Store`].
    pub fn remove_series(&self, series: &str) -> Result<(), Error> {
        for number in self.numbers(series)? {
            self.delete(&generation_object(series, number))?;
        }
        self.chunks(series)?.keys().try_for_each(|hash| self.delete(&chunk_object(series, hash)))
    }

    /// Deletes a generation, and the chunks that no other has.
    ///
    /// # Errors
    /// [`Error::Rejected`] if it is the newest of several in its series, since the log could then no
    /// longer continue and prune that; [`Error::Store`]; [`Error::Damaged`] for another generation.
    pub fn remove(&self, generation: &Generation) -> Result<(), Error> {
        let Generation { name, series, number, .. } = generation;
        let numbers = self.numbers(series)?;
        if numbers == [*number] {
            return self.remove_series(series);
        }
        if numbers.last() == Some(number) {
            return Err(Error::Rejected(format!(
                "{name} is the newest generation of series {series}; make another backup first, or remove the whole series"
            )));
        }

        // A running backup may have stored chunks that no generation has yet, so only those of the
        // removed generation are candidates.
        let candidates = match self.file_list(generation) {
            Ok(files) => files.hashes(generation),
            // The next backup of the series deletes its chunks.
            Err(Error::Damaged { .. }) => BTreeSet::new(),
            Err(error) => return Err(error),
        };
        self.delete(&generation.object())?;
        self.delete_unused(series, candidates)
    }

    /// Deletes those of the `candidates` that no generation of the series has. Deletes nothing if a
    /// generation cannot be read, since it may have any of them.
    fn delete_unused(&self, series: &str, mut candidates: BTreeSet<String>) -> Result<(), Error> {
        for number in self.numbers(series)? {
            if candidates.is_empty() {
                break;
            }
            let generation = self.generation(series, number)?;
            candidates = &candidates - &self.file_list(&generation)?.hashes(&generation);
        }
        candidates.iter().try_for_each(|hash| self.delete(&chunk_object(series, hash)))
    }
}

/// Returns how many of the `earlier` generations, which are ordered oldest first, the retention of
/// `newest` no longer keeps.
fn expired_count(earlier: &[Generation], newest: &Generation) -> usize {
    match newest.keep {
        BackupRetention::Count(count) => (earlier.len() + 1).saturating_sub(count.get() as usize),
        BackupRetention::AgeMs(age_ms) => {
            let is_old = |one: &&Generation| one.created_ts.plus_ms(age_ms) <= newest.created_ts;
            // The last of those has the state at the beginning of the retention. Without it, the first
            // backup after a long pause would remove all others.
            earlier.iter().take_while(is_old).count().saturating_sub(1)
        }
    }
}
