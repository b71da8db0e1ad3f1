//! Service discovery: maps service names to hosts, addresses and ports stored in ZooKeeper.
//!
//! A node contains the entries of one name, as JSON in the form of Vitess's `zkns`. The path is the name from
//! right to left: `/zk/nyc/zkns/web/api` is `api.web` in the zone of `/zk/nyc/zkns`.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
//! use zkcells::naming::{self, ServiceEntry, Service};
//! use zkcells::{MemoryConn, Version};
//! let conn = MemoryConn::new();
//! let api = Service::from([ServiceEntry::host("web-7").with_port("_http", 8080)]);
//! naming::write(&conn, "/zkns/api", &api, Version::Any).await?;
//! let targets = naming::lookup(&conn, "/zkns/api:_http").await?;
//! assert_eq!((targets[0].host.as_str(), targets[0].port), ("web-7", 8080));
//! # Ok(()) }
//! ```
//!
//! A service can also have members: children whose entries belong to the service, too. Members are ephemeral children,
//! such as those that [`register`] creates, and instances of Curator's service discovery.
//!
//! Instances that are disabled, or whose Spring Cloud `instance_status` is not `UP`, are left out.
//!
//! A node name with dots keeps its order: `/zk/nyc/zkns/com.acme.sales` is `com.acme.sales` in that zone. If
//! `sales/acme/com` exists, too, the name resolves to that node instead. Characters that DNS does not allow become `-`.
//!
//! The crate `zkcells-server` serves these names as DNS, as in `zk gateway --dns` and `zk pdns`.

pub(crate) mod entry;
pub(crate) mod lookup;

pub use entry::{Service, ServiceEntry};
pub use lookup::{ServiceTarget, lookup, read, register, write};
