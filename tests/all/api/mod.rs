//! The library's API as a whole.

mod ergonomics;
mod operations;
mod refusals;
mod vitess;
