//! Collects the metrics of the library, so that they appear on the same page as the gateway's.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, Gauge, HistogramFn, Key, KeyName, Metadata, SharedString, Unit};
use parking_lot::Mutex;

use super::metrics::{Histogram, Page};

/// Installs the global recorder of the `metrics` crate. Returns a function that renders all it has recorded.
///
/// Pass that function to [`bind_http`](crate::Gateway::bind_http) or [`bind_metrics`](crate::Gateway::bind_metrics).
/// Call this before any connection is opened, because connections register their metrics once. Histograms must be in
/// seconds. If the process has a recorder already, that stays, and the function returns an empty text.
///
/// ```
/// let render = zkcells_server::record_metrics();
/// metrics::counter!("jobs_total", "queue" => "mail").increment(2);
/// assert!(render().contains("jobs_total{queue=\"mail\"} 2\n"));
/// ```
pub fn record_metrics() -> impl Fn() -> String + Clone + Send + Sync + 'static {
    let recorder = Arc::new(Recorder::default());
    // The other recorder gets the metrics then.
    let _ = metrics::set_global_recorder(recorder.clone());
    move || recorder.render()
}

/// The values of one kind of metric, by name and by labels.
type Families<T> = Mutex<BTreeMap<String, BTreeMap<Vec<String>, Arc<T>>>>;

#[derive(Default)]
struct Recorder {
    counters: Families<AtomicU64>,
    /// Each has the bits of an `f64`.
    gauges: Families<AtomicU64>,
    histograms: Families<Latencies>,
    descriptions: Mutex<BTreeMap<String, SharedString>>,
}

#[derive(Default)]
struct Latencies(Mutex<Histogram>);

impl HistogramFn for Latencies {
    fn record(&self, seconds: f64) {
        self.0.lock().add((seconds * 1e6) as u64);
    }
}

fn register<T: Default>(families: &Families<T>, key: &Key) -> Arc<T> {
    let escaped =
        |value: &str| value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    let labels = key.labels().map(|it| format!("{}=\"{}\"", it.key(), escaped(it.value())));
    families
        .lock()
        .entry(key.name().into())
        .or_default()
        .entry(labels.collect())
        .or_default()
        .clone()
}

impl Recorder {
    fn describe(&self, name: &KeyName, description: SharedString) {
        self.descriptions.lock().insert(name.as_str().into(), description);
    }

    fn render(&self) -> String {
        let mut page = Page::default();
        self.add(&mut page, "counter", &self.counters, |page, name, labels, value| {
            page.series(name, labels, value.load(Ordering::Relaxed));
        });
        self.add(&mut page, "gauge", &self.gauges, |page, name, labels, bits| {
            page.series(name, labels, f64::from_bits(bits.load(Ordering::Relaxed)));
        });
        self.add(&mut page, "histogram", &self.histograms, |page, name, labels, latencies| {
            page.histogram(name, labels, &latencies.0.lock());
        });
        page.0
    }

    fn add<T>(
        &self,
        page: &mut Page,
        kind: &str,
        families: &Families<T>,
        add_value: impl Fn(&mut Page, &str, &[String], &T),
    ) {
        for (name, values) in families.lock().iter() {
            if let Some(description) = self.descriptions.lock().get(name) {
                page.line(format_args!("# HELP {name} {description}"));
            }
            page.line(format_args!("# TYPE {name} {kind}"));
            for (labels, value) in values {
                add_value(page, name, labels, value);
            }
        }
    }
}

impl metrics::Recorder for Recorder {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.describe(&name, description);
    }

    fn describe_gauge(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.describe(&name, description);
    }

    fn describe_histogram(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.describe(&name, description);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(register(&self.counters, key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(register(&self.gauges, key))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> metrics::Histogram {
        metrics::Histogram::from_arc(register(&self.histograms, key))
    }
}
