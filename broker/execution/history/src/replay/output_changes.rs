//! Derives the corrections of a record's or timer's outputs. Does no IO, except through [`Placement`].
//!
//! This covers the outputs that readers get at once and that no later value replaces. The old and the new outputs are matched
//! within each destination and key, in their order:
//!
//! | Match | Correction |
//! |---|---|
//! | Equal, and in the same place | None |
//! | Another content or place | `replace`, with the old output's ID |
//! | Only old | `retract` |
//! | Only new | `add`, with a new ID. If an earlier repair has retracted such an output, with its ID |

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use logmill_model::{
    Correction, CorrectionKind, Offset, Place, Record, Timestamp, TopicName, Unplaceable,
    serialize_as_array,
};
use logmill_state::internal::RecordWrite;
use logmill_state::seed::key_hash;

use super::Result;
use super::outputs::RecordedOutput;
use super::place::LanePlace;

/// Finds the place of a cause's outputs in their topics.
pub(super) trait Placement {
    /// The partition that the cause would have written an output to.
    fn partition_of(&self, write: &RecordWrite) -> u32;

    /// The offset at which the cause's outputs to a partition would have begun.
    fn first_offset(&mut self, topic: &TopicName, partition: u32) -> Result<Offset>;

    /// Why a correction of a topic cannot be applied by a reader. `needs_place` is false if it concerns a record of the log
    /// that stays at its offset.
    fn why_unplaceable(&self, topic: &TopicName, needs_place: bool) -> Option<Unplaceable>;
}

/// The record or timer whose outputs change.
pub(super) struct Cause {
    /// The ID of the repair.
    pub(super) repair: u64,
    /// Identifies the cause in all repairs, and differs between deployments.
    pub(super) identity: u64,
    /// Where it takes effect.
    pub(super) place: LanePlace,
    /// Whether that is not the attempt that has written its outputs to the log.
    pub(super) has_moved: bool,
}

/// A correction, and where it is written.
#[derive(Debug, Clone)]
pub(super) struct OutputCorrection {
    /// The corrected topic.
    pub(super) topic: TopicName,
    pub(super) partition: u32,
    pub(super) correction: Correction,
    /// Whether it changes only the place of its record.
    pub(super) is_move: bool,
}

serialize_as_array!(OutputCorrection [topic, partition, correction, is_move]);

/// The outputs that a cause has in the corrected views of its destinations.
#[derive(Debug, Clone, Default)]
pub(super) struct CorrectedOutputs {
    /// In the order in which the cause has written them.
    pub(super) current: Vec<RecordedOutput>,
    /// The outputs that a repair has retracted, without their values.
    pub(super) retracted: Vec<RecordedOutput>,
}

serialize_as_array!(CorrectedOutputs [current, retracted]);

/// The outputs of one cause that have the same destination and key.
type Group<'a> = (&'a str, Option<&'a [u8]>);

/// What a new output takes the place of.
enum Predecessor {
    /// An output that is in the corrected view.
    Current(RecordedOutput),
    /// An output that an earlier repair has retracted.
    Retracted(RecordedOutput),
    None,
}

/// Turns the `old` outputs of a cause into the `new` ones. Returns the resulting outputs, and the corrections.
pub(super) fn correct(
    cause: &Cause,
    old: CorrectedOutputs,
    new: &[&RecordWrite],
    placement: &mut impl Placement,
) -> Result<(CorrectedOutputs, Vec<OutputCorrection>)> {
    let CorrectedOutputs { current, mut retracted } = old;
    let new =
        Vec::from_iter(new.iter().map(|write| (*write, RecordedOutput::from((*write).clone()))));
    let mut used_ids: HashSet<Offset> =
        current.iter().chain(&retracted).filter_map(|it| it.id).collect();
    let (predecessors, unmatched) = match_outputs(current, &mut retracted, &new);
    let bounds = offset_bounds(&predecessors, &new, cause, placement);

    let mut corrections = Vec::new();
    for mut output in unmatched.into_iter().filter(|output| !output.is_duplicate) {
        corrections.push(retraction(cause, &output, &mut used_ids, placement));
        if let (Some(record), Some(_)) = (&mut output.record, output.id) {
            *record = Record { key: record.key.take(), ..Record::default() };
            retracted.push(output);
        }
    }

    let mut current = Vec::new();
    for (ordinal, (((write, mut output), predecessor), bounds)) in
        new.into_iter().zip(predecessors).zip(bounds).enumerate()
    {
        let old = match predecessor {
            // Its record is gone, so nothing can refer to it.
            Predecessor::Current(old) if old.id.is_none() => {
                current.push(old);
                continue;
            }
            Predecessor::Current(old) => Some((CorrectionKind::Replace, old)),
            Predecessor::Retracted(old) => Some((CorrectionKind::Add, old)),
            Predecessor::None => None,
        };
        let previous = old.as_ref().map(|(_, old)| old);
        output.partition =
            previous.map_or_else(|| placement.partition_of(write), |old| old.partition);
        let id = previous
            .and_then(|old| old.id)
            .unwrap_or_else(|| new_id(cause, &output, &mut used_ids));
        output.id = Some(id);
        locate(&mut output, previous, (cause, ordinal, bounds), &write.topic, placement)?;

        let replaced =
            old.as_ref().filter(|(kind, _)| *kind == CorrectionKind::Replace).map(|(_, old)| old);
        let is_equal = replaced.is_some_and(|old| has_same_content(old, &output));
        let has_same_place =
            replaced.is_some_and(|old| (old.place, old.time) == (output.place, output.time));
        if !(is_equal && has_same_place) {
            let obstacle = placement.why_unplaceable(&write.topic, output.place != Place::Original);
            let correction = Correction {
                kind: old.as_ref().map_or(CorrectionKind::Add, |(kind, _)| *kind),
                id,
                repair: cause.repair,
                time: output.time,
                since: replaced.map_or(output.time, |old| old.time.min(output.time)),
                place: obstacle.map_or(output.place, Place::Unknown),
                hops: output.hops,
                deliver_at: None,
                content: output.record.clone(),
                old_value: replaced.and_then(|old| old.record.as_ref()?.value.clone()),
            };
            let (topic, partition) = (write.topic.clone(), output.partition);
            corrections.push(OutputCorrection { topic, partition, correction, is_move: is_equal });
        }
        current.push(output);
    }
    Ok((CorrectedOutputs { current, retracted }, corrections))
}

