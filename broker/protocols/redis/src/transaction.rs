//! Runs the transactions of `MULTI` and `EXEC`.
//!
//! Redis runs a transaction on its only thread, and logs it as a unit. Here, **all its `XADD`s,
//! `XACK`s and `XDEL`s are one commit**, and its other commands follow that commit in their order.
//!
//! A transaction is rejected while it is queued if that reordering could change what it reads, or
//! remove an entry that Redis would keep. A trim may keep more entries than in Redis, because it
//! follows the `XDEL`s.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logmill_model::{Offset, Right, Timestamp};
use logmill_service::{AtomicWrite, ErrorCode, Permission};
use tokio::time::sleep;

use crate::command::{Command, Expire, GroupCommand, KeyCommand, NewId, StreamCommand, Write};
use crate::error::{Error, Result};
use crate::group::Group;
use crate::limits::{APPEND_TRIES_MAX, REQUEST_BYTES_MAX};
use crate::resp::Reply;
use crate::session::Context;
use crate::stream::{Stream, topic_name};
use crate::write::StreamAdds;
use crate::{keys, write};

/// The least memory that a queued command counts as, however small its request is, in bytes.
const COMMAND_BYTES: usize = size_of::<Command>();

/// The maximum number of commands in a transaction that change no stream. Their replies stay in
/// memory until the last has run.
const READS_MAX: usize = 1000;

/// Where in a transaction a command is allowed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// The command neither reads nor changes a stream.
    Anywhere,
    /// The command changes a stream, so no read may precede it.
    BeforeReads,
    /// The command reads, and would see any write that follows it, so none may.
    AfterWrites,
    /// The command must be the only one that touches streams. It either changes the catalog, which
    /// cannot share a commit with records, or has a reply that can be as large as the catalog.
    Alone,
}

impl Place {
    /// Returns where `command` is allowed, or fails if it is allowed in no transaction. An expiry
    /// that has passed at `now` deletes its key.
    fn for_command(command: &Command, now: Timestamp) -> Result<Self> {
        Ok(match command {
            Command::Constant(_) | Command::Connection(_) => Self::Anywhere,
            Command::Keys(KeyCommand::Expire(change))
                if change.at(now).is_some_and(|at| at <= now) =>
            {
                Self::Alone
            }
            Command::Write(_)
            | Command::Stream(_, StreamCommand::Delete(_) | StreamCommand::Trim(_))
            | Command::Keys(KeyCommand::Expire(_)) => Self::BeforeReads,
            Command::Keys(
                KeyCommand::Delete(_)
                | KeyCommand::Flush
                | KeyCommand::Keys(_)
                | KeyCommand::Scan { .. },
            )
            | Command::Group(
                _,
                GroupCommand::Create { .. }
                | GroupCommand::Destroy
                | GroupCommand::SetId { .. }
                | GroupCommand::DeleteConsumer(_),
            ) => Self::Alone,
            Command::Read(_) | Command::Keys(_) | Command::Stream(..) | Command::Group(..) => {
                Self::AfterWrites
            }
            Command::Multi => return Err(Error::new("MULTI calls can not be nested")),
            Command::Handshake(_) | Command::Exec | Command::Discard => {
                return Err(Error::new("Command not allowed inside a transaction"));
            }
        })
    }
}

/// The commands that a client has queued since `MULTI`.
#[derive(Default)]
pub(crate) struct Transaction {
    pub(crate) commands: Vec<Command>,
    /// The memory of the queued commands, in bytes.
    pub(crate) bytes: usize,
    /// The number of commands that change no stream.
    reads: usize,
    /// Where in a transaction the latest command is allowed, ignoring the commands that may be
    /// [anywhere](Place::Anywhere). It restricts which commands may follow.
    last_place: Option<Place>,
    /// The keys that the queued `XADD`s add to.
    added: BTreeSet<String>,
    /// The keys that a queued `XADD` with an explicit ID adds to.
    added_explicitly: BTreeSet<String>,
    /// The keys whose expiry a queued command changes before any `XADD` to them. A later `XADD` to
    /// such a key is rejected: if it created the stream, the expiry would apply to that, unlike in
    /// Redis.
    expired_first: BTreeSet<String>,
}

