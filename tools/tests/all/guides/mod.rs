//! The commands in the guides work.

mod console;
mod global_data;
mod moving_guide;
