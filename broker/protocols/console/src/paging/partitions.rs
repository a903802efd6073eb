//! Pages through the items in several partitions, such as records or dead letters, merged by time.
//!
//! A *cut* has one offset for each partition, and a page is the items between two cuts. The earlier
//! page ends at its lower cut, and the later page starts at its upper one. So paging in either
//! direction neither skips nor repeats an item, however many were appended meanwhile.

use std::collections::VecDeque;
use std::ops::Range;

use futures_util::future::try_join_all;
use logmill_model::{Offset, SearchCursor, Timestamp};
use logmill_wire::PartitionDescription;

use super::{Address, Pager};
use crate::{ErrorResponse, form};

/// The field with the cut at which a page ends.
const BEFORE: &str = "before";
/// The field with the cut at which a page starts.
const SINCE: &str = "since";
/// The number of partitions that are read at the same time.
const READS_AT_ONCE: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Earlier,
    Later,
}

impl Direction {
    /// Returns up to `count` offsets of a partition that lie in this direction from `position`.
    pub(crate) fn range(
        self,
        partition: &PartitionDescription,
        position: Offset,
        count: u64,
    ) -> Range<Offset> {
        match self {
            Self::Earlier => {
                Offset(position.0.saturating_sub(count)).max(partition.start)..position
            }
            Self::Later => position..Offset(position.0.saturating_add(count)).min(partition.end),
        }
    }
}

/// Reads the items of a list.
pub(crate) trait PartitionReader: Sync {
    type Item: Send;

    /// Returns the time and the offset of an item.
    fn place(item: &Self::Item) -> (Timestamp, Offset);

    /// Returns about `wanted` items that lie in a direction from `position`, nearest first, and the
    /// position at which to continue. It may return fewer to limit its work.
    fn read(
        &self,
        partition: &PartitionDescription,
        direction: Direction,
        position: Offset,
        wanted: usize,
    ) -> impl Future<Output = Result<(Vec<Self::Item>, Offset), ErrorResponse>> + Send;
}

/// The cut at which a page begins to be read, and the direction in which it is read.
pub(crate) struct Anchor {
    pub(crate) direction: Direction,
    pub(crate) cut: Vec<Offset>,
}

impl Anchor {
    /// The anchor of the page with the newest items.
    pub(crate) fn newest(partitions: &[PartitionDescription]) -> Self {
        let cut = partitions.iter().map(|partition| partition.end).collect();
        Self { direction: Direction::Earlier, cut }
    }

    /// Returns the anchor that a link of [`Listing::pager`] has put into an address, if any.
    pub(crate) fn linked(
        address: &Address,
        partitions: &[PartitionDescription],
    ) -> Result<Option<Self>, ErrorResponse> {
        let cut = |field| form::parse::<SearchCursor>("position", address.get(field));
        let (direction, SearchCursor(cut)) = match (cut(BEFORE)?, cut(SINCE)?) {
            (None, None) => return Ok(None),
            (Some(cut), None) => (Direction::Earlier, cut),
            (None, Some(cut)) => (Direction::Later, cut),
            (Some(_), Some(_)) => {
                return Err(ErrorResponse::bad(format!("{BEFORE} and {SINCE} exclude each other")));
            }
        };
        if cut.len() > partitions.len() {
            return Err(ErrorResponse::bad(
                "the position has more offsets than there are partitions",
            ));
        }
        Ok(Some(Self { direction, cut }))
    }
}

/// One page of a list.
pub(crate) struct Listing<T> {
    /// The items, newest first.
    pub(crate) items: Vec<T>,
    /// The lower cut, unless nothing precedes it.
    earlier: Option<SearchCursor>,
    /// The upper cut, unless nothing follows it.
    later: Option<SearchCursor>,
}

impl<T> Default for Listing<T> {
    fn default() -> Self {
        Self { items: Vec::new(), earlier: None, later: None }
    }
}

impl<T> Listing<T> {
    /// Builds the links to the neighboring pages, with these texts.
    pub(crate) fn pager(
        &self,
        address: &Address,
        earlier: &'static str,
        later: &'static str,
    ) -> Pager {
        let address = address.with(BEFORE, "").with(SINCE, "");
        let mut links = Vec::new();
        links.extend(self.earlier.as_ref().map(|cut| (earlier, address.with(BEFORE, cut))));
        links.extend(self.later.as_ref().map(|cut| (later, address.with(SINCE, cut))));
        Pager { position: String::new(), links }
    }
}

/// The progress of a page in one partition.
struct Progress<'a, R: PartitionReader> {
    reader: &'a R,
    partition: &'a PartitionDescription,
    direction: Direction,
    /// The items that were read and are not on the page, nearest first.
    unlisted: VecDeque<R::Item>,
    /// The position of the next read.
    position: Offset,
    reads: u32,
}

impl<R: PartitionReader> Progress<'_, R> {
    fn has_unread(&self) -> bool {
        !self.direction.range(self.partition, self.position, 1).is_empty()
    }

    async fn read(&mut self, wanted: usize) -> Result<(), ErrorResponse> {
        if self.has_unread() {
            let (items, position) =
                self.reader.read(self.partition, self.direction, self.position, wanted).await?;
            (self.unlisted, self.position) = (items.into(), position);
            self.reads += 1;
        }
        Ok(())
    }

    /// The offset that separates the page from the rest of the partition.
    fn boundary(&self) -> Offset {
        match (self.unlisted.front().map(R::place), self.direction) {
            (None, _) => self.position,
            (Some((_, offset)), Direction::Earlier) => offset.next(),
            (Some((_, offset)), Direction::Later) => offset,
        }
    }
}

