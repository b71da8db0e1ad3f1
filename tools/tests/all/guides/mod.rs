//! The commands in the guides work.

mod console;
mod moving_guide;
