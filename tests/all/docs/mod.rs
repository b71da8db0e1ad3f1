//! The guides, the examples and the architecture page match the code.

mod balancer;
mod examples;
mod guides;
mod layers;
mod partitions;
mod router;
mod topology;
