//! Rules that hold for the whole library. Each has a table of all recipes or calls that could break it.

mod configuration;
mod foreign_data;
#[cfg(target_os = "linux")]
mod guest;
mod lazy_calls;
mod loss;
mod outcomes;
mod permissions;
mod refusals;
mod roots;
mod round_trips;
mod runs;
mod servers;
mod stale_reads;
mod tasks;
mod views;
mod wildcards;
