//! Formats numbers, times and lists for the evidence of findings.

use std::fmt::Display;
use std::time::Duration;

/// Returns a number with its noun, such as `1 voter` or `1,200 watches`.
pub(crate) fn counted(number: u64, noun: &str) -> String {
    let ending = match number {
        1 => "",
        _ if noun.ends_with("ch") => "es",
        _ => "s",
    };
    format!("{} {noun}{ending}", grouped(number))
}

/// Returns a number with commas between its thousands.
pub(crate) fn grouped(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", grouped(number / 1000), number % 1000),
    }
}

/// Returns `used` of `limit`, such as `900 of 1,000 bytes (90 %)`.
pub(crate) fn share(used: u64, limit: u64, unit: &str) -> String {
    let percent = u128::from(used) * 100 / u128::from(limit.max(1));
    format!("{} of {} {unit} ({percent} %)", grouped(used), grouped(limit))
}

/// Returns a time in its largest unit that gives at least 2, such as `3 days`.
pub(crate) fn rough(time: Duration) -> String {
    let seconds = time.as_secs();
    let units = [(365 * 86_400, "year"), (86_400, "day"), (3600, "hour"), (60, "minute")];
    let unit = units.into_iter().find(|(length, _)| seconds >= 2 * length);
    let (length, name) = unit.unwrap_or((1, "second"));
    counted(seconds / length, name)
}

/// Returns a time as it is written in options, such as `2s`.
pub(crate) fn exact(time: Duration) -> String {
    humantime::format_duration(time).to_string()
}

/// Joins `items` with commas.
pub(crate) fn listed(items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Shortens text from a server to one printable line.
pub(crate) fn printable(text: &str) -> String {
    text.chars().take(60).flat_map(char::escape_debug).collect()
}
