//! Renders the history of a dead-lettered message as RabbitMQ's headers `x-death` and
//! `x-first-death-*`.
//!
//! A *death* is the dead-lettering of a message from one queue for one reason, which may happen
//! repeatedly.

use amq_protocol::types::{AMQPValue, FieldTable};
use logmill_model::{Death, DeathHistory};

use crate::properties::{Field, as_integer, encode_field, text};

/// The name of the AMQP header with a message's additional routing keys.
pub(crate) const CC: &[u8] = b"CC";

/// Encodes the AMQP headers `fields` of a message as a field table, together with the headers for
/// its `history`.
///
/// `exchange` is the one that the message was first published to. `keeps_keys` is false if a
/// dead-letter routing key has replaced the keys in its `CC`, which is then omitted. If a client
/// has published the message again with its `x-death`, the counts continue from those.
pub(crate) fn with_history(
    fields: &[Field<'_>],
    history: &DeathHistory,
    exchange: &str,
    keeps_keys: bool,
) -> Vec<u8> {
    let mut table = Vec::new();
    let mut earlier: Vec<AMQPValue> = Vec::new();
    let cc = fields.iter().find(|field| field.name == CC).and_then(|field| field.value.as_array());
    for field in fields.iter().filter(|field| keeps_keys || field.name != CC) {
        if field.name != DeathHistory::X_DEATH.as_bytes() {
            table.extend_from_slice(field.encoded);
        } else if let AMQPValue::FieldArray(entries) = &field.value {
            earlier = entries.as_slice().to_vec();
        }
    }

    let mut entries = Vec::new();
    for death in &history.deaths {
        let same = earlier.iter().position(|entry| {
            get(entry, "queue") == Some(&text(&death.queue))
                && get(entry, "reason") == Some(&text(death.reason.as_str()))
        });
        let before = same.and_then(|at| as_integer(get(&earlier.remove(at), "count")?));
        let cc = cc.filter(|_| death.key == history.first.key).map(|keys| keys.as_slice());
        entries.push(entry(death, before.unwrap_or(0), exchange, cc.unwrap_or_default()));
    }
    entries.extend(earlier);

    table.extend(
        encode_field(DeathHistory::X_DEATH, &AMQPValue::FieldArray(entries.into()))
            .unwrap_or_default(),
    );
    for (name, value) in history.first_death_headers(exchange) {
        if fields.iter().all(|field| field.name != name.as_bytes()) {
            table.extend(encode_field(name, &text(value)).unwrap_or_default());
        }
    }
    table
}

/// Returns the field `name` of an entry of `x-death`, or `None` if that is missing or the entry is
/// not a table.
fn get<'a>(entry: &'a AMQPValue, name: &str) -> Option<&'a AMQPValue> {
    if let AMQPValue::FieldTable(table) = entry { table.inner().get(name) } else { None }
}

/// Builds the entry of `x-death` for `death`. `count_before` is the count that the message was
/// published with, `exchange` applies if the death names none, and `cc` has any further routing
/// keys.
fn entry(death: &Death, count_before: i64, exchange: &str, cc: &[AMQPValue]) -> AMQPValue {
    let mut table = FieldTable::default();
    let count = count_before.saturating_add_unsigned(death.count);
    table.insert("count".into(), AMQPValue::LongLongInt(count));
    table.insert("reason".into(), text(death.reason.as_str()));
    table.insert("queue".into(), text(&death.queue));
    table.insert("time".into(), AMQPValue::Timestamp(death.time.0 / 1000));
    table.insert("exchange".into(), text(death.exchange.as_deref().unwrap_or(exchange)));
    let keys = [&[text(&death.key)], cc].concat();
    table.insert("routing-keys".into(), AMQPValue::FieldArray(keys.into()));
    if let Some(ms) = death.ttl_ms {
        table.insert("original-expiration".into(), text(ms.to_string()));
    }
    AMQPValue::FieldTable(table)
}

#[cfg(test)]
mod tests {
    use logmill_model::{DeathReason, Timestamp};

    use super::*;
    use crate::properties::{HEADERS, Properties};

    fn fields(table: &[u8]) -> Vec<Field<'_>> {
        let mut properties = Properties::default();
        properties.0[HEADERS] = Some(table);
        properties.headers().unwrap()
    }

    #[test]
    fn the_counts_of_a_republished_message_continue() {
        let first = Death {
            queue: "work".to_owned(),
            topic: "work".parse().unwrap(),
            reason: DeathReason::Rejected,
            count: 2,
            attempts: 1,
            time: Timestamp(7000),
            exchange: None,
            key: "k".into(),
            ttl_ms: None,
        };
        let deaths = vec![first.clone()];
        let history = DeathHistory { exchange: "dlx".to_owned(), first, deaths };
        let once = with_history(&[], &history, "x", true);
        let twice = with_history(&fields(&once), &history, "y", true);
        let twice = fields(&twice);
        assert_eq!((twice.len(), &twice[0].value), (4, &text("x")));
        let AMQPValue::FieldArray(entries) = &twice[3].value else { panic!("{twice:?}") };
        let counts: Vec<_> = entries.as_slice().iter().map(|entry| get(entry, "count")).collect();
        assert_eq!(counts, [Some(&AMQPValue::LongLongInt(4))]);
    }
}
