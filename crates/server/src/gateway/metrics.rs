//! The gateway's metrics, as its clients see them, in Prometheus format.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use zkcells_ops::{MemberState, MemberStatus, Report, Role};
use zkcells_wire::ErrorCode;

use super::peer::SessionKind;
use super::state::Core;
use super::top::Top;

/// The upper bounds of the latency buckets, in microseconds.
const BUCKETS: [u64; 15] = [
    100, 250, 500, 1000, 2500, 5000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 10_000_000,
];

/// The label of a request in the latency histogram and the error counter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RequestKind {
    Read,
    Write,
    Other,
}

impl RequestKind {
    const ALL: [RequestKind; 3] = [RequestKind::Read, RequestKind::Write, RequestKind::Other];

    fn label(self) -> &'static str {
        match self {
            RequestKind::Read => "read",
            RequestKind::Write => "write",
            RequestKind::Other => "other",
        }
    }
}

#[derive(Clone, Copy, Default)]
struct Histogram {
    /// The last bucket has no upper bound.
    counts: [u64; BUCKETS.len() + 1],
    micros: u64,
}

/// What the requests of all clients have in common. A connection updates it once for each batch of replies.
pub(super) struct Traffic {
    pub(super) replies: ReplyCounts,
    pub(super) top: Option<Top>,
}

/// The latencies and errors of all requests so far.
#[derive(Clone, Default)]
pub(super) struct ReplyCounts {
    latencies: [Histogram; 3],
    errors: BTreeMap<(RequestKind, &'static str), u64>,
}

impl ReplyCounts {
    pub(super) fn add_latency(&mut self, kind: RequestKind, micros: u64) {
        // Invariant: there is a histogram for each kind, and a count for each position among the bounds.
        let histogram = &mut self.latencies[kind as usize];
        histogram.counts[BUCKETS.iter().take_while(|bound| **bound < micros).count()] += 1;
        histogram.micros += micros;
    }

    pub(super) fn add_errors(&mut self, kind: RequestKind, code: ErrorCode, count: u64) {
        *self.errors.entry((kind, code.name().unwrap_or("Unknown"))).or_default() += count;
    }
}

/// What became of the reads of one cell's cache.
#[derive(Clone, Copy, Default)]
pub(super) struct CacheCounts {
    hits: u64,
    misses: u64,
    stale: u64,
    /// The reads that were counted as misses when they were fetched ahead, and are still to come.
    prefetched: u64,
}

impl CacheCounts {
    pub(super) fn add_prefetch(&mut self) {
        self.misses += 1;
        self.prefetched += 1;
    }

    pub(super) fn add_hit(&mut self) {
        self.hits += self.unless_prefetched();
    }

    pub(super) fn add_miss(&mut self) {
        self.misses += self.unless_prefetched();
    }

    pub(super) fn add_stale_hit(&mut self) {
        self.hits += 1;
        self.stale += 1;
    }

    /// Counts a read that the cache has not admitted.
    pub(super) fn add_bypass(&mut self) {
        self.misses += 1;
    }

    fn unless_prefetched(&mut self) -> u64 {
        let count = u64::from(self.prefetched == 0);
        self.prefetched = self.prefetched.saturating_sub(1);
        count
    }
}

#[derive(Default)]
struct Page(String);

impl Page {
    fn line(&mut self, text: impl Display) {
        // Writing to a string cannot fail.
        let _ = writeln!(self.0, "{text}");
    }

    fn single(&mut self, kind: &str, name: &str, value: u64) {
        self.line(format_args!("# TYPE {name} {kind}\n{name} {value}"));
    }

    fn labelled<'a>(
        &mut self,
        (kind, name, label): (&str, &str, &str),
        values: impl IntoIterator<Item = (&'a str, u64)>,
    ) {
        self.line(format_args!("# TYPE {name} {kind}"));
        for (key, value) in values {
            self.line(format_args!("{name}{{{label}=\"{key}\"}} {value}"));
        }
    }

    fn errors(&mut self, errors: &BTreeMap<(RequestKind, &str), u64>) {
        let name = "zkcells_gateway_errors_total";
        self.line(format_args!("# TYPE {name} counter"));
        for ((kind, code), count) in errors {
            let kind = kind.label();
            self.line(format_args!("{name}{{kind=\"{kind}\",code=\"{code}\"}} {count}"));
        }
    }

    /// Writes a gauge with any number of series for each ensemble. A series has further labels, and a value.
    fn by_ensemble(
        &mut self,
        name: &str,
        reports: &[(usize, Arc<Report>)],
        series: &dyn Fn(&Report) -> Vec<(String, u64)>,
    ) {
        self.line(format_args!("# TYPE {name} gauge"));
        for (number, report) in reports {
            for (labels, value) in series(report) {
                self.line(format_args!(
                    "{name}{{cell=\"{}\",ensemble=\"{number}\"{labels}}} {value}",
                    report.cell
                ));
            }
        }
    }

