//! Live views and typed nodes.

mod background;
mod consistency;
mod hidden_changes;
mod moves_and_spellings;
mod staleness;
mod two_releases;
mod typed_nodes;
mod unknown_fields;
mod unwritten_nodes;
