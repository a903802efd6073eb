//! Parses and formats human-readable durations and sizes.

use bytesize::ByteSize;

/// The error for a text that is not a valid duration or size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidQuantity {
    /// This text is not a valid duration.
    #[error("invalid duration {0:?}; expected a number and ms, s, m, h or d, as in 1s")]
    Duration(String),
    /// This text is not a valid size.
    #[error("invalid size {0:?}; expected a number and KiB, MiB or GiB, as in 64MiB")]
    Size(String),
}

/// Parses a duration such as `250ms`, `1s`, `30s`, `5m`, `2h`, `7d` into milliseconds.
///
/// # Errors
/// If `text` is not a valid duration.
///
/// ```
/// assert_eq!(logmill_build::parse_ms("1s"), Ok(1000));
/// ```
pub fn parse_ms(text: &str) -> Result<u64, InvalidQuantity> {
    logmill_model::parse_duration(text).ok_or_else(|| InvalidQuantity::Duration(text.to_owned()))
}

/// Parses a size such as `65536`, `512KiB`, `64MiB`, `2GiB`, `10MB` into bytes.
///
/// # Errors
/// If `text` is not a valid size.
///
/// ```
/// assert_eq!(logmill_build::parse_bytes("64MiB"), Ok(64 << 20));
/// ```
pub fn parse_bytes(text: &str) -> Result<u64, InvalidQuantity> {
    // `ByteSize` saturates on overflow.
    let bytes = text.parse().ok().map(|ByteSize(bytes)| bytes);
    bytes.filter(|bytes| *bytes < u64::MAX).ok_or_else(|| InvalidQuantity::Size(text.to_owned()))
}

/// Formats bytes in the largest unit that is exact, as in `64MiB`. [`parse_bytes`] reads the result.
pub fn format_size(bytes: u64) -> String {
    let units = [("GiB", 1_u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    let exact = units.into_iter().find(|(_, scale)| bytes > 0 && bytes.is_multiple_of(*scale));
    let (unit, scale) = exact.unwrap_or(("", 1));
    format!("{}{unit}", bytes / scale)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_a_unit() {
        for (text, ms) in [("0ms", 0), ("250ms", 250), ("1s", 1000), ("5m", 300_000)] {
            assert_eq!(parse_ms(text), Ok(ms), "{text}");
        }
        for bad in ["", "1", "s", "1.5s", "-1s", "1 s", "1y", "18446744073709551615d"] {
            assert!(parse_ms(bad).unwrap_err().to_string().contains("invalid duration"), "{bad}");
        }
    }

    #[test]
    fn sizes_may_be_bare_numbers_of_bytes() {
        for (text, bytes) in
            [("0", 0), ("65536", 65_536), ("2KB", 2000), ("2KiB", 2048), ("1.5 kib", 1536)]
        {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
        for bad in ["", "KiB", "1KiBs", "1.5", "-1", "18446744073709551615GiB"] {
            assert!(parse_bytes(bad).unwrap_err().to_string().contains("invalid size"), "{bad}");
        }
    }
}
