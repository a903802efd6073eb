//! Random bytes. If the broker repeats an attempt, the module gets the same bytes.

/// Returns `count` random bytes.
///
/// ```
/// use logmill_module::{random, testing::TestHost};
///
/// let first = { let _host = TestHost::new().with_seed(7); random::bytes(16) };
/// let again = { let _host = TestHost::new().with_seed(7); random::bytes(16) };
/// assert_eq!((first.len(), &first), (16, &again));
/// ```
#[must_use]
pub fn bytes(count: u32) -> Vec<u8> {
    crate::host::random_bytes(count)
}

/// Returns a uniformly distributed random number.
#[must_use]
pub fn number() -> u64 {
    bytes(8).iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Returns a random UUID (version 4) as 36 characters: lowercase hexadecimal digits and hyphens.
///
/// ```
/// use logmill_module::{random, testing::TestHost};
///
/// let _host = TestHost::new();
/// let id = random::uuid();
/// assert_eq!(id.split('-').map(str::len).collect::<Vec<_>>(), [8, 4, 4, 4, 12]);
/// assert_ne!(id, random::uuid());
/// ```
#[must_use]
pub fn uuid() -> String {
    format_uuid(bytes(16).iter().fold(0, |bits, byte| bits << 8 | u128::from(*byte)))
}

/// Formats 128 random bits as a version 4 UUID, after overwriting the bits of the version and the
/// variant as in RFC 9562.
fn format_uuid(bits: u128) -> String {
    let bits = (bits & !((0xf << 76) | (0b11 << 62))) | (4 << 76) | (0b10 << 62);
    let hex = format!("{bits:032x}");
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uuid_has_its_version_and_variant() {
        assert_eq!(format_uuid(0), "00000000-0000-4000-8000-000000000000");
        assert_eq!(format_uuid(u128::MAX), "ffffffff-ffff-4fff-bfff-ffffffffffff");
    }
}
