//! The input of subcommands: shared arguments, paths and patterns, and the nodes and files that they name.

pub(crate) mod acl;
pub(crate) mod address;
pub(crate) mod args;
pub(crate) mod arguments;
pub(crate) mod data_reader;
pub(crate) mod descendants;
pub(crate) mod directory;
pub(crate) mod endpoint;
pub(crate) mod ensembles;
pub(crate) mod last_archive;
pub(crate) mod local_name;
pub(crate) mod location;
pub(crate) mod new_file;
pub(crate) mod new_node;
pub(crate) mod saved;
pub(crate) mod saved_places;
pub(crate) mod search;
pub(crate) mod side;
pub(crate) mod target;
