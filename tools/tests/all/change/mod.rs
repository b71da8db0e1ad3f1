//! Plans, their execution and their rollback.

mod clickhouse_keeper;
mod copies;
mod interruptions;
mod large_copies;
mod moves;
mod permissions;
mod plans;
mod rollouts;
mod round_trips;
mod subcommands;
