//! Null data: an empty slice that is recognized by its address.

use bytes::Bytes;

/// Null is the empty slice between these two bytes. No other slice has this address.
static SENTINEL: [u8; 2] = [0; 2];

/// Returns null data.
pub fn data() -> Bytes {
    Bytes::from_static(&SENTINEL[1..1])
}

/// Whether `data` is null. Clones of null are null; copies, such as `to_vec`, are empty.
pub fn is_null(data: &[u8]) -> bool {
    std::ptr::eq(data, &SENTINEL[1..1])
}

/// Copies `from`, and keeps null.
pub(crate) fn copy(from: &[u8]) -> Bytes {
    if is_null(from) { data() } else { Bytes::copy_from_slice(from) }
}

/// Returns `None` for null, and otherwise `data`. Use it to store data in a format that has its own null.
pub fn to_option(data: Bytes) -> Option<Bytes> {
    (!is_null(&data)).then_some(data)
}

/// Whether both are the same bytes, or both null. Unlike `==`, it distinguishes null from empty data.
pub fn is_same(one: &[u8], other: &[u8]) -> bool {
    one == other && is_null(one) == is_null(other)
}
