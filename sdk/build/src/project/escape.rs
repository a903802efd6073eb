//! Escapes the characters of a TOML document that a terminal or an editor would interpret.
//!
//! TOML allows C1 controls and bidirectional overrides in strings, so `toml_edit` writes them as they
//! are. Any client of a broker may have chosen the names and labels that end up in an exported file.

use logmill_model::is_unsafe_to_display;
use toml_edit::visit_mut::{self, VisitMut};
use toml_edit::{InlineTable, Key, Table, Value};

/// Rewrites the keys and strings that have such characters. The document keeps its meaning.
pub(super) struct Escaper;

impl VisitMut for Escaper {
    // A key cannot be rewritten in place, so the entries are inserted again in their order.
    fn visit_table_mut(&mut self, table: &mut Table) {
        let entries = Vec::from_iter(table.iter().map(|(name, item)| (key(name), item.clone())));
        table.clear();
        for (key, item) in entries {
            table.insert_formatted(&key, item);
        }
        visit_mut::visit_table_mut(self, table);
    }

    fn visit_inline_table_mut(&mut self, table: &mut InlineTable) {
        let entries = Vec::from_iter(table.iter().map(|(name, value)| (key(name), value.clone())));
        table.clear();
        for (key, value) in entries {
            table.insert_formatted(&key, value);
        }
        visit_mut::visit_inline_table_mut(self, table);
    }

    fn visit_value_mut(&mut self, value: &mut Value) {
        match value.as_str().and_then(quoted).and_then(|quoted| quoted.parse().ok()) {
            Some(escaped) => *value = escaped,
            None => visit_mut::visit_value_mut(self, value),
        }
    }
}

fn key(name: &str) -> Key {
    quoted(name).and_then(|quoted| quoted.parse().ok()).unwrap_or_else(|| Key::new(name))
}

/// Returns `text` as a basic string of TOML, or `None` if `toml_edit` writes it safely.
fn quoted(text: &str) -> Option<String> {
    if !text.contains(|character: char| !character.is_ascii() && is_unsafe_to_display(character)) {
        return None;
    }
    let escape = |character| match character {
        '"' | '\\' => format!("\\{character}"),
        _ if is_unsafe_to_display(character) => format!("\\u{:04X}", u32::from(character)),
        _ => character.to_string(),
    };
    Some(format!("\"{}\"", text.chars().map(escape).collect::<String>()))
}
