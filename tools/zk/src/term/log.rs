//! The log of `zk`: the library's `tracing` events on stderr, selected by `-v` and `RUST_LOG`.
//!
//! Without either, servers log at level info, and other subcommands print only the warnings of [`DefaultEvents`].
//!
//! Events of other crates are never logged, whatever `RUST_LOG` says: they may contain credentials or node data.

use std::fmt::Write as _;
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;
use std::{fmt, io};

use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use zkcells::internal::wall_clock;

use super::names::display_name;
use super::progress;

/// The start of the targets of this crate's events.
const TARGET: &str = "zkcells";

/// The target of warnings about the configuration, as [`zkcells::telemetry`] documents it.
const CONFIGURATION_TARGET: &str = "zkcells::cells";

static IS_JSON: AtomicBool = AtomicBool::new(false);

/// The options for the log.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Logging")]
pub(crate) struct LogArgs {
    /// Log connections and sessions on stderr; with -vv, also each request. Overrides RUST_LOG
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    verbose: u8,

    /// The format of the log and of messages on stderr
    #[arg(long, global = true, value_name = "FORMAT", default_value = "text")]
    #[arg(env = "ZK_LOG_FORMAT", hide_env_values = true)]
    log_format: LogFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

/// Which events a subcommand prints without `-v` and `RUST_LOG`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DefaultEvents {
    /// None, except for warnings about the configuration.
    Off,
    /// The warnings with a field `advice` or `warning`, such as "no server reached yet", which points out a wrong
    /// address before the timeout.
    Early,
    /// All warnings, and the end of each outage.
    Warnings,
    /// A log at level info.
    Server,
}

/// Installs the subscriber of this process.
pub(crate) fn install(args: &LogArgs, default: DefaultEvents) {
    if args.log_format == LogFormat::Json {
        IS_JSON.store(true, Ordering::Relaxed);
        std::panic::set_hook(Box::new(|panic| print(Level::ERROR, &panic.to_string())));
    }
    let variable = std::env::var("RUST_LOG").unwrap_or_default();
    let log = Log { levels: levels(args.verbose, &variable, default), default };
    // If the process has another subscriber, that subscriber gets the events.
    let _ = tracing::subscriber::set_global_default(tracing_subscriber::registry().with(log));
}

/// Returns the levels of the log, or `None` if there is no log. `variable` is the value of `RUST_LOG`.
fn levels(verbose: u8, variable: &str, default: DefaultEvents) -> Option<Targets> {
    if verbose > 0 {
        let level = if verbose == 1 { Level::DEBUG } else { Level::TRACE };
        return Some(Targets::new().with_default(level));
    }
    let directives: Vec<_> =
        variable.split(',').map(str::trim).filter(|it| !it.is_empty()).collect();
    let asked = match directives.join(",").parse() {
        _ if directives.is_empty() => Targets::new(),
        Ok(asked) => asked,
        Err(_) => {
            print(Level::WARN, "RUST_LOG is ignored; expected a value such as info,zkcells=debug");
            Targets::new()
        }
    };
    // The variable may be meant for another program, such as the command of `zk lock`.
    let own: Vec<_> = asked.iter().filter(|(target, _)| target.starts_with(TARGET)).collect();
    let level = match asked.default_level() {
        Some(level) => level,
        None if default == DefaultEvents::Server => LevelFilter::INFO,
        None if own.is_empty() => return None,
        None => LevelFilter::WARN,
    };
    Some(Targets::new().with_targets(own).with_default(level))
}

/// Whether messages are printed as JSON.
pub(crate) fn is_json() -> bool {
    IS_JSON.load(Ordering::Relaxed)
}

/// Prints a message for the user, whatever the level of the log is.
pub(super) fn print(level: Level, message: &str) {
    if is_json() {
        let record = Record { message: message.into(), fields: Vec::new() };
        write_line(record.to_json(now(), level, TARGET));
    } else {
        write_line(format!("zk: {}", message.replace(char::is_control, " ")));
    }
}

fn now() -> SystemTime {
    SystemTime::UNIX_EPOCH + wall_clock()
}

fn write_line(line: String) {
    let _hidden = progress::hide();
    // If stderr is closed, the line cannot be shown.
    let _ = io::stderr().write_all((line + "\n").as_bytes());
}

struct Log {
    levels: Option<Targets>,
    default: DefaultEvents,
}

fn has_field(metadata: &Metadata<'_>, name: &str) -> bool {
    metadata.fields().field(name).is_some()
}

/// Whether an event has the fields that [`DefaultEvents::Early`] selects.
fn is_early(metadata: &Metadata<'_>) -> bool {
    has_field(metadata, "advice") || has_field(metadata, "warning")
}

impl<S: Subscriber> Layer<S> for Log {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        let is_warning = *metadata.level() <= Level::WARN;
        let is_wanted = match (&self.levels, self.default) {
            (Some(levels), _) => levels.would_enable(metadata.target(), metadata.level()),
            (None, DefaultEvents::Off) => is_warning && metadata.target() == CONFIGURATION_TARGET,
            (None, DefaultEvents::Early) => is_warning && is_early(metadata),
            (None, _) => is_warning || has_field(metadata, "outage_ms"),
        };
        is_wanted && !metadata.is_span() && metadata.target().starts_with(TARGET)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        match (&self.levels, self.default) {
            (Some(levels), _) => Layer::<S>::max_level_hint(levels),
            (None, DefaultEvents::Off | DefaultEvents::Early) => Some(LevelFilter::WARN),
            (None, _) => Some(LevelFilter::INFO),
        }
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut record = Record::default();
        let metadata = event.metadata();
        event.record(&mut record);
        let time = now();
        let level = *metadata.level();
        if is_json() {
            write_line(record.to_json(time, level, metadata.target()));
        } else if self.levels.is_some() {
            let time = humantime::format_rfc3339_millis(time);
            write_line(format!("{time} {level:>5} {}", record.to_text()));
        } else if is_early(metadata) {
            print(level, &record.to_sentence());
        } else {
            print(level, &record.to_text());
        }
    }
}

