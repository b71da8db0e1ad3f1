//! The log events, spans and metrics of this crate.
//!
//! Connections to servers report through [`tracing`](https://docs.rs/tracing) and
//! [`metrics`](https://docs.rs/metrics). Install a subscriber and a recorder to see the reports. They never
//! contain data or secrets. Paths appear only in spans and debug events, except in events of recipes, mirrors and
//! preloads, and in `leases lost`, so that the owner of the nodes can find them. The field `cell` is the name in the
//! configuration. For a connection without a configuration it is [`SessionOptions::with_label`], or else the
//! list of servers. If cells share a session ([`ConnCache`]), its events and gauges have the name of the cell
//! that opened it; operations are counted for each cell.
//!
//! # Events
//!
//! | target | level | events |
//! |---|---|---|
//! | `zkcells::conn::zk` | warn | `cell lost`, when no server has replied for 2 s; `cell not reached yet`, after the first failed dial; `cell still unreachable`, when the reason changes to a failure of authentication or TLS; `session expired`; `session abandoned`, when the client gives up a session, as after a disconnect from a read server; `session timeout shortened`; `read-only session`; `cannot follow membership changes`; `leases lost`; `connection restarted`, after a panic; `ephemeral nodes left`, if a closed cell cannot delete them from a shared session |
//! | | info | `cell back`; `server silent`, when the session leaves a server that does not reply; `session opened`, `session closed` |
//! | | debug | `dialling`, `dial failed`, `disconnected`, `attached again`, `retrying`, `outcome resolved` (`applied`, `not applied`, `unknown`) |
//! | | trace | `request`, with its `path` on the server, `result` and `took_ms` |
//! | `zkcells::cells` | warn | `configuration`, with a `warning` about it |
//! | `zkcells::conn::meta` | info, warn | `configuration reloaded`; `reload failed`, once for each reason |
//! | `zkcells::conn::cached` | warn | `a preload does not fit`, with its `path` and `max_bytes`; `preloaded nodes were evicted`, once for each cache |
//! | `zkcells::mirror` | warn | a change to the [state](mirror::State) `Waiting` or `Stopped`, with the reason; `node skipped` and `node keeps its old ACL`, with the `path` and the `reason`; `reverted the writes of another client` and `revoked access to` or `removed nodes that have lost readers`, with some `paths`; `the mirror has no credentials` and `ephemeral nodes are left out`, once |
//! | | info | every other change of state |
//! | `zkcells::recipes` | warn | `lock names differ`, with the lock's `path` and a `warning`: see [`recipes::Lock::with_layout`]; `PID node lost` and `PID node given up`, with the `reason`; `member data overwritten`; `last good value or default kept`, with the `reason`; `a queue item has failed`, with its `path`, the `error` and a `warning` that says what becomes of it; `a queue item is not delivered`; `the claim of a queue item is lost`; `a queue item may be delivered again`; `another client has deleted or changed a queue item` |
//! | `zkcells::view` | warn | `a node does not decode`, once for each write, with the `reason` |
//! | `zkcells` | warn | `reports dropped`, when the subscriber is too slow; `waiting for a thread` and `view given up`, with the `reason` |
//!
//! The fields of these events are `cell`, `session` (in hexadecimal), `op`, and details of the event: `generation`,
//! `timeout_ms`, `outage_ms`, `server`, `reason`, `outcome`, `paths`. The events of a mirror have `copy`, the path of
//! its copy, instead.
//!
//! A subscriber may block: events of connections reach it on a separate thread. A recorder must not block: its
//! counters run on the thread of all sessions. The crate `zookeeper-client`, which this crate uses, logs
//! nothing once there is a subscriber. If your process logs through the crate `log` instead, filter the target:
//! `RUST_LOG=info,zookeeper_client=off`.
//!
//! # Spans
//!
//! Each call to a cell has a span `call` below the caller's current span, and each [`Wait`](recipes::Wait) of a recipe
//! has a span `wait` around its calls. They have the target `zkcells::call` and the level `DEBUG`, and end with their
//! future. Replies from a cache, and the requests of views and guards in the background, have no span.
//!
//! | field | value |
//! |---|---|
//! | `db.system.name`, `db.namespace`, `db.operation.name` | `zookeeper`; the cell; the operation, such as `get` or `acquire` |
//! | `zookeeper.path` | the path; for a `multi` or a bulk read, the first one |
//! | `db.response.status_code` | `NoNode`, `NodeExists`, `BadVersion` or `NotEmpty`, which are usual replies and not failures |
//! | `error.type` | any other [`ErrorKind`](crate::ErrorKind), except `Cancelled` |
//! | `otel.name`, `otel.kind` | for `tracing-opentelemetry`: a name such as `get nyc`, and `client` for a call |
//! | `otel.status_code` | `ERROR` if there is an `error.type` |
//!
//! # Metrics
//!
//! **The exporter must use `metrics` 0.25**, as `metrics-exporter-prometheus` 0.19 does. Each version of `metrics` has
//! its own global recorder, so an exporter for another version receives nothing.
//!
//! | metric | labels | meaning |
//! |---|---|---|
//! | `zkcells_sessions_connected`, `zkcells_sessions_disconnected` | `cell` | gauges: sessions that are connected to a server, and sessions that are not, or that a dial has yet to open. After a failed dial, that lasts until a call dials the cell again |
//! | `zkcells_sessions_opened_total`, `zkcells_sessions_expired_total` | `cell` | sessions that were opened, and that the servers have expired |
//! | `zkcells_guards_lost_total` | `cell` | locks, leaderships, claims and other leases that were lost while they were held |
//! | `zkcells_watches` | `cell` | gauge: active watches, tree watches included |
//! | `zkcells_operations_ok_total`, `…_refused_total` | `cell`, `op` | operations that a server performed, or rejected, for example with `NoNode` |
//! | `zkcells_operations_not_sent_total`, `…_unknown_total` | `cell`, `op` | operations that no server received, and operations whose reply was lost or late |
//! | `zkcells_operation_seconds` | `cell`, `op` | histogram: from the call to the server's reply, queueing and dials included |
//! | `zkcells_retries_total` | `cell`, `op` | operations sent again |
//! | `zkcells_mirror_as_of_timestamp_seconds` | `copy` | gauge: when the last completed round of a [`mirror`] started, in Unix time; subtract it from the current time to get the age of the copy |
//! | `zkcells_mirror_skipped_nodes` | `copy` | gauge: the subtrees that a mirror cannot copy; 0 on a standby |
//!
//! Install the recorder before the first connection is made, because handles are created once. For a `read_many`, each
//! request that it sends is counted.

#[cfg(doc)]
use crate::{ConnCache, SessionOptions, mirror, recipes};
