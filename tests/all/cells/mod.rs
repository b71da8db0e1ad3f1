//! The configuration of cells, their roots, and reloads.

mod configuration;
mod existing_ensembles;
pub(crate) mod reload;
mod roots;
mod secrets;
