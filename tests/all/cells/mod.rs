//! The configuration of cells, their roots, and reloads.

mod configuration;
mod existing_ensembles;
mod failures;
mod input;
mod namespace;
pub(crate) mod reload;
mod roots;
mod secrets;
mod states;
