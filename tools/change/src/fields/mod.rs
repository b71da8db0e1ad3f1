//! The fields of JSON nodes and of `KEY=VALUE` lines: changes that keep the layout of the text, and comparison across cells.
//!
//! Text is never parsed into values and printed again. So order, white space and the digits of numbers stay.

mod changes;
mod comparison;
mod edit;
mod json;
mod lines;
mod name;
mod patch;

pub use changes::edits_between;
pub(crate) use changes::includes_changes;
pub use comparison::{FieldValues, WHOLE_DATA, compare, fields_of, fields_or_data};
pub(crate) use comparison::{fields_of_named_line, list_items, whole_text};
pub use edit::{FieldEdit, MissingFields};
pub use json::{check_json, is_json, is_json_object};
pub use name::FieldName;
pub use patch::{MAX_PATCHED_FIELDS, patch};