    fn members(&mut self, reports: &[(usize, Arc<Report>)]) {
        let only =
            |value: Option<usize>| Vec::from_iter(value.map(|value| (String::new(), value as u64)));
        self.by_ensemble("zkcells_ensemble_verdict", reports, &|it| {
            vec![(format!(",verdict=\"{}\"", it.verdict), 1)]
        });
        self.by_ensemble("zkcells_ensemble_voters", reports, &|it| only(it.voters));
        self.by_ensemble("zkcells_ensemble_spare_voters", reports, &|it| only(it.spare_voters));
        self.by_ensemble("zkcells_ensemble_findings", reports, &|report| {
            let mut counts = BTreeMap::<String, u64>::new();
            for it in &report.findings {
                *counts
                    .entry(format!(",check=\"{}\",severity=\"{}\"", it.check, it.severity))
                    .or_default() += 1;
            }
            counts.into_iter().collect()
        });
        let mut by_member = |name, value: fn(&MemberStatus) -> Option<u64>| {
            self.by_ensemble(name, reports, &|report| {
                let members = report.members.iter().filter(|it| it.role != Some(Role::NonMember));
                members
                    .filter_map(|it| Some((format!(",member=\"{}\"", it.id?), value(it)?)))
                    .collect()
            });
        };
        by_member("zkcells_member_ok", |it| {
            (it.state != MemberState::Unchecked).then_some((it.state == MemberState::Ok).into())
        });
        by_member("zkcells_member_leader", |it| Some((it.role == Some(Role::Leader)).into()));
        by_member("zkcells_member_lag_transactions", |it| it.lag?.transactions);
    }

    fn latencies(&mut self, histograms: &[Histogram; 3]) {
        let name = "zkcells_gateway_request_duration_seconds";
        let seconds = |micros: u64| micros as f64 / 1e6;
        self.line(format_args!("# TYPE {name} histogram"));
        for (kind, histogram) in
            RequestKind::ALL.map(RequestKind::label).into_iter().zip(histograms)
        {
            let bounds = BUCKETS.iter().map(|bound| seconds(*bound).to_string());
            let mut total = 0;
            for (bound, count) in bounds.chain(["+Inf".into()]).zip(histogram.counts) {
                total += count;
                self.line(format_args!("{name}_bucket{{kind=\"{kind}\",le=\"{bound}\"}} {total}"));
            }
            self.line(format_args!("{name}_sum{{kind=\"{kind}\"}} {}", seconds(histogram.micros)));
            self.line(format_args!("{name}_count{{kind=\"{kind}\"}} {total}"));
        }
    }
}

/// Returns the gateway's statistics, under ZooKeeper's names where it has them.
pub(super) fn render(core: &Core) -> String {
    let mut page = Page::default();
    let status = core.status();
    let settings = &core.settings;
    let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let audit_dropped = core.audit.as_ref().map_or(0, |log| log.dropped());
    for (name, value) in [
        ("num_alive_connections", status.connections.len() as u64),
        ("watch_count", status.watches as u64),
        ("zkcells_gateway_client_links", settings.dedicated.load(Ordering::Relaxed) as u64),
        ("zkcells_gateway_cache_bytes", core.cache_bytes_in_use()),
        (
            "zkcells_gateway_certificate_expiry_seconds",
            settings.tls.as_ref().map_or(0, |it| it.expiry()),
        ),
    ] {
        page.single("gauge", name, value);
    }
    for (name, value) in [
        ("packets_received", load(&core.received)),
        ("zkcells_gateway_unsent_requests_total", load(&core.unsent)),
        ("zkcells_gateway_refused_connections_total", load(&core.log.refused_connections)),
        ("zkcells_gateway_throttled_requests_total", load(&core.throttled)),
        ("zkcells_gateway_audit_dropped_total", audit_dropped),
    ] {
        page.single("counter", name, value);
    }

    let kinds: Vec<SessionKind> = core.peers().iter().map(|peer| *peer.kind.lock()).collect();
    let count = |kind| kinds.iter().filter(|it| **it == kind).count() as u64;
    let sessions = [
        ("shared", count(SessionKind::Shared)),
        ("dedicated", count(SessionKind::Dedicated)),
        ("cell_port", count(SessionKind::CellPort)),
    ];
    page.labelled(("gauge", "zkcells_gateway_sessions", "kind"), sessions);

    let mut replies = core.traffic.lock().replies.clone();
    // Prometheus misses the first increase of a counter that was absent before, and alerts depend on these.
    for kind in RequestKind::ALL {
        replies.add_errors(kind, ErrorCode::CONNECTION_LOSS, 0);
        replies.add_errors(kind, ErrorCode::NO_AUTH, 0);
    }
    page.latencies(&replies.latencies);
    page.errors(&replies.errors);

    let upstreams = core.upstreams();
    let is_up = upstreams.iter().map(|it| (it.name(), u64::from(it.is_up())));
    page.labelled(("gauge", "zkcells_gateway_cell_up", "cell"), is_up);
    let counts: Vec<_> = upstreams.iter().map(|it| (it.name(), it.shared.counts())).collect();
    let mut by_cell = |name, value: fn(&CacheCounts) -> u64| {
        page.labelled(
            ("counter", name, "cell"),
            counts.iter().map(|(cell, it)| (*cell, value(it))),
        );
    };
    by_cell("zkcells_gateway_cache_hits_total", |it| it.hits);
    by_cell("zkcells_gateway_cache_misses_total", |it| it.misses);
    by_cell("zkcells_gateway_stale_replies_total", |it| it.stale);
    page.members(&core.reports());
    page.0
}
