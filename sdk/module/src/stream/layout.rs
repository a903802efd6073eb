//! Declares the *layout* of a state, window or join to the broker: its kind, its lengths and the types
//! of its values. The broker rejects a layout that does not fit that of an earlier version, whose
//! entries would be misread. `keyed-state.declare` in `wit/module.wit` has the rules.
//!
//! A declaration is a constant and cannot register itself, so each use declares it. The broker's
//! answer holds for a whole batch of records, so most uses only search a short list.

use std::cell::RefCell;
use std::fmt::{Display, Write as _};

use super::TimeDomain;
use super::name::Owner;
use crate::{Error, Result, host};

/// The advice for an entry that does not fit its declaration.
pub(super) const WAYS_OUT: &str = "if an earlier version has stored it with another type or length, restore that declaration, give this one a new name, or rebuild the state with `logmill replay MODULE --from earliest --apply`";

/// The most declarations that are remembered. A module may create one for each record.
const KNOWN_MAX: usize = 64;

/// The text of a layout, with one aspect in each line.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct Layout(pub(crate) String);

impl Layout {
    pub(crate) fn add(&mut self, aspect: impl Display, words: impl Display) {
        writeln!(self.0, "{aspect}: {words}").expect("a string can grow");
    }

    /// Adds the type of the part of a value at `path`, such as `value.lines[]`.
    pub(crate) fn add_type(&mut self, path: &str, word: &str) {
        self.add(format_args!("type of {path}"), word);
    }

    /// Adds a length in milliseconds, where `u64::MAX` is no bound.
    pub(super) fn add_length(&mut self, aspect: &str, ms: u64) {
        match ms {
            u64::MAX => self.add(aspect, "none"),
            ms => self.add(aspect, format_args!("{ms} ms")),
        }
    }

    pub(super) fn add_clock(&mut self, domain: TimeDomain) {
        match domain {
            TimeDomain::Processing => self.add("clock", "processing time"),
            TimeDomain::Event => self.add("clock", "event time"),
        }
    }
}

/// Tells declarations apart without building their layouts.
#[derive(PartialEq)]
struct Identity {
    /// The address of the code that describes the declaration, which depends on its kind and types.
    code: usize,
    name: *const str,
    settings: [u64; 3],
}

/// A declaration that this instance has used.
struct Known {
    identity: Identity,
    layout: Layout,
    /// Whether the broker has accepted the layout for the rest of the current batch.
    is_settled: bool,
}

thread_local! {
    static KNOWN: RefCell<Vec<Known>> = const { RefCell::new(Vec::new()) };
}

/// Declares the layout that `describe` writes. `settings` must differ whenever the same `describe`
/// would write another layout.
#[inline]
#[track_caller]
pub(super) fn declare<F: Fn(&mut Layout)>(
    owner: Owner,
    settings: [u64; 3],
    describe: F,
) -> Result<()> {
    let code: fn(&F, &mut Layout) = |describe, layout| describe(layout);
    let identity = Identity { code: code as usize, name: owner.0, settings };
    let is_settled = |known: &Known| known.identity == identity && known.is_settled;
    if KNOWN.with_borrow(|known| known.iter().any(is_settled)) {
        return Ok(());
    }
    match ask_broker(owner, identity, &describe) {
        Ok(()) => Ok(()),
        Err(text) => Err(Error::new(text)),
    }
}

#[cold]
fn ask_broker(
    owner: Owner,
    identity: Identity,
    describe: &dyn Fn(&mut Layout),
) -> Result<(), String> {
    KNOWN.with_borrow_mut(|known| {
        let index =
            known.iter().position(|known| known.identity == identity).unwrap_or_else(|| {
                known.truncate(KNOWN_MAX - 1);
                let mut layout = Layout::default();
                describe(&mut layout);
                known.push(Known { identity, layout, is_settled: false });
                known.len() - 1
            });
        known[index].is_settled = host::keyed_declare(owner.0, &known[index].layout.0)?;
        Ok(())
    })
}

/// Forgets the broker's answers at the end of a batch, since the next one may be of another lane.
#[cfg(target_arch = "wasm32")]
pub(crate) fn end_batch() {
    KNOWN.with_borrow_mut(|known| known.iter_mut().for_each(|known| known.is_settled = false));
}

/// Returns the layouts that this thread has declared, in order.
#[cfg(test)]
pub(super) fn declared() -> Vec<String> {
    KNOWN.take().into_iter().map(|known| known.layout.0).collect()
}