/// Whether two outputs are equal. Their hashes omit a create time that they inherit from their input.
fn has_same_content(old: &RecordedOutput, new: &RecordedOutput) -> bool {
    let create_ts = |output: &RecordedOutput| Some(output.record.as_ref()?.create_ts);
    old.hash == new.hash && create_ts(old).is_none_or(|time| Some(time) == create_ts(new))
}

fn group_of(output: &RecordedOutput) -> Group<'_> {
    (&output.destination, output.record.as_ref().and_then(|record| record.key.as_deref()))
}

/// Finds the predecessor of each new output, and takes it from the `current` or the `retracted` ones. Also returns the current
/// ones that have no successor.
fn match_outputs(
    current: Vec<RecordedOutput>,
    retracted: &mut Vec<RecordedOutput>,
    new: &[(&RecordWrite, RecordedOutput)],
) -> (Vec<Predecessor>, Vec<RecordedOutput>) {
    let mut matches: Vec<Option<usize>> = vec![None; new.len()];

    // An output whose record is gone is known only by its hash.
    let mut gone: HashMap<u32, Vec<usize>> = HashMap::new();
    let mut groups: HashMap<Group<'_>, (Vec<usize>, Vec<usize>)> = HashMap::new();
    for (index, old) in current.iter().enumerate() {
        match old.id {
            Some(_) => groups.entry(group_of(old)).or_default().0.push(index),
            None => gone.entry(old.hash).or_default().push(index),
        }
    }
    for (index, (_, output)) in new.iter().enumerate() {
        matches[index] = gone.get_mut(&output.hash).and_then(Vec::pop);
        if matches[index].is_none() {
            groups.entry(group_of(output)).or_default().1.push(index);
        }
    }

    // The equal outputs at the end of a group are matched first, so that one more or one less does not change all later ones.
    let mut may_revive = vec![false; new.len()];
    for (olds, news) in groups.values() {
        let is_equal = |(old, new_index): &(&usize, &usize)| {
            has_same_content(&current[**old], &new[**new_index].1)
        };
        let prefix = olds.iter().zip(news).take_while(is_equal).count();
        let ends = olds[prefix..].iter().rev().zip(news[prefix..].iter().rev());
        let suffix = ends.clone().take_while(is_equal).count();
        let fronts = olds[..olds.len() - suffix].iter().zip(&news[..news.len() - suffix]);
        for (old, new_index) in fronts.chain(ends.take(suffix)) {
            matches[*new_index] = Some(*old);
        }
        if olds.is_empty() {
            news.iter().for_each(|index| may_revive[*index] = true);
        }
    }

    let mut current = Vec::from_iter(current.into_iter().map(Some));
    let mut predecessors = Vec::new();
    for (index, (_, output)) in new.iter().enumerate() {
        let revived =
            retracted.iter().position(|old| may_revive[index] && group_of(old) == group_of(output));
        predecessors.push(match (matches[index].and_then(|old| current[old].take()), revived) {
            (Some(old), _) => Predecessor::Current(old),
            (None, Some(revived)) => Predecessor::Retracted(retracted.remove(revived)),
            (None, None) => Predecessor::None,
        });
    }
    (predecessors, current.into_iter().flatten().collect())
}

/// How the outputs that stay at their offsets limit the place of another one of the same cause.
#[derive(Debug, Clone, Copy, Default)]
struct OffsetBounds {
    /// The offset after the preceding one in its partition.
    after: Option<Offset>,
    /// The offset of the following one with its key.
    before: Option<Offset>,
}

