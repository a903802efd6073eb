//! Fast formatting and parsing of unsigned decimal numbers.
//!
//! Windows read and write several numbers for each record, and `Display` and `FromStr` would take
//! most of their time. So this code processes a *group* of eight digits at once, as the bytes of
//! one `u64`.

/// The number of values that a group of eight digits can have.
const GROUP: u64 = 100_000_000;
/// A group of eight ASCII zeros.
const ZEROS: u64 = u64::from_le_bytes([b'0'; 8]);
/// The most digits with which a number always fits a `u64`.
const SAFE_DIGITS: usize = 19;

/// Formats a number below [`GROUP`] as eight ASCII digits with leading zeros. The most significant
/// digit is in the lowest byte, so the little-endian bytes are the text.
#[inline]
fn group(number: u64) -> u64 {
    // Each step splits all parts of the word at once. The products divide by 100 and by 10.
    let fours = (number / 10_000) | ((number % 10_000) << 32);
    let high = ((fours * 10_486) >> 20) & 0x0000_007f_0000_007f;
    let pairs = high | ((fours - high * 100) << 16);
    let high = ((pairs * 103) >> 10) & 0x000f_000f_000f_000f;
    high | ((pairs - high * 10) << 8) | ZEROS
}

/// Parses eight ASCII digits in the form that [`group`] returns. Returns `None` unless all bytes
/// are digits.
#[inline]
fn parse_group(text: u64) -> Option<u64> {
    let digits = text ^ ZEROS;
    // Adding 6 carries into the upper half of a byte from 10 on.
    if (digits | digits.wrapping_add(0x0606_0606_0606_0606)) & 0xf0f0_f0f0_f0f0_f0f0 != 0 {
        return None;
    }
    let pairs = (digits * 10 + (digits >> 8)) & 0x00ff_00ff_00ff_00ff;
    let fours = (pairs * 100 + (pairs >> 16)) & 0x0000_ffff_0000_ffff;
    Some((fours & 0xffff) * 10_000 + (fours >> 32))
}

/// Appends the digits of a number, without leading zeros.
pub(super) fn put(out: &mut Vec<u8>, number: u64) {
    let digits = group(number % GROUP);
    let leading_zeros = match number / GROUP {
        // The number 0 keeps one digit.
        0 => ((digits ^ ZEROS).trailing_zeros() as usize / 8).min(7),
        higher => {
            put(out, higher);
            0
        }
    };

    // In WebAssembly, only a copy of a fixed size needs no call to the runtime. So this appends all
    // eight bytes, and then removes the unused ones.
    out.extend_from_slice(&(digits >> (8 * leading_zeros)).to_le_bytes());
    out.truncate(out.len() - leading_zeros);
}

/// Appends a number as 20 digits with leading zeros, so that the texts of numbers sort like the
/// numbers.
pub(super) fn put_padded(out: &mut String, number: u64) {
    let parts = [number / GROUP / GROUP, number / GROUP % GROUP, number % GROUP];
    let digits = parts.map(|part| group(part).to_le_bytes());
    out.push_str(&str::from_utf8(digits.as_flattened()).expect("digits are ASCII")[4..24]);
}

/// Parses up to [`SAFE_DIGITS`] leading digits, and returns the number with the remaining bytes.
/// Returns `None` if `bytes` does not begin with a digit.
#[inline]
pub(super) fn take(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let first = bytes.first_chunk().and_then(|digits| parse_group(u64::from_le_bytes(*digits)));
    let (mut number, mut count) = match first {
        Some(number) => (number, 8),
        None => (0, 0),
    };
    while count < SAFE_DIGITS
        && let Some(digit @ b'0'..=b'9') = bytes.get(count)
    {
        number = number * 10 + u64::from(digit - b'0');
        count += 1;
    }
    if count == 0 { None } else { Some((number, &bytes[count..])) }
}

#[cfg(test)]
mod tests {
    use crate::stream::{Codec, MapKey};

    #[test]
    fn numbers_are_written_as_by_display() {
        let edges = (0..20).flat_map(|power| [10_u64.pow(power) - 1, 10_u64.pow(power)]);
        for number in (0..10_000).map(|part| part * 10_001).chain(edges).chain([u64::MAX]) {
            let value = (number, number.cast_signed().wrapping_neg(), number);
            let text = format!("{number}|{}|{number}", value.1);
            assert_eq!(value.to_bytes().unwrap(), text.as_bytes());
            assert_eq!(Codec::decode(text.as_bytes()), Ok(value));
            let mut name = String::new();
            number.push_to(&mut name);
            assert_eq!((u64::parse(&name), name), (Some(number), format!("{number:020}")));
        }
    }

    #[test]
    fn numbers_are_read_as_by_from_str() {
        for text in ["", "+1", "-1", "007", "1234567:", "/1234567", "65536", "18446744073709551616"]
        {
            assert_eq!(u16::decode(text.as_bytes()).ok(), text.parse().ok(), "{text}");
            assert_eq!(u64::parse(text), text.parse().ok(), "{text}");
            let list = Vec::<u64>::decode(format!("{text};").as_bytes());
            assert_eq!(list.ok(), text.parse().ok().map(|number| vec![number]), "{text}");
        }
    }
}
