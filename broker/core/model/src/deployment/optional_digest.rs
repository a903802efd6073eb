//! The stored and JSON form of an optional module digest, for `#[serde(with)]`: a deployment
//! without a module has a digest of zeros.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::ModuleDigest;

const NONE: ModuleDigest = ModuleDigest([0; 32]);

/// The digest as 64 hexadecimal digits.
pub fn to_text(digest: Option<ModuleDigest>) -> String {
    digest.unwrap_or(NONE).to_string()
}

/// Writes zeros for None.
///
/// # Errors
/// Those of the serializer.
pub fn serialize<S: Serializer>(digest: &Option<ModuleDigest>, to: S) -> Result<S::Ok, S::Error> {
    digest.unwrap_or(NONE).serialize(to)
}

/// Reads zeros as None.
///
/// # Errors
/// If the value is not a digest.
pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<ModuleDigest>, D::Error> {
    ModuleDigest::deserialize(from).map(|digest| (digest != NONE).then_some(digest))
}
