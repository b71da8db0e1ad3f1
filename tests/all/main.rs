//! Every test that uses the public interface: one binary, so that the library is linked once.
//!
//! `cargo test --features testing --test all NAME` runs the tests whose names contain `NAME`.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on should fail here")]

#[macro_use]
mod support;
mod transcript;

mod authentication;
mod backups;
mod barriers;
mod blocked_log;
mod certificates;
mod cli;
mod cli_cells;
mod cli_lock;
#[cfg(feature = "serve")]
mod cli_writes;
mod conn_zk;
mod contract;
mod copies;
mod cuts;
mod data_directories;
mod deadlines;
mod dns_srv;
mod example;
mod existing_ensembles;
mod failover;
mod faults;
mod fresh;
mod gateway;
mod gateway_operations;
mod gateway_rules;
mod gateway_tls;
mod gateway_twin;
mod global;
mod groups;
mod guides;
mod history;
mod http;
mod http_api;
mod isolation;
mod keeper;
mod key_stores;
mod layers;
mod lock_names;
mod logs;
mod meta;
mod moves;
mod naming;
mod observability;
mod old_ensembles;
mod origins;
mod outcomes;
mod paused_clock;
mod read_only;
mod recipes;
mod recipes_cancel;
mod recipes_faults;
mod recipes_fleet;
mod recipes_history;
mod recipes_pauses;
mod recipes_queues;
mod reload;
mod rw_lock;
mod search;
mod secured;
mod semaphore;
mod serve;
mod serve_faults;
mod sessions;
mod shard_lock;
mod sharing;
mod snapshots;
mod tree;
mod twin;
mod typed_nodes;
mod views;
mod vitess;
mod watch_recovery;
mod wire;