/// The message and the fields of an event.
///
/// The text format of `tracing-subscriber` does not escape line breaks in messages and `%` fields, so a value
/// from a client could forge a line.
#[derive(Default)]
struct Record {
    message: String,
    fields: Vec<(&'static str, Value)>,
}

/// Whether a terminal or a log reader may take `c` for something other than text.
fn is_special(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}' | '\u{2029}')
}

impl Record {
    /// Returns a line such as `cell lost cell=nyc reason="no server responds"`.
    fn to_text(&self) -> String {
        let needs_quotes = |c: char| is_special(c) || c.is_whitespace() || "\"=\\".contains(c);
        let mut line = self.message.replace(is_special, " ");
        for (name, value) in &self.fields {
            // Writing to a `String` cannot fail.
            let _ = match value {
                Value::String(text) if text.is_empty() || text.contains(needs_quotes) => {
                    write!(line, " {name}={text:?}")
                }
                Value::String(text) => write!(line, " {name}={text}"),
                value => write!(line, " {name}={value}"),
            };
        }
        line
    }

    fn to_json(&self, time: SystemTime, level: Level, target: &str) -> String {
        let head = [
            ("time", humantime::format_rfc3339_millis(time).to_string().into()),
            ("level", level.as_str().into()),
            ("target", target.into()),
            ("message", self.message.as_str().into()),
        ];
        let members = head.iter().chain(&self.fields);
        let members: Vec<_> = members.map(|(name, value)| format!("\"{name}\":{value}")).collect();
        // JSON itself escapes only the control characters below U+0020.
        let mut line = String::from("{");
        for c in members.join(",").chars() {
            if is_special(c) {
                line += &format!("\\u{:04x}", u32::from(c));
            } else {
                line.push(c);
            }
        }
        line + "}"
    }

    /// Returns the text of an early warning, whose fields are in the order of the sentence.
    fn to_sentence(&self) -> String {
        let parts = self.fields.iter().filter_map(|(name, value)| {
            let value = value.as_str()?;
            Some(match *name {
                "cell" => format!("{value}: no server reached yet"),
                "reason" => format!(" ({value})"),
                "advice" => format!("; {value}; still trying"),
                "path" => format!("{}: ", display_name(value)),
                "warning" => format!("warning: {value}"),
                _ => return None,
            })
        });
        parts.collect()
    }
}

impl Visit for Record {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.message = value.into(),
            name => self.fields.push((name, value.into())),
        }
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.fields.push((field.name(), value.into()));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.fields.push((field.name(), value.into()));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.fields.push((field.name(), value.into()));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.fields.push((field.name(), value.into()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the most verbose level of `zkcells::conn::zk` that is logged.
    fn level(verbose: u8, variable: &str, default: DefaultEvents) -> Option<Level> {
        let levels = levels(verbose, variable, default)?;
        let all = [Level::TRACE, Level::DEBUG, Level::INFO, Level::WARN, Level::ERROR];
        all.into_iter().find(|level| levels.would_enable("zkcells::conn::zk", level))
    }

    #[test]
    fn the_level_follows_the_flag_then_the_variable_then_the_subcommand() {
        use DefaultEvents::{Off, Server};
        for (verbose, variable, default, expected) in [
            (0, "", Off, None),
            (0, "", Server, Some(Level::INFO)),
            (0, "app=debug", Off, None),
            (0, "app=debug", Server, Some(Level::INFO)),
            (0, "warn", Server, Some(Level::WARN)),
            (0, "off", Server, None),
            (0, "info, zkcells::conn=trace,", Off, Some(Level::TRACE)),
            (0, "zkcells::gateway=debug", Off, Some(Level::WARN)),
            (1, "zkcells=off", Off, Some(Level::DEBUG)),
            (2, "", Server, Some(Level::TRACE)),
        ] {
            assert_eq!(level(verbose, variable, default), expected, "{verbose} {variable}");
        }
    }

    #[test]
    fn a_value_cannot_forge_a_line_or_a_field() {
        let path = "/a b=\"c\"\n\r\u{1b}[2J\u{85}\u{2028}";
        let record = Record { message: path.into(), fields: vec![("path", path.into())] };
        let text = record.to_text();
        let json = record.to_json(SystemTime::UNIX_EPOCH, Level::WARN, TARGET);
        assert!(text.ends_with(r#" path="/a b=\"c\"\n\r\u{1b}[2J\u{85}\u{2028}""#), "{text}");
        assert!(!text.contains(is_special) && !json.contains(is_special), "{text} {json}");
        let parsed: Value = serde_json::from_str(&json).unwrap();
        assert_eq!([&parsed["path"], &parsed["time"]], [path, "1970-01-01T00:00:00.000Z"]);
    }
}
