//! Ensembles that are old, unequal, restored or overloaded, or that have unusual settings.

mod deadlines;
mod histories;
mod local_sessions;
mod sequences;
mod throttling;
mod versions;