impl Transaction {
    /// Queues a `command` whose request occupies this many `bytes`. Fails if it is not allowed
    /// after the queued ones.
    pub(crate) fn push(&mut self, command: Command, bytes: usize, now: Timestamp) -> Result<()> {
        let place = Place::for_command(&command, now)?;
        self.bytes += bytes.max(COMMAND_BYTES);
        self.reads += usize::from(place != Place::BeforeReads);
        if let Some(problem) = self.problem(&command, place) {
            return Err(Error::new(format_args!(
                "{problem}; use a non-transactional pipeline, such as pipeline(transaction=False)"
            )));
        }

        if place != Place::Anywhere {
            self.last_place = Some(place);
        }
        match &command {
            Command::Write(Write::Add(add)) => {
                self.added.insert(add.key.clone());
                if add.id != NewId::Generated {
                    self.added_explicitly.insert(add.key.clone());
                }
            }
            Command::Keys(KeyCommand::Expire(change)) if !self.added.contains(&change.key) => {
                self.expired_first.insert(change.key.clone());
            }
            _ => {}
        }
        self.commands.push(command);
        Ok(())
    }

    /// Returns why `command`, which belongs at `place`, cannot follow the queued commands, or
    /// `None` if it can.
    fn problem(&self, command: &Command, place: Place) -> Option<&'static str> {
        if self.bytes > REQUEST_BYTES_MAX || self.reads > READS_MAX {
            return Some("the transaction is too large");
        }
        match (self.last_place?, place, command) {
            (_, Place::Anywhere, _) => None,
            (Place::Alone, ..) | (_, Place::Alone, _) => Some(
                "deleting or listing keys, or changing a group, must be alone in a transaction",
            ),
            (Place::AfterWrites, Place::BeforeReads, _) => {
                Some("the reads of a transaction must follow its writes")
            }
            (.., Command::Write(Write::Add(add))) if self.expired_first.contains(&add.key) => {
                Some("in a transaction, EXPIRE must follow the first XADD to its stream")
            }
            (.., Command::Stream(key, StreamCommand::Delete(_)))
                if self.added_explicitly.contains(key) =>
            {
                Some("in a transaction, XDEL must precede an XADD with an explicit ID")
            }
            _ => None,
        }
    }

    /// Commits the transaction's writes, and then runs its trims. Returns the reply of each
    /// command, or `None` for one that is still to be run. Retries while concurrent writes outdate
    /// the commit.
    pub(crate) async fn commit(&self, cx: &Context<'_>) -> Result<Vec<Option<Reply>>> {
        let mut tries = 0;
        loop {
            tries += 1;
            match self.try_commit(cx).await? {
                Some(replies) => return Ok(replies),
                None if tries < APPEND_TRIES_MAX => {
                    sleep(Duration::from_millis(tries.into())).await
                }
                None => {
                    return Err(Error::new(
                        "a stream of the transaction keeps changing; try again",
                    ));
                }
            }
        }
    }

    /// Makes one attempt of [`commit`](Self::commit). Returns `None`, without having written any
    /// entry, if a concurrent write has outdated the commit.
    async fn try_commit(&self, cx: &Context<'_>) -> Result<Option<Vec<Option<Reply>>>> {
        let mut atomic = AtomicWrite::default();
        let Staged { adds, deletes, acks, mut replies } = self.stage(cx, &mut atomic).await?;
        let mut submitted = Vec::new();
        for StreamAdds { indexes, adds } in adds.values() {
            submitted.push((indexes, write::submit_in(cx, &mut atomic, adds).await?));
        }
        let counts = match atomic.commit().await {
            Err(fault) if fault.code == ErrorCode::EndMoved => return Ok(None),
            counts => counts?,
        };

        let deleted = deletes.into_iter().zip(counts.discarded);
        for (index, count) in deleted.chain(acks.into_iter().zip(counts.acknowledged)) {
            replies[index] = Some(Reply::count(count));
        }
        // The offset of the entry that each command has added, if any.
        let mut offsets = vec![None; self.commands.len()];
        for (indexes, adds) in submitted {
            for (index, added) in indexes.iter().zip(adds.finish(cx).await) {
                replies[*index] = Some(added.reply);
                offsets[*index] = added.offset;
            }
        }

        for (index, command) in self.commands.iter().enumerate() {
            let Command::Stream(key, StreamCommand::Trim(rule)) = command else { continue };
            // An `XTRIM` does not see the entries that the transaction adds after it.
            let of_key = adds.get(key.as_str()).map_or(&[][..], |of_key| &of_key.indexes);
            let later = &of_key[of_key.partition_point(|add| *add < index)..];
            let end = later.iter().find_map(|add| offsets[*add]).unwrap_or(Offset(u64::MAX));
            let trimmed = match Stream::find(cx.topology, key, Right::Produce).await {
                Ok(Some(stream)) => write::trim(cx, &stream, *rule, end).await,
                Ok(None) => Ok(0),
                Err(error) => Err(error),
            };
            replies[index] = Some(trimmed.map(Reply::count).into());
        }
        Ok(Some(replies))
    }

    /// Prepares the commit: adds the `XACK`s and `XDEL`s to `atomic`, groups the `XADD`s by stream,
    /// changes existing expiries, and authorizes the writes that follow the commit.
    async fn stage(&self, cx: &Context<'_>, atomic: &mut AtomicWrite) -> Result<Staged<'_>> {
        let mut staged = Staged { replies: vec![None; self.commands.len()], ..Staged::default() };
        for (index, command) in self.commands.iter().enumerate() {
            match command {
                Command::Write(Write::Add(add)) => {
                    staged.adds.entry(&add.key).or_default().push(index, add);
                }
                Command::Write(Write::Ack(ack)) => match Group::find(cx, &ack.name).await? {
                    Some(group) => {
                        let offsets =
                            group.stream.view(cx.caller).await?.find_all(&ack.ids).await?;
                        atomic.ack(&group.queue, offsets)?;
                        staged.acks.push(index);
                    }
                    None => staged.replies[index] = Some(Reply::Integer(0)),
                },
                Command::Stream(key, StreamCommand::Delete(ids)) => {
                    match Stream::find(cx.topology, key, Right::Produce).await? {
                        Some(stream) => {
                            let offsets =
                                stream.view_of_ids(cx.caller).await?.find_all(ids).await?;
                            let writer = cx.caller.writer(&stream.topic)?;
                            atomic.discard(&writer, stream.partition(), offsets)?;
                            staged.deletes.push(index);
                        }
                        None => staged.replies[index] = Some(Reply::Integer(0)),
                    }
                }
                Command::Stream(key, StreamCommand::Trim(_)) => {
                    for right in [Right::Produce, Right::Consume] {
                        cx.caller
                            .authorize("produce", &Permission::Topic(right, &topic_name(key)))?;
                    }
                }
                Command::Keys(KeyCommand::Expire(change)) => {
                    let topic = topic_name(&change.key);
                    cx.caller.authorize("topic.alter", &Permission::Topic(Right::Admin, &topic))?;
                    staged.replies[index] = change_existing_expiry(cx, change).await?;
                }
                _ => {}
            }
        }
        Ok(staged)
    }
}

