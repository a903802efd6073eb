//! Unsigned decimal numbers. Windows read and write several for each record, and `Display` and
//! `FromStr` would take most of their time.

/// Eight digits fit a word.
const GROUP: u64 = 100_000_000;
const ZEROS: u64 = u64::from_le_bytes([b'0'; 8]);
/// A number with this many digits cannot overflow.
const SAFE_DIGITS: usize = 19;

/// The digits of a number below [`GROUP`], with the first in the lowest byte.
#[inline]
fn group(number: u64) -> u64 {
    // Each step splits all parts of the word at once. The products divide by 100 and by 10.
    let fours = (number / 10_000) | ((number % 10_000) << 32);
    let high = ((fours * 10_486) >> 20) & 0x0000_007f_0000_007f;
    let pairs = high | ((fours - high * 100) << 16);
    let high = ((pairs * 103) >> 10) & 0x000f_000f_000f_000f;
    high | ((pairs - high * 10) << 8) | ZEROS
}

/// The inverse of [`group`]; None unless all bytes are digits.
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

/// Appends a number. In WebAssembly, only a copy of a fixed size needs no call to the runtime.
pub(super) fn put(out: &mut Vec<u8>, number: u64) {
    let digits = group(number % GROUP);
    let mut padding = 0;
    match number / GROUP {
        0 => padding = ((digits ^ ZEROS).trailing_zeros() as usize / 8).min(7),
        higher => put(out, higher),
    }
    out.extend_from_slice(&(digits >> (8 * padding)).to_le_bytes());
    out.truncate(out.len() - padding);
}

/// Appends a number that is padded to 20 digits.
pub(super) fn put_padded(out: &mut String, number: u64) {
    let parts = [number / GROUP / GROUP, number / GROUP % GROUP, number % GROUP];
    let digits = parts.map(|part| group(part).to_le_bytes());
    out.push_str(&str::from_utf8(digits.as_flattened()).expect("digits are ASCII")[4..24]);
}

/// Reads up to [`SAFE_DIGITS`] leading digits, and returns the bytes after them. None without any.
#[inline]
pub(super) fn take(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let first = bytes.first_chunk().and_then(|digits| parse_group(u64::from_le_bytes(*digits)));
    let (mut number, mut count) = first.map_or((0, 0), |number| (number, 8));
    while count < SAFE_DIGITS
        && let Some(digit @ b'0'..=b'9') = bytes.get(count)
    {
        number = number * 10 + u64::from(digit - b'0');
        count += 1;
    }
    (count > 0).then(|| (number, &bytes[count..]))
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
