//! Service names over DNS.

mod srv_addresses;
mod unreadable;
mod zones;
