//! Locks, elections, barriers, queues and the other recipes.

mod barriers;
mod cancel;
mod faults;
mod fenced_puts;
mod fleet;
mod foreign_data;
mod groups;
mod guards;
mod history;
mod inspect;
mod lock_names;
mod loss;
mod no_waiting;
mod node_kinds;
mod pauses;
mod pid_nodes;
mod queues;
mod retries;
mod round_trips;
mod runs;
mod rw_lock;
mod semaphore;
mod shard_lock;
mod turns;
