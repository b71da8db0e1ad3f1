//! Null data, which ZooKeeper distinguishes from empty data.
//!
//! Java clients create nodes with null data, and some of them fail on empty data in its place. Most
//! programs need not care: here, null is empty [`Bytes`] that [`is_null`] recognizes. So exact copies
//! keep it, and all other code sees empty data.
//!
//! Sessions with servers keep null only if [`SessionOptions::with_null_data`](crate::SessionOptions::with_null_data)
//! is set. Otherwise they read and write empty data.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
//! use zkcells::{ConnExt, MemoryConn, Mode, null};
//! let conn = MemoryConn::new();
//! conn.create("/brokers", null::data(), Mode::Persistent).await?;
//! let node = conn.get("/brokers").await?;
//! assert!(node.data.is_empty() && null::is_null(&node.data));
//! assert!(!null::is_null(b""));
//! # Ok(()) }
//! ```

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

/// Returns `data` as the protocol has it: `None` for null.
pub fn to_option(data: Bytes) -> Option<Bytes> {
    (!is_null(&data)).then_some(data)
}

/// Whether both are the same bytes, or both null.
pub fn is_same(one: &[u8], other: &[u8]) -> bool {
    one == other && is_null(one) == is_null(other)
}
