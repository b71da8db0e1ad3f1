//! The parts of the driver's state. Each has private fields and its own rules, and none knows the `Driver`.

pub(super) mod leases;
pub(super) mod tasks;
