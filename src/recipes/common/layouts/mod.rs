//! How each library names its nodes, and what follows from the nodes that a contender finds beside its own.

pub(crate) mod judge;
pub(super) mod layout;
pub(super) mod name_choice;
pub(crate) mod node_kind;
pub(crate) mod node_names;
pub(crate) mod permits;
pub(crate) mod recognition;
pub(crate) mod rivals;
pub(crate) mod unknown;
