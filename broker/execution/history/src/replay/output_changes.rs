//! Derives the corrections that turn the old outputs of a record or timer, their *cause*, into the
//! new ones. Does no IO, except through [`Placement`].
//!
//! This covers the outputs that are part of a topic's corrected view: those that readers get at
//! once, and that no later value replaces. There, each output has an *ID*, which is its offset if
//! the lane wrote it, and a *place*, which is either that offset or a position between two records
//! of the log.
//!
//! The old and the new outputs are matched within each *group* of equal destination and key, in
//! their order. The old output that a new one is matched with is its *predecessor*.
//!
//! | Match | Correction |
//! |---|---|
//! | Equal, and in the same place | None |
//! | Another content or place | `replace`, with the old output's ID |
//! | Only old | `retract` |
//! | Only new | `add`, with a new ID. If an earlier repair has retracted such an output, with its ID |
//!
//! **An output keeps its ID through all repairs**, so the latest correction of an ID describes it
//! completely.

use std::collections::{HashMap, HashSet};

use logmill_model::{
    Correction, CorrectionKind, Offset, Place, Record, Timestamp, TopicName, Unplaceable,
    serialize_as_array,
};
use logmill_state::internal::RecordWrite;

use super::Result;
use super::hash::{hash_bytes, hash_numbers};
use super::outputs::RecordedOutput;
use super::place::LanePlace;

/// Finds where the outputs of one cause belong in their topics.
pub(super) trait Placement {
    /// Returns the partition that the cause would have written an output to.
    fn partition_of(&self, write: &RecordWrite) -> u32;

    /// Returns the offset at which the cause's outputs to a partition would have begun.
    fn first_offset(&mut self, topic: &TopicName, partition: u32) -> Result<Offset>;

    /// Returns why readers cannot apply a correction of this topic, or `None` if they can.
    /// `needs_place` is `false` if the correction concerns a record of the log that stays at its
    /// offset.
    fn why_unplaceable(&self, topic: &TopicName, needs_place: bool) -> Option<Unplaceable>;
}

/// The record or timer whose outputs change.
pub(super) struct Cause {
    /// The ID of the repair.
    pub(super) repair: u64,
    /// A hash that identifies the cause. It is the same in all repairs, and differs between
    /// deployments.
    pub(super) identity: u64,
    /// The point of the lane's history at which the cause takes effect.
    pub(super) place: LanePlace,
    /// Whether the cause now takes effect at another point than the attempt that wrote its outputs
    /// to the log.
    pub(super) has_moved: bool,
}

/// A correction, with the topic and partition whose record it corrects.
#[derive(Debug, Clone)]
pub(super) struct OutputCorrection {
    /// The corrected topic.
    pub(super) topic: TopicName,
    pub(super) partition: u32,
    pub(super) correction: Correction,
    /// Whether the correction changes only the place of its record, and not the content.
    pub(super) is_move: bool,
}

serialize_as_array!(OutputCorrection [topic, partition, correction, is_move]);

/// The outputs that a cause has in the corrected views of its destinations.
#[derive(Debug, Clone, Default)]
pub(super) struct CorrectedOutputs {
    /// The outputs that exist now, in the order in which the cause wrote them.
    pub(super) current: Vec<RecordedOutput>,
    /// The outputs that a repair has retracted, without their values. A later repair that adds one
    /// again reuses its ID.
    pub(super) retracted: Vec<RecordedOutput>,
}

serialize_as_array!(CorrectedOutputs [current, retracted]);

/// Identifies a group of one cause's outputs: their destination topic and their key.
type Group<'a> = (&'a str, Option<&'a [u8]>);

/// The old output whose ID a new output takes over.
enum Predecessor {
    /// An output that is in the corrected view.
    Current(RecordedOutput),
    /// An output that an earlier repair has retracted.
    Retracted(RecordedOutput),
    None,
}