/// Runs an `EXPIRE` before the commit if its stream already has an expiry, which could otherwise
/// pass right after the commit and take the new entries with it. Returns the reply, or `None` if
/// the command is still to be run.
async fn change_existing_expiry(cx: &Context<'_>, change: &Expire) -> Result<Option<Reply>> {
    let has_expiry = async || -> Result<bool> {
        let stream = Stream::find(cx.topology, &change.key, Right::Admin).await?;
        Ok(stream.is_some_and(|stream| stream.record.expires_ts.is_some()))
    };
    if !has_expiry().await? {
        return Ok(None);
    }
    if keys::expire(cx, change).await? {
        return Ok(Some(Reply::Integer(1)));
    }
    // Either its condition does not hold, or the stream has just expired and the commit may create
    // it again.
    Ok(has_expiry().await?.then_some(Reply::Integer(0)))
}

/// The writes of a transaction that is ready to commit. Commands are identified by their index in
/// the transaction.
#[derive(Default)]
struct Staged<'a> {
    /// The `XADD`s, by key.
    adds: BTreeMap<&'a str, StreamAdds<'a>>,
    /// The `XDEL`s that are part of the commit.
    deletes: Vec<usize>,
    /// The `XACK`s that are part of the commit.
    acks: Vec<usize>,
    /// The reply of each command, if that is already known.
    replies: Vec<Option<Reply>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_is_rejected_if_committing_its_writes_first_could_change_its_effect() {
        for (lines, is_accepted) in [
            ("XADD t * f v, XACK s g 1-1, XDEL s 1-1, XTRIM t MAXLEN 1, XLEN t, PING", true),
            ("XADD s * f v, EXPIRE s 9, XADD s * f v, EXPIRE s 9", true),
            ("XLEN s, XPENDING s g", true),
            ("DEL s", true),
            ("XRANGE s - +, PING, XTRIM s MAXLEN 0", false),
            ("XRANGE s - +, DEL s", false),
            ("DEL s, XADD s * f v", false),
            ("XADD s * f v, EXPIRE s 0", false),
            ("EXPIRE s 9, XADD s * f v", false),
            ("XADD s 1-1 f v, XDEL s 1-1", false),
        ] {
            let mut transaction = Transaction::default();
            let queued = lines.split(", ").try_for_each(|line| {
                let words = line.split(' ').map(|word| word.to_owned().into()).collect();
                transaction.push(Command::parse(words).unwrap(), line.len(), Timestamp(1))
            });
            assert_eq!(queued.is_ok(), is_accepted, "{lines}");
        }
    }
}