/// Reads a page of up to `size` items.
///
/// Each partition is read at most twice: for its share of the page, and for the rest of the page
/// once that share is used up. If the reader limits the second read, the page ends early.
pub(crate) async fn list<R: PartitionReader>(
    reader: &R,
    partitions: &[PartitionDescription],
    Anchor { direction, cut }: Anchor,
    size: usize,
) -> Result<Listing<R::Item>, ErrorResponse> {
    let mut all = Vec::new();
    for (index, partition) in partitions.iter().enumerate() {
        // Since the cut was made, retention may have passed it, and partitions may have been added.
        let position = cut.get(index).copied().unwrap_or(partition.start);
        let position = position.min(partition.end).max(partition.start);
        let unlisted = VecDeque::new();
        all.push(Progress { reader, partition, direction, unlisted, position, reads: 0 });
    }
    let near: Vec<Offset> = all.iter().map(Progress::boundary).collect();

    let share = size.div_ceil(all.iter().filter(|progress| progress.has_unread()).count().max(1));
    for group in all.chunks_mut(READS_AT_ONCE) {
        let reads: Vec<_> = group.iter_mut().map(|progress| progress.read(share)).collect();
        try_join_all(reads).await?;
    }

    let mut items = Vec::new();
    while items.len() < size
        && let Some(index) = nearest(&all, direction)
    {
        let progress = &mut all[index];
        items.extend(progress.unlisted.pop_front());
        if progress.unlisted.is_empty() && progress.has_unread() && items.len() < size {
            if progress.reads > 1 {
                break;
            }
            progress.read(size - items.len()).await?;
        }
    }

    let far: Vec<Offset> = all.iter().map(Progress::boundary).collect();
    let (lower, upper) = match direction {
        Direction::Earlier => (far, near),
        Direction::Later => {
            items.reverse();
            (near, far)
        }
    };
    let has_earlier = partitions.iter().zip(&lower).any(|(partition, at)| *at > partition.start);
    let has_later = partitions.iter().zip(&upper).any(|(partition, at)| *at < partition.end);
    Ok(Listing {
        items,
        earlier: has_earlier.then_some(SearchCursor(lower)),
        later: has_later.then_some(SearchCursor(upper)),
    })
}

/// Returns the index of the partition whose item comes next on the page.
fn nearest<R: PartitionReader>(all: &[Progress<'_, R>], direction: Direction) -> Option<usize> {
    let times = all.iter().enumerate().filter_map(|(index, progress)| {
        progress.unlisted.front().map(|item| (R::place(item).0, index))
    });
    let (_, index) = match direction {
        Direction::Earlier => times.max()?,
        Direction::Later => times.min()?,
    };
    Some(index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::paging::tests::{address, follow};

    /// An item's time, partition and offset.
    type Item = (u64, u32, u64);

    /// Has an item at each offset that is no multiple of 7, and reads at most this many offsets.
    struct Sparse(u64);

    fn items(partition: u32, offsets: Range<Offset>) -> impl DoubleEndedIterator<Item = Item> {
        let offsets = (offsets.start.0..offsets.end.0).filter(|offset| offset % 7 != 0);
        offsets.map(move |offset| (offset * u64::from(partition % 3 + 1) / 4, partition, offset))
    }

    impl PartitionReader for Sparse {
        type Item = Item;

        fn place(&(time, _, offset): &Item) -> (Timestamp, Offset) {
            (Timestamp(time), Offset(offset))
        }

        async fn read(
            &self,
            partition: &PartitionDescription,
            direction: Direction,
            position: Offset,
            wanted: usize,
        ) -> Result<(Vec<Item>, Offset), ErrorResponse> {
            let range = direction.range(partition, position, self.0.min(2 * wanted as u64));
            let found = items(partition.partition, range.clone());
            Ok(match direction {
                Direction::Earlier => (found.rev().collect(), range.start),
                Direction::Later => (found.collect(), range.end),
            })
        }
    }

    /// Follows the links with this text to the end. Returns the pages, and the links of the last.
    async fn walk(
        reader: &Sparse,
        partitions: &[PartitionDescription],
        mut at: Address,
        label: &str,
    ) -> (Vec<Vec<Item>>, Pager) {
        let mut pages = Vec::new();
        for _ in 0..1000 {
            let anchor = Anchor::linked(&at, partitions).unwrap();
            let anchor = anchor.unwrap_or_else(|| Anchor::newest(partitions));
            let listing = list(reader, partitions, anchor, 10).await.unwrap();
            let pager = listing.pager(&at, "earlier", "later");
            pages.push(listing.items);
            match follow(&pager, label) {
                Some(next) => at = next,
                None => return (pages, pager),
            }
        }
        panic!("the pages do not end");
    }

    #[tokio::test]
    async fn each_item_of_each_partition_is_listed_once_in_both_directions() {
        let describe = |partition: u32| PartitionDescription {
            partition,
            start: Offset(3),
            end: Offset(3 + u64::from(partition * 11 % 23)),
            stable_end: None,
            bytes: 0,
            lost: 0,
        };
        let partitions: Vec<_> = (0..40).map(describe).collect();
        let all = partitions.iter().flat_map(|one| items(one.partition, one.start..one.end));
        let mut expected: Vec<_> = all.collect();
        expected.sort_by(|a, b| b.cmp(a));

        for reader in [Sparse(1000), Sparse(2)] {
            let (mut pages, last) = walk(&reader, &partitions, address("/t"), "earlier").await;
            assert_eq!(pages.concat(), expected);
            let oldest = pages.pop().unwrap();
            let later = follow(&last, "later").unwrap();
            let (mut pages, _) = walk(&reader, &partitions, later, "later").await;
            pages.reverse();
            pages.push(oldest);
            assert_eq!(pages.concat(), expected);
        }
    }
}
