//! Runs the commands on whole keys, such as `EXISTS`, `SCAN`, `DEL` and `EXPIRE`. Every key is a
//! stream, and so a topic.

use logmill_model::Right;
use logmill_service::{Caller, Command, ExpireIf, Permission, TopicExpiry, ops, unless_missing};
use logmill_wire::Mode;
use regex_lite::Regex;

use crate::command::{Expire, KeyCommand};
use crate::error::{Error, Result};
use crate::groups;
use crate::resp::Reply;
use crate::session::Context;
use crate::stream::{Stream, topic_name};

/// Runs `command`, and returns its reply.
pub(crate) async fn run(cx: &Context<'_>, command: KeyCommand) -> Result<Reply> {
    let exists = async |key: &str| -> Result<bool> {
        Ok(Stream::find(cx.topology, key, Right::Consume).await?.is_some())
    };
    match command {
        KeyCommand::Exists(keys) => {
            let mut count = 0;
            for key in keys {
                count += i64::from(exists(&key).await?);
            }
            Ok(Reply::Integer(count))
        }
        KeyCommand::Type(key) => {
            Ok(Reply::Status(if exists(&key).await? { "stream" } else { "none" }))
        }
        KeyCommand::Keys(pattern) => {
            let pattern = to_regex(&pattern)?;
            let all = list(cx).await?;
            let keys = all.into_iter().map(|(key, _)| key).filter(|key| pattern.is_match(key));
            Ok(Reply::Array(keys.map(Reply::text).collect()))
        }
        KeyCommand::Scan { cursor, pattern, count, wants_streams } => {
            // The cursor is a topic's ID, so a key that exists throughout is returned exactly once.
            let pattern = to_regex(&pattern)?;
            let mut all = list(cx).await?;
            all.retain(|(key, stream)| {
                wants_streams && stream.record.id.0 >= cursor && pattern.is_match(key)
            });
            all.sort_by_key(|(_, stream)| stream.record.id);
            let next = all.get(count).map_or(0, |(_, stream)| stream.record.id.0);
            let keys = all.into_iter().take(count).map(|(key, _)| Reply::text(key));
            Ok(Reply::Array(vec![Reply::text(next), Reply::Array(keys.collect())]))
        }
        KeyCommand::Delete(keys) => {
            let mut count = 0;
            for key in &keys {
                count += i64::from(delete(cx, key).await?);
            }
            Ok(Reply::Integer(count))
        }
        KeyCommand::Expire(change) => Ok(Reply::Integer(expire(cx, &change).await?.into())),
        KeyCommand::TimeToLive(key, format) => {
            let stream = Stream::find(cx.topology, &key, Right::Consume).await?;
            Ok(Reply::Integer(match stream.map(|stream| stream.record.expires_ts) {
                None => -2,
                Some(None) => -1,
                Some(Some(at)) => format.express(at, cx.now()),
            }))
        }
        KeyCommand::Flush => {
            cx.caller.authorize("topic.delete", &Permission::AnyTopic(Right::Admin))?;
            for (key, stream) in list(cx).await? {
                if stream.own_key().is_some()
                    && cx.caller.identity().principal().allows(Right::Admin, &stream.topic)
                {
                    delete(cx, &key).await?;
                }
            }
            Ok(Reply::OK)
        }
    }
}

/// Returns the key and the stream of each topic that Redis clients can use as a stream, that has
/// not expired, and on which the caller has a right.
async fn list(cx: &Context<'_>) -> Result<Vec<(String, Stream)>> {
    let topics = cx.topology.topics("").await?.into_iter();
    let topics = topics.filter(|(_, record)| record.expires_ts.is_none_or(|at| at > cx.now()));
    let streams = topics.filter_map(|(topic, record)| {
        let stream = Stream::new(topic, record).ok()?;
        let key = stream.own_key().unwrap_or(stream.topic.as_str()).to_owned();
        (topic_name(&key) == stream.topic).then_some((key, stream))
    });
    Ok(streams.collect())
}

