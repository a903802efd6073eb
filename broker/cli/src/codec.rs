//! The compression codec, as a command-line value.

use logmill_client::Compression;
use serde::Serialize;

/// A compression codec.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Codec {
    /// No compression.
    #[default]
    None,
    /// LZ4: faster.
    Lz4,
    /// Zstandard: better compression ratio.
    Zstd,
}

impl From<Codec> for Compression {
    fn from(codec: Codec) -> Self {
        match codec {
            Codec::None => Self::None,
            Codec::Lz4 => Self::Lz4,
            Codec::Zstd => Self::Zstd,
        }
    }
}
