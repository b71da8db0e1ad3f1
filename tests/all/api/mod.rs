//! The library's API as a whole.

mod ergonomics;
mod hidden_items;
mod operations;
mod refusals;
mod vitess;
