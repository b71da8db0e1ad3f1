//! Plans, their execution and their rollback.

mod copies;
mod moves;
mod plans;
mod rollouts;
mod subcommands;