fn offset_bounds(
    predecessors: &[Predecessor],
    new: &[(&RecordWrite, RecordedOutput)],
    cause: &Cause,
    placement: &impl Placement,
) -> Vec<OffsetBounds> {
    let mut bounds = vec![OffsetBounds::default(); new.len()];
    let stays_at = |index: usize| match &predecessors[index] {
        Predecessor::Current(old) | Predecessor::Retracted(old) if !cause.has_moved => {
            old.id.filter(|id| !Correction::is_added_id(*id)).map(|offset| (old.partition, offset))
        }
        _ => None,
    };

    let mut preceding = HashMap::new();
    for (index, (write, _)) in new.iter().enumerate() {
        match stays_at(index) {
            Some((partition, offset)) => {
                preceding.insert((&write.topic, partition), offset.next());
            }
            None => {
                bounds[index].after =
                    preceding.get(&(&write.topic, placement.partition_of(write))).copied();
            }
        }
    }
    let mut following = HashMap::new();
    for (index, (_, output)) in new.iter().enumerate().rev() {
        match stays_at(index) {
            Some((_, offset)) => {
                following.insert(group_of(output), offset);
            }
            None => bounds[index].before = following.get(&group_of(output)).copied(),
        }
    }
    bounds
}

/// Sets the place and the times of a new output that has its ID and partition. `previous` is the output whose ID it has.
fn locate(
    output: &mut RecordedOutput,
    previous: Option<&RecordedOutput>,
    (cause, ordinal, bounds): (&Cause, usize, OffsetBounds),
    topic: &TopicName,
    placement: &mut impl Placement,
) -> Result<()> {
    output.appended_ts = previous.and_then(|old| old.appended_ts);
    if let Some(appended_ts) = output.appended_ts.filter(|_| !cause.has_moved) {
        output.place = Place::Original;
        output.time = appended_ts;
        return Ok(());
    }

    let LanePlace { time, attempts, extra } = cause.place;
    let order = [attempts, extra, ordinal as u64];
    let known = previous.and_then(|old| match old.place {
        Place::Inserted { before, order: known }
            if old.time == time && known[..2] == order[..2] =>
        {
            Some(before)
        }
        _ => None,
    });
    let first = match bounds.after.or(known) {
        Some(offset) => offset,
        None => placement.first_offset(topic, output.partition)?,
    };
    // A record of the log only ever moves to an earlier place.
    let own_offset = output.id.filter(|id| !Correction::is_added_id(*id));
    let before = bounds.before.into_iter().chain(own_offset).fold(first, Offset::min);
    output.place = Place::Inserted { before, order };
    output.time = time;
    Ok(())
}

fn retraction(
    cause: &Cause,
    output: &RecordedOutput,
    used_ids: &mut HashSet<Offset>,
    placement: &impl Placement,
) -> OutputCorrection {
    let topic: TopicName = output.destination.parse().expect("a corrected output has a topic");
    let obstacle = match output.id {
        Some(_) => placement.why_unplaceable(&topic, false),
        None => Some(Unplaceable::Unidentified),
    };
    let correction = Correction {
        kind: CorrectionKind::Retract,
        id: output.id.unwrap_or_else(|| new_id(cause, output, used_ids)),
        repair: cause.repair,
        time: output.time,
        since: output.time,
        place: obstacle.map_or(Place::Original, Place::Unknown),
        hops: output.hops,
        deliver_at: None,
        content: output.record.clone(),
        old_value: None,
    };
    OutputCorrection { topic, partition: output.partition, correction, is_move: false }
}

/// An ID that no other output of the cause has had: a hash of the cause, the destination, the key and an ordinal.
fn new_id(cause: &Cause, output: &RecordedOutput, used: &mut HashSet<Offset>) -> Offset {
    let (destination, key) = group_of(output);
    let group = [destination.as_bytes(), key.unwrap_or_default()].map(hash);
    let mut ordinal = used.len() as u64;
    loop {
        let parts = [cause.identity, group[0], group[1], ordinal].map(u64::to_be_bytes);
        let id = Correction::added_id(hash(parts.as_flattened()));
        if used.insert(id) {
            return id;
        }
        ordinal += 1;
    }
}

fn hash(bytes: &[u8]) -> u64 {
    key_hash(Some(bytes), Offset::ZERO)
}

/// The correction of a delayed output that was already due. Its place among the delivered records is unknown.
pub(super) fn delayed_correction(
    kind: CorrectionKind,
    cause: (u64, u64),
    output: &RecordedOutput,
    due: Timestamp,
) -> Correction {
    let (repair, identity) = cause;
    let parts = [identity, u64::from(output.hash)].map(u64::to_be_bytes);
    Correction {
        kind,
        id: Correction::added_id(hash(parts.as_flattened())),
        repair,
        time: due,
        since: due,
        place: Place::Unknown(Unplaceable::Delayed),
        hops: output.hops,
        deliver_at: Some(due),
        content: output.record.clone(),
        old_value: None::<Bytes>,
    }
}

#[cfg(test)]
mod tests;
