//! The gateway and its ports.

mod certificates;
mod contract;
mod doctor;
mod existing_ensembles;
mod history;
mod library_client;
mod namespace;
mod old_ensembles;
mod operations;
mod other_libraries;
mod read_only;
mod requests;
mod scenarios;
mod tls;
mod trust;
mod twin;