/// Deletes a stream with its groups in one commit, and returns whether it existed. Fails while a
/// module or another deployment uses its topic.
async fn delete(cx: &Context<'_>, key: &str) -> Result<bool> {
    let attempt = |caller: Caller| async move {
        let topology = caller.topology()?;
        let Some(stream) = Stream::find(&topology, key, Right::Admin).await? else {
            return Ok(false);
        };
        stream.require_own()?;
        let groups = groups::list(&topology, key, &stream).await?;
        let mut changes = Vec::from_iter(groups.iter().map(|name| groups::deletion(name).into()));
        changes.push(ops::TopicDelete { topic: stream.topic, owner: None }.into());
        topology.apply(changes.into_iter().map(Command::Change).collect(), Mode::Force).await?;
        Ok(true)
    };
    cx.caller.retry_on_conflict(attempt).await
}

/// Sets or removes the time at which a stream is [deleted](delete). Returns whether the stream
/// exists and meets the conditions of `change`.
pub(crate) async fn expire(cx: &Context<'_>, change: &Expire) -> Result<bool> {
    let Some(stream) = Stream::find(cx.topology, &change.key, Right::Admin).await? else {
        return Ok(false);
    };
    stream.require_own()?;

    let at = change.at(cx.now());
    let expiry =
        TopicExpiry { topic: stream.topic, id: stream.record.id, at, only: change.only.clone() };
    let is_no_earlier = at.zip(stream.record.expires_ts).is_some_and(|(new, old)| new >= old);
    let is_renewal = is_no_earlier && matches!(change.only[..], [] | [ExpireIf::Set]);
    if !is_renewal {
        return set_expiry(cx, expiry).await;
    }

    // With `ExpireIf::Later`, the change cannot shorten the stream's life, so the service does not
    // audit it.
    if set_expiry(cx, TopicExpiry { only: vec![ExpireIf::Later], ..expiry }).await? {
        return Ok(true);
    }
    // If the stream still exists, it has this expiry already, or a concurrent command has set a
    // later one. The result is as if that command had followed this one.
    let current = Stream::find(cx.topology, &change.key, Right::Admin).await?;
    Ok(current.is_some_and(|current| current.record.id == stream.record.id))
}

/// Applies `expiry` to its topic. Returns whether the topic exists and meets the conditions.
async fn set_expiry(cx: &Context<'_>, expiry: TopicExpiry) -> Result<bool> {
    let applied = cx.topology.apply(vec![Command::SetTopicExpiry(expiry)], Mode::Force).await;
    Ok(unless_missing(applied)?.is_some_and(|outcomes| outcomes[0].report.exists))
}

/// Converts a glob-style pattern of Redis to a regular expression that matches whole keys.
fn to_regex(pattern: &str) -> Result<Regex> {
    let mut regex = "(?s)^".to_owned();
    let mut characters = pattern.chars();
    let mut is_in_class = false;
    while let Some(character) = characters.next() {
        match (character, is_in_class) {
            ('*', false) => regex.push_str(".*"),
            ('?', false) => regex.push('.'),
            ('[', false) | (']', true) => {
                is_in_class = !is_in_class;
                regex.push(character);
            }
            ('^' | '-', true) => regex.push(character),
            _ => {
                let escaped = if character == '\\' { characters.next() } else { None };
                regex.push_str(&regex_lite::escape(&escaped.unwrap_or(character).to_string()));
            }
        }
    }
    Regex::new(&format!("{regex}$")).map_err(|_| Error::new("invalid pattern"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, matching, other) in [
            ("h?llo", "hallo", "hllo"),
            ("h*llo", "he\nllo", "hellos"),
            ("h[^e]llo", "hallo", "hello"),
            ("h[a-b]llo", "hbllo", "hello"),
            (r"a.\*{t}", "a.*{t}", "a.b{t}"),
        ] {
            let regex = to_regex(pattern).unwrap();
            assert!(regex.is_match(matching) && !regex.is_match(other), "{pattern}");
        }
    }
}
