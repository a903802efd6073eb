//! Counts the input lines in which a JSON pointer to a record's key or header has no match.
//!
//! Key and headers are optional, so such lines are only reported. A pointer without any match is an
//! error instead: see [`Records`](crate::input::Records).

use logmill_model::Pointer;
use serde::Serialize;

/// The number of input lines that were read, and the pointers that some of them do not match.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PointerMisses {
    lines: u64,
    pointers: Vec<MissedPointer>,
}

/// A pointer without a match in some lines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct MissedPointer {
    pointer: String,
    /// The number of lines in which the pointer has no match.
    lines: u64,
}

impl PointerMisses {
    /// Counts a line and its unmatched pointers.
    pub(crate) fn add_line(&mut self, missed: &[&Pointer]) {
        self.lines += 1;
        for (index, pointer) in missed.iter().enumerate() {
            // Key and header may use the same pointer.
            if missed[..index].contains(pointer) {
                continue;
            }
            let pointer = pointer.to_string();
            match self.pointers.iter_mut().find(|known| known.pointer == pointer) {
                Some(known) => known.lines += 1,
                None => self.pointers.push(MissedPointer { pointer, lines: 1 }),
            }
        }
    }

    /// Returns the number of lines that were counted, with or without unmatched pointers.
    pub(crate) fn lines(&self) -> u64 {
        self.lines
    }

    /// The pointers without a match in some lines.
    pub(crate) fn pointers(&self) -> &[MissedPointer] {
        &self.pointers
    }

    /// Returns the pointers that have not matched a single line.
    pub(crate) fn never_found(&self) -> Vec<&str> {
        let never = self.pointers.iter().filter(|missed| missed.lines == self.lines);
        never.map(|missed| missed.pointer.as_str()).collect()
    }

    /// A sentence for each pointer without a match in some lines.
    pub(crate) fn sentences(&self) -> impl Iterator<Item = String> {
        self.pointers.iter().map(|MissedPointer { pointer, lines }| {
            let have = if *lines == 1 { "has" } else { "have" };
            format!("{lines} of {} lines {have} no {pointer}", self.lines)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pointer_is_reported_with_the_lines_that_lack_it() {
        let (a, b): (Pointer, Pointer) = ("/a".parse().unwrap(), "/b/c".parse().unwrap());
        let mut misses = PointerMisses::default();
        for missed in [&[&a, &b, &a][..], &[&b], &[]] {
            misses.add_line(missed);
        }
        let sentences: Vec<String> = misses.sentences().collect();
        assert_eq!(sentences, ["1 of 3 lines has no /a", "2 of 3 lines have no /b/c"]);
        assert_eq!(misses.never_found(), Vec::<&str>::new());
    }

    #[test]
    fn a_pointer_is_found_once_one_line_has_it() {
        let pointer: Pointer = "/a".parse().unwrap();
        let mut misses = PointerMisses::default();
        misses.add_line(&[&pointer]);
        assert_eq!(misses.never_found(), ["/a"]);
        misses.add_line(&[]);
        assert_eq!(misses.never_found(), Vec::<&str>::new());
    }
}
