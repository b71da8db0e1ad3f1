//! Every test that uses the public interface: one binary, so that the library is linked once.
//!
//! `cargo test --test all NAME` runs the tests whose names contain `NAME`.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue should fail here")]

#[macro_use]
mod support;

mod api;
mod cells;
mod change;
mod cli;
mod conn;
mod data;
mod dns;
mod docs;
mod gateway;
mod guides;
mod mirror;
mod recipes;
mod runtime;
mod server;
mod testkit;
mod tree;
mod view;
mod web;
mod wire;
