//! Checks the quotas that concern a cell: how much of each is used, and whether servers enforce it.

use futures::StreamExt as _;
use zkcells::internal::tree::scan_all;
use zkcells::tree::ScanOptions;
use zkcells::{Conn, ConnExt as _, ErrorKind, Mode, Multi, Version, ZkPath};
use zkcells_wire::quota::{Fields, LIMITS_NODE, STATS_NODE};

use super::near_limits::Gauge;
use super::nodes::NodeChecks;
use crate::model::{Check, Finding, Severity};

pub(super) const NEED_QUOTAS: [Check; 2] = [Check::QuotaNearLimit, Check::QuotaNotEnforced];

const QUOTAS: &str = "/zookeeper/quota";

/// What a quota can limit: its fields in the quota's nodes, and its units in findings.
struct Resource {
    /// The name of both the usage and the soft limit.
    field: &'static str,
    hard_field: &'static str,
    hard_unit: &'static str,
    soft_unit: &'static str,
}

const RESOURCES: [Resource; 2] = [
    Resource {
        field: "count",
        hard_field: "countHardLimit",
        hard_unit: "nodes of its quota",
        soft_unit: "nodes of its soft quota",
    },
    Resource {
        field: "bytes",
        hard_field: "byteHardLimit",
        hard_unit: "bytes of its quota",
        soft_unit: "bytes of its soft quota",
    },
];

/// What is known about `enforceQuota`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Enforcement {
    On,
    Off,
    /// The servers do not show the setting. If a quota is used up, [`try_to_exceed`] can find it out.
    Unknown,
    /// There is no server.
    NotApplicable,
}

/// Checks the quotas in and above `roots`.
pub(super) async fn check(checks: &mut NodeChecks<'_>, roots: &[ZkPath], enforcement: Enforcement) {
    let conn = checks.conn;
    let mut entries = scan_all(conn, Vec::from_iter(ZkPath::new(QUOTAS)), ScanOptions::default());
    while let Some(entry) = entries.next().await {
        let entry = match entry {
            Ok(entry) => entry,
            Err(err) if err.kind() == ErrorKind::NoNode => continue,
            Err(err) => {
                return checks.report.checks.leave(&NEED_QUOTAS, &err.to_string());
            }
        };
        let Some(directory) = entry.path.parent().filter(|_| entry.path.name() == LIMITS_NODE)
        else {
            continue;
        };
        // The quota of `/a` is stored in `/zookeeper/quota/a`.
        let node =
            directory.components().skip(2).fold(ZkPath::root(), |path, name| path.child(name));
        if !roots.iter().any(|root| node.is_in(root) || root.is_in(&node)) {
            continue;
        }
        let stats = directory.child(STATS_NODE);
        let Ok(usage) = conn.get(&stats).await else {
            checks.report.checks.leave(&NEED_QUOTAS, &format!("{stats} cannot be read"));
            continue;
        };
        check_one(
            checks,
            &node,
            &stats,
            &Fields::parse(&entry.data),
            &Fields::parse(&usage.data),
            enforcement,
        )
        .await;
    }
}

async fn check_one(
    checks: &mut NodeChecks<'_>,
    node: &ZkPath,
    stats: &ZkPath,
    limits: &Fields,
    usage: &Fields,
    enforcement: Enforcement,
) {
    let number = |fields: &Fields, name| fields.get(name).map(i64::cast_unsigned);
    let mut has_hard_limit = false;
    let mut has_soft_limit = false;
    let mut is_used_up = false;
    for Resource { field, hard_field, hard_unit, soft_unit } in RESOURCES {
        let used = number(usage, field).unwrap_or_default();
        let hard = number(limits, hard_field);
        let soft = number(limits, field);
        has_hard_limit |= hard.is_some();
        has_soft_limit |= soft.is_some();
        is_used_up |= hard.is_some_and(|limit| used >= limit);
        if let Some((limit, unit)) =
            hard.map(|it| (it, hard_unit)).or(soft.map(|it| (it, soft_unit)))
        {
            checks.measure(node, Gauge::Quota { stats: stats.clone(), field, unit }, used, limit);
        }
    }
    if has_soft_limit && !has_hard_limit {
        let finding = Finding::new(Check::QuotaNotEnforced, "its quota has only soft limits");
        checks.add(finding.with_severity(Severity::Notice), node);
    }
    let enforcement = match enforcement {
        _ if !has_hard_limit || !checks.options.wants(Check::QuotaNotEnforced) => return,
        Enforcement::Unknown if is_used_up => {
            let probe = node.child(&format!("probe-{:016x}", fastrand::u64(..)));
            try_to_exceed(checks.conn, &probe).await
        }
        known => known,
    };
    match enforcement {
        Enforcement::Off => checks.add(
            Finding::new(
                Check::QuotaNotEnforced,
                "it has a hard limit, but a member lacks enforceQuota=true",
            ),
            node,
        ),
        Enforcement::Unknown => {
            let reason = "only the admin server shows enforceQuota; pass --admin-port";
            checks.report.checks.leave(&[Check::QuotaNotEnforced], reason);
        }
        Enforcement::On | Enforcement::NotApplicable => {}
    }
}

/// Returns whether the leader of the ensemble at `conn`, which has no chroot, enforces quotas; `None` if unknown.
///
/// Servers show that setting only through the admin server. So this puts a quota of no nodes on an unused path, and
/// tries to exceed it, in a transaction that is never applied.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() {
/// let conn = zkcells::MemoryConn::new();
/// assert_eq!(zkcells_ops::probe_quotas(&conn).await, Some(false));
/// # }
/// ```
///
/// # Cancel safety
///
/// If the future is dropped, the servers delete that quota after the session has expired.
pub async fn probe_quotas(conn: &dyn Conn) -> Option<bool> {
    let name = format!("zkcells-probe-{:016x}", fastrand::u64(..));
    let directory = ZkPath::new(QUOTAS).ok()?.child(&name);
    let [limits, stats] = [LIMITS_NODE, STATS_NODE].map(|name| directory.child(name));
    let set = Multi::new()
        .create(&directory, "", Mode::Container)
        .create(&limits, "count=-1,bytes=-1=;byteHardLimit=-1;countHardLimit=0", Mode::Ephemeral)
        .create(&stats, "count=0,bytes=0", Mode::Ephemeral);
    conn.multi(set).await.ok()?;
    let enforcement = try_to_exceed(conn, &ZkPath::root().child(&name)).await;
    let remove = [stats, limits, directory]
        .iter()
        .fold(Multi::new(), |all, it| all.delete(it, Version::Any));
    // Otherwise the nodes end with the session.
    let _ = conn.multi(remove).await;
    (enforcement != Enforcement::Unknown).then_some(enforcement == Enforcement::On)
}

/// Sends a create of `probe`, which exceeds a quota, in a transaction whose second step always fails.
async fn try_to_exceed(conn: &dyn Conn, probe: &ZkPath) -> Enforcement {
    let steps = Multi::new()
        .create(probe, "x", Mode::Persistent)
        .check(probe.child("missing"), Version::Any);
    match conn.multi(steps).await {
        Err(err) if err.kind() == ErrorKind::QuotaExceeded => Enforcement::On,
        // Only the second step has failed, so the server has accepted the create.
        Err(err) if err.index() == Some(1) => Enforcement::Off,
        _ => Enforcement::Unknown,
    }
}
