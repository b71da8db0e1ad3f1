//! Everything that names `zookeeper-client` or works around it.

pub(crate) mod adapter;
pub(crate) mod convert;
pub(crate) mod null_data;
pub(crate) mod socket;
pub(crate) mod socket_owner;
pub(crate) mod traffic;
pub(crate) mod transport;
pub(crate) mod tunnel;
