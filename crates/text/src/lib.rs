//! Reads text as people save and type it. Internal to zkcells: any release may change it.
//!
//! Each format has one parser here, which the library and all tools use. An error is one line, and never quotes a
//! secret.

pub mod accounts;
pub mod acl_lines;
mod encoding;
pub mod file_names;
mod files;
pub mod json;
pub mod properties;
pub mod quoting;
mod units;

pub use encoding::{Mark, NotText, TextReader, decode, decode_latin1, editable, split_mark};
pub use files::{lines, read_at_most};
pub use units::{parse_duration, parse_size};
