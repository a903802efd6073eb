//! All call sites that sync. `tests/syncs.rs` disables each one and asserts that durable data is
//! then lost.

use derive_more::Display;

/// A call site that syncs. Its name identifies it in tests and errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Display)]
pub struct SyncSite(&'static str);

/// Creates the constants and the list of all of them.
macro_rules! sync_sites {
    ($($(#[doc = $doc:literal])* $name:ident = $text:literal;)+) => {
        impl SyncSite {
            $($(#[doc = $doc])* pub const $name: Self = Self($text);)+

            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$name),+];
        }
    };
}

sync_sites! {
    GROUP = "group of entries";
    CHECKPOINT = "checkpoint";
    SEAL = "seal";
    HEADER = "file header";
    JOURNAL_FOLDER = "journal directory";
    /// The names of the directories in the data directory.
    ROOT_FOLDER = "data directory";
    /// Recovery's copies of unproven entries.
    COPIES = "recovered entries";
    /// The record that marks recovery's copies as complete.
    COMPLETION = "recovery's completion record";
    /// The bytes that recovery truncated.
    TORN = "torn bytes";
    SEGMENT = "segment";
    SEGMENT_FOLDER = "segments directory";
    BACKUP = "file of a backup";
    BACKUP_FOLDER = "directory of a backup";
    OBJECT = "module or snapshot";
    OBJECTS_FOLDER = "directory of modules or snapshots";
}
