//! The library's API as a whole.

mod ergonomics;
mod refusals;
mod vitess;
