//! Plans, their execution and their rollback.

mod children;
mod clickhouse_keeper;
mod consent;
mod copies;
mod generated;
mod input;
mod interruptions;
mod large_copies;
mod moves;
mod new_nodes;
mod permissions;
mod plans;
mod repeats;
mod rollouts;
mod round_trips;
mod rules;
mod subcommands;
mod variable;
