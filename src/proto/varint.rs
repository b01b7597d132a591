//! Unsigned LEB128 integers.

/// The size of the largest integer.
pub const MOST_BYTES: usize = 10;

#[inline(always)]
fn encode(mut value: usize, mut put: impl FnMut(u8)) {
    while value >= 0x80 {
        put(value as u8 | 0x80);
        value >>= 7;
    }
    put(value as u8);
}

#[inline]
pub fn push(out: &mut Vec<u8>, value: usize) {
    encode(value, |byte| out.push(byte));
}

/// Writes an integer at the offset `at`, and returns the offset after it.
#[inline(always)]
pub fn write(out: &mut [u8], mut at: usize, value: usize) -> usize {
    encode(value, |byte| (out[at], at) = (byte, at + 1));
    at
}

/// Reads an integer that `push` wrote.
#[inline(always)]
pub fn take(bytes: &mut &[u8]) -> Option<usize> {
    let (mut value, mut shift) = (0, 0);
    loop {
        let byte = *bytes.split_off_first()?;
        value |= usize::from(byte & 0x7f).checked_shl(shift)?;
        if byte < 0x80 {
            return Some(value);
        }
        shift += 7;
    }
}

/// Joins byte strings, each prefixed with its length.
pub fn pack(fields: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    // Most are short, and would otherwise be moved several times as they grow.
    let mut packed = Vec::with_capacity(128);
    for field in fields {
        push(&mut packed, field.as_ref().len());
        packed.extend_from_slice(field.as_ref());
    }
    packed
}

/// The inverse of [`pack`].
pub fn unpack(mut packed: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = take(&mut packed)?;
        packed.split_off(..length)
    })
}
