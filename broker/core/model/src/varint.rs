//! Unsigned integers of variable length, in [LEB128](https://en.wikipedia.org/wiki/LEB128), as in Protocol Buffers.
//!
//! Each byte has seven bits of the number, starting with the lowest. Its highest bit is set if another byte follows. A number
//! takes one to ten bytes.

/// The bit of a varint's byte that is set if another byte follows.
const HAS_MORE: u8 = 0x80;

/// Appends `number` to `bytes` as a varint.
#[inline]
pub fn put(bytes: &mut Vec<u8>, number: impl Into<u64>) {
    let mut rest = number.into();
    while rest >= u64::from(HAS_MORE) {
        bytes.push(rest as u8 | HAS_MORE);
        rest >>= 7;
    }
    bytes.push(rest as u8);
}

/// Reads the varint at the start of `bytes`, and advances past it. Returns `None` if it is
/// truncated, has more than ten bytes, or does not fit into `T`.
#[inline]
pub fn get<T: TryFrom<u64>>(bytes: &mut &[u8]) -> Option<T> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let (&byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & !HAS_MORE) << shift;
        if byte & HAS_MORE == 0 {
            return T::try_from(number).ok();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_takes_seven_bits_per_byte() {
        let highest = [&[0xff; 9][..], &[1]].concat();
        for (number, encoded) in
            [(0, &[0][..]), (127, &[127]), (300, &[0xac, 2]), (u64::MAX, &highest)]
        {
            let mut bytes = Vec::new();
            put(&mut bytes, number);
            assert_eq!(bytes, encoded);
            assert_eq!(get(&mut &bytes[..]), Some(number));
        }
    }

    #[test]
    fn a_truncated_endless_or_oversized_number_is_invalid() {
        assert_eq!(get::<u64>(&mut &[0x80][..]), None);
        assert_eq!(get::<u64>(&mut &[0x80; 11][..]), None);
        assert_eq!(get::<u8>(&mut &[0xac, 2][..]), None);
    }
}
