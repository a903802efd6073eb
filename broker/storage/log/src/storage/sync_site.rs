//! The *sync sites*: all places at which the log syncs a file or a directory. `tests/syncs.rs`
//! disables each one in turn, and asserts that durable data is then lost.

use derive_more::Display;

/// A place at which the log syncs. Its name identifies it in tests and in error messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Display)]
pub struct SyncSite(&'static str);

/// Creates the constants and the list of all of them.
macro_rules! sync_sites {
    ($($(#[doc = $doc:literal])* $name:ident = $text:literal;)+) => {
        impl SyncSite {
            $($(#[doc = $doc])* pub const $name: Self = Self($text);)+

            /// All sync sites.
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
    /// The sync of the data directory itself, which makes the names in it durable.
    ROOT_FOLDER = "data directory";
    /// The sync of recovery's copies of the entries that were not proven durable.
    COPIES = "recovered entries";
    /// The sync of the record that declares recovery's copies complete.
    COMPLETION = "recovery's completion record";
    /// The sync of the file that keeps the bytes which recovery cuts off the journal.
    TORN = "torn bytes";
    SEGMENT = "segment";
    SEGMENT_FOLDER = "segments directory";
    BACKUP = "file of a backup";
    BACKUP_FOLDER = "directory of a backup";
    OBJECT = "module or snapshot";
    OBJECTS_FOLDER = "directory of modules or snapshots";
}
