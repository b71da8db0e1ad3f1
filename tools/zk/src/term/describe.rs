//! Text formatting shared by subcommands: `ls -l` lines, data previews, times and lock owners.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use zkcells::recipes::Owner;
use zkcells::tree::{Aspects, Pair};
use zkcells::vitess::TopoOwner;
use zkcells::{Stat, ZkPath};
use zkcells_data::decode::Decoded;
use zkcells_data::decode::is_terminal_control;
use zkcells_data::inspect::item::Item;

use super::output::{Colour, Output};

/// How many characters of text from another client are printed.
const MAX_TEXT_CHARS: usize = 60;

/// A line of `ls -l`: kind, size, modification time and name. A `Stat` says nothing about permissions.
pub(crate) fn long_line(stat: &Stat, name: &str) -> String {
    let kind = match stat {
        stat if stat.is_ephemeral() => 'e',
        Stat { num_children: 0, .. } => '-',
        Stat { data_length: 0, .. } => 'd',
        _ => 'n',
    };
    let size = stat.data_length;
    format!("{kind} {size:>8} {:>20} {name}", time(stat.mtime, "%F %T"))
}

/// Returns the name of a node in the colour of its kind.
pub(crate) fn coloured(out: &Output, stat: &Stat, name: &str) -> String {
    match stat {
        stat if stat.is_ephemeral() => out.paint(Colour::Yellow, name),
        Stat { num_children: 1.., .. } => out.paint(Colour::Blue, name),
        _ => name.into(),
    }
}

/// Returns the formats and the start of the decoded data in one line.
pub(crate) fn preview(path: &ZkPath, data: &[u8]) -> String {
    let decoded = Decoded::new(path, data);
    if decoded.formats.is_empty() {
        decoded.line(MAX_TEXT_CHARS)
    } else {
        format!("({}) {}", decoded.formats.join(", "), decoded.line(MAX_TEXT_CHARS))
    }
}

/// A line of `ls -l` for a cell whose top node is missing or could not be read.
pub(crate) fn missing_line(name: &str) -> String {
    format!("? {:>8} {:>20} {name}", "?", "?")
}

/// Formats milliseconds since 1970 in local time.
pub(crate) fn time(millis: i64, format: &str) -> String {
    match Timestamp::from_millisecond(millis) {
        Ok(time) => time.to_zoned_datetime(TimeZone::system()).strftime(format).to_string(),
        // Beyond the year 9999: the server's clock is wrong.
        Err(_) => format!("{millis}ms"),
    }
}

/// Formats when a node was created, by the server's clock. An age would be wrong if the clocks of the
/// server and this machine differ.
pub(crate) fn since(stat: &Stat) -> String {
    time(stat.ctime, "%F %T")
}

/// Formats a number of things, such as `2 paths`.
pub(crate) fn counted(number: usize, noun: &str) -> String {
    if number == 1 { format!("1 {noun}") } else { format!("{number} {noun}s") }
}

/// Returns the columns for host and process.
pub(crate) fn owner_columns(owner: Option<&Owner>) -> [String; 2] {
    match owner {
        Some(owner) => [short_text(&owner.hostname), owner.pid.to_string()],
        None => ["-".into(), "-".into()],
    }
}

/// Shortens text from other clients and replaces control characters. Returns `-` if there is none.
pub(crate) fn short_text(text: &str) -> String {
    let text = printable(text.trim());
    let mut short: String = text.chars().take(MAX_TEXT_CHARS).collect();
    if text.chars().nth(MAX_TEXT_CHARS).is_some() {
        short.push('…');
    }
    if short.is_empty() { "-".into() } else { short }
}

/// Replaces control characters in text from other clients, which a terminal would interpret.
pub(crate) fn printable(text: &str) -> String {
    let is_unprintable = |c: char| is_terminal_control(c) || c == char::REPLACEMENT_CHARACTER;
    text.replace(is_unprintable, "?")
}

/// Describes the owner of a node in one line: host and process, host and action for Vitess, or the node's data.
pub(crate) fn owner_text(owner: Option<&Owner>, data: &[u8]) -> Option<String> {
    if let Some(vitess) = TopoOwner::parse(data) {
        return Some(format!(
            "{} for {}",
            short_text(&vitess.hostname),
            short_text(&vitess.action)
        ));
    }
    match owner {
        Some(owner) => Some(format!("{} pid {}", short_text(&owner.hostname), owner.pid)),
        None => Some(short_text(&String::from_utf8_lossy(data))).filter(|text| text != "-"),
    }
}

/// Returns a label for each way in which the two nodes of `pair` differ.
pub(crate) fn difference_kinds(pair: &Pair, aspects: Aspects) -> Vec<&'static str> {
    let kinds = [
        ("missing", pair.target.is_none()),
        ("extra", pair.source.is_none()),
        ("data", pair.data_differs()),
        ("acl", pair.acl_differs()),
        ("counter", aspects.counters && pair.target.is_some() && pair.counter_lag() > 0),
        ("version", pair.version_differs(aspects.versions)),
    ];
    kinds.into_iter().filter_map(|(kind, differs)| differs.then_some(kind)).collect()
}

pub(crate) fn difference_item(pair: &Pair, aspects: Aspects) -> Item {
    Item::new(&pair.path).with("differences", difference_kinds(pair, aspects))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(num_children: i32, data_length: i32, ephemeral_owner: i64) -> Stat {
        Stat { num_children, data_length, ephemeral_owner, ..Stat::default() }
    }

    #[test]
    fn long_lines_show_the_kind_of_a_node_as_vitess_does() {
        for (stat, kind) in [
            (stat(0, 0, 0), "-"),
            (stat(0, 5, 0), "-"),
            (stat(2, 0, 0), "d"),
            (stat(2, 5, 0), "n"),
            (stat(0, 5, 0x1000), "e"),
        ] {
            let line = long_line(&stat, "x");
            assert_eq!(line.split(' ').next(), Some(kind), "{line}");
        }
    }

    #[test]
    fn text_from_other_clients_has_no_control_characters() {
        assert_eq!(short_text("web-7\n"), "web-7");
        assert_eq!(short_text("a\x1b[31mb\u{9b}c"), "a?[31mb?c");
        assert_eq!(short_text(&String::from_utf8_lossy(&[b'x', 0xff, 0])), "x??");
        assert_eq!(short_text(""), "-");
        assert_eq!(short_text(&"é".repeat(100)).chars().count(), MAX_TEXT_CHARS + 1);
    }
}
