//! The MD5 checksums that SDKs use to verify message integrity.
//!
//! The attribute checksum covers all attributes, sorted by name. Numbers are big-endian:
//!
//! | bytes | |
//! |---:|---|
//! | 4 + n | the length of the name, and the name |
//! | 4 + n | the same for the data type |
//! | 1 | 1 for text and numbers, 2 for binary data |
//! | 4 + n | the same for the value |

use std::collections::BTreeMap;

use md5::{Digest as _, Md5};

use crate::attributes::Attribute;

/// Returns the MD5 checksum of a message body, in hexadecimal.
pub(crate) fn body_md5(body: &[u8]) -> String {
    hex::encode(Md5::digest(body))
}

/// Returns the MD5 checksum of a message's attributes in hexadecimal, or `None` if there are no
/// attributes.
pub(crate) fn attributes_md5(attributes: &BTreeMap<String, Attribute>) -> Option<String> {
    if attributes.is_empty() {
        return None;
    }
    let mut sum = Md5::new();
    for (name, attribute) in attributes {
        add_with_length(&mut sum, name.as_bytes());
        add_with_length(&mut sum, attribute.data_type.as_bytes());
        sum.update([if attribute.is_binary() { 2 } else { 1 }]);
        add_with_length(&mut sum, &attribute.value);
    }
    Some(hex::encode(sum.finalize()))
}

/// Adds the length of `part` as four big-endian bytes to a checksum, and then `part` itself.
fn add_with_length(sum: &mut Md5, part: &[u8]) {
    sum.update(u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes());
    sum.update(part);
}
