//! Prints the `tracing` events of the library on stderr, with a minimal subscriber.
//!
//! While `zk` waits, it prints "no server reached yet", so that the user notices a wrong address before the
//! timeout. Subcommands that run until they are stopped also print outages and all other warnings.

use std::fmt;

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use super::names::display_name;
use super::output::print_message;

/// Which events are printed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WarningFilter {
    /// None. Without a subscriber, connections would start a thread for events that nothing prints.
    Off,
    /// The warnings with a field `advice` or `warning`.
    Early,
    /// All warnings, and the end of each outage.
    All,
}

/// Installs the subscriber that prints `warnings`.
pub(crate) fn install(warnings: WarningFilter) {
    // If the process has another subscriber, that subscriber gets the warnings.
    let _ = tracing::subscriber::set_global_default(warnings);
}

fn has_field(metadata: &Metadata<'_>, name: &str) -> bool {
    metadata.fields().field(name).is_some()
}

fn is_early(metadata: &Metadata<'_>) -> bool {
    has_field(metadata, "advice") || has_field(metadata, "warning")
}

impl Subscriber for WarningFilter {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_warning = *metadata.level() <= Level::WARN;
        let is_wanted = match self {
            WarningFilter::Off => false,
            WarningFilter::Early => is_warning && is_early(metadata),
            WarningFilter::All => is_warning || has_field(metadata, "away_ms"),
        };
        is_wanted && metadata.is_event() && metadata.target().starts_with("zkcells")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(match self {
            WarningFilter::Off => LevelFilter::OFF,
            WarningFilter::Early => LevelFilter::WARN,
            WarningFilter::All => LevelFilter::INFO,
        })
    }

    fn event(&self, event: &Event<'_>) {
        if is_early(event.metadata()) {
            let mut line = EarlyWarning::default();
            event.record(&mut line);
            print_message(line.0);
        } else {
            let mut line = LogLine::default();
            event.record(&mut line);
            print_message(line.message + &line.fields);
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// The text of an early warning. Its fields are recorded in the order of the sentence.
#[derive(Default)]
struct EarlyWarning(String);

impl Visit for EarlyWarning {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0 += &match field.name() {
            "cell" => format!("{value}: no server reached yet"),
            "reason" => format!(" ({value})"),
            "advice" => format!("; {value}; still trying"),
            "path" => format!("{}: ", display_name(value)),
            "warning" => format!("warning: {value}"),
            _ => String::new(),
        };
    }

    fn record_debug(&mut self, _: &Field, _: &dyn fmt::Debug) {}
}

/// The text of any other event: `cell lost cell="nyc" reason="…"`.
#[derive(Default)]
struct LogLine {
    message: String,
    fields: String,
}

impl Visit for LogLine {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => self.message = format!("{value:?}"),
            name => self.fields += &format!(" {name}={value:?}"),
        }
    }
}