/// The members of one [`Group`], as indexes into the old and into the new outputs.
#[derive(Default)]
struct GroupMembers {
    old: Vec<usize>,
    new: Vec<usize>,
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
        current.iter().chain(&retracted).filter_map(|output| output.id).collect();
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
    let matched = new.into_iter().zip(predecessors);
    for (ordinal, ((write, mut output), predecessor)) in matched.enumerate() {
        let old = match predecessor {
            // The old output's record is no longer retained, so no correction can refer to it.
            Predecessor::Current(old) if old.id.is_none() => {
                current.push(old);
                continue;
            }
            Predecessor::Current(old) => Some((CorrectionKind::Replace, old)),
            Predecessor::Retracted(old) => Some((CorrectionKind::Add, old)),
            Predecessor::None => None,
        };

        let previous = old.as_ref().map(|(_, old)| old);
        output.partition = match previous {
            Some(old) => old.partition,
            None => placement.partition_of(write),
        };
        let id = match previous.and_then(|old| old.id) {
            Some(id) => id,
            None => new_id(cause, &output, &mut used_ids),
        };
        output.id = Some(id);
        locate(&mut output, previous, cause, ordinal, bounds[ordinal], &write.topic, placement)?;

        let replaced = match &old {
            Some((CorrectionKind::Replace, old)) => Some(old),
            _ => None,
        };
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

/// Whether two outputs have the same content. The create times are compared separately, since the
/// hash omits a create time that an output inherits from its input.
fn has_same_content(old: &RecordedOutput, new: &RecordedOutput) -> bool {
    let create_ts = |output: &RecordedOutput| Some(output.record.as_ref()?.create_ts);
    old.hash == new.hash && create_ts(old).is_none_or(|time| Some(time) == create_ts(new))
}

fn group_of(output: &RecordedOutput) -> Group<'_> {
    (&output.destination, output.record.as_ref().and_then(|record| record.key.as_deref()))
}

/// Finds the predecessor of each new output, and takes it from the `current` or the `retracted`
/// outputs. Also returns the current outputs that no new one matches.
fn match_outputs(
    current: Vec<RecordedOutput>,
    retracted: &mut Vec<RecordedOutput>,
    new: &[(&RecordWrite, RecordedOutput)],
) -> (Vec<Predecessor>, Vec<RecordedOutput>) {
    let mut matches: Vec<Option<usize>> = vec![None; new.len()];

    // An output whose record is no longer retained is known only by its hash.
    let mut gone: HashMap<u32, Vec<usize>> = HashMap::new();
    let mut groups: HashMap<Group<'_>, GroupMembers> = HashMap::new();
    for (index, old) in current.iter().enumerate() {
        match old.id {
            Some(_) => groups.entry(group_of(old)).or_default().old.push(index),
            None => gone.entry(old.hash).or_default().push(index),
        }
    }
    for (index, (_, output)) in new.iter().enumerate() {
        matches[index] = gone.get_mut(&output.hash).and_then(Vec::pop);
        if matches[index].is_none() {
            groups.entry(group_of(output)).or_default().new.push(index);
        }
    }

    // Equal outputs at the end of a group are matched from the end, and all others from the front.
    // So one output more or less in the middle does not change all later ones.
    let mut may_revive = vec![false; new.len()];
    for GroupMembers { old: olds, new: news } in groups.values() {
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

        // Only a group without current outputs may reuse the IDs of retracted ones.
        if olds.is_empty() {
            for index in news {
                may_revive[*index] = true;
            }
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

/// The limits on the place of an added or moved output. They follow from the outputs of the same
/// cause that stay at their offsets, so that the cause's outputs keep their order.
#[derive(Debug, Clone, Copy, Default)]
struct OffsetBounds {
    /// The offset after the nearest preceding output that stays in the same partition.
    after: Option<Offset>,
    /// The offset of the nearest following output that stays and has the same topic and key.
    before: Option<Offset>,
}

/// Computes, for each new output, the offsets between which it must be placed so that the cause's
/// outputs keep their order. `predecessors` has the predecessor of each.
fn offset_bounds(
    predecessors: &[Predecessor],
    new: &[(&RecordWrite, RecordedOutput)],
    cause: &Cause,
    placement: &impl Placement,
) -> Vec<OffsetBounds> {
    let mut bounds = vec![OffsetBounds::default(); new.len()];
    // The partition and offset of a new output, if it keeps those of a record in the log.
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

/// Sets the place and the times of a new output that already has its ID and partition. `previous`
/// is its predecessor, and `ordinal` is its index among the cause's outputs.
fn locate(
    output: &mut RecordedOutput,
    previous: Option<&RecordedOutput>,
    cause: &Cause,
    ordinal: usize,
    bounds: OffsetBounds,
    topic: &TopicName,
    placement: &mut impl Placement,
) -> Result<()> {
    output.appended_ts = previous.and_then(|old| old.appended_ts);
    if !cause.has_moved
        && let Some(appended_ts) = output.appended_ts
    {
        output.place = Place::Original;
        output.time = appended_ts;
        return Ok(());
    }

    let LanePlace { time, attempts, extra } = cause.place;
    let order = [attempts, extra, ordinal as u64];
    // If an earlier repair has placed the output for the same point of the lane's history, it stays
    // there.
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

/// Builds the correction that retracts an output.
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

/// Allocates an ID that no other output of the cause has had. It is a hash of the cause, the
/// destination, the key and an ordinal.
fn new_id(cause: &Cause, output: &RecordedOutput, used: &mut HashSet<Offset>) -> Offset {
    let (destination, key) = group_of(output);
    let destination_hash = hash_bytes(destination.as_bytes());
    let key_hash = hash_bytes(key.unwrap_or_default());
    let mut ordinal = used.len() as u64;
    loop {
        let hash = hash_numbers([cause.identity, destination_hash, key_hash, ordinal]);
        let id = Correction::added_id(hash);
        if used.insert(id) {
            return id;
        }
        ordinal += 1;
    }
}

/// Builds the correction of a delayed output that was already due, and whose place among the
/// delivered records is therefore unknown. `repair` is the repair's ID, and `identity` is the
/// [identity](Cause::identity) of the output's cause.
pub(super) fn delayed_correction(
    kind: CorrectionKind,
    repair: u64,
    identity: u64,
    output: &RecordedOutput,
    due: Timestamp,
) -> Correction {
    Correction {
        kind,
        id: Correction::added_id(hash_numbers([identity, u64::from(output.hash)])),
        repair,
        time: due,
        since: due,
        place: Place::Unknown(Unplaceable::Delayed),
        hops: output.hops,
        deliver_at: Some(due),
        content: output.record.clone(),
        old_value: None,
    }
}

#[cfg(test)]
mod tests;
