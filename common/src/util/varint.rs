//! Unsigned integers in LEB128, for stored formats. Each format's reader has its own limit on the length.

/// Appends seven bits a byte, the lowest first. The top bit says that another byte follows.
#[inline]
pub fn put_varint(bytes: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
}
