//! The last step of `decode`: pretty-prints JSON, and formats binary data as a hex dump.

use serde::de::IgnoredAny;

use super::MAX_UNPACKED;

/// How many bytes a dump shows.
const MAX_DUMP_BYTES: usize = 4 << 20;

/// Indents a JSON object or array. Numbers, strings and the order of keys stay as they are.
///
/// Returns `None` for other text, and if the result is too long.
pub(super) fn indented_json(json: &str) -> Option<String> {
    if !json.trim_start().starts_with(['{', '[']) {
        return None;
    }
    serde_json::from_str::<IgnoredAny>(json).ok()?;
    let mut text = String::new();
    let mut depth = 0_usize;
    let mut last = ' ';
    let mut rest = json.chars();
    while let Some(c) = rest.find(|c| !c.is_ascii_whitespace()) {
        let has_opened = matches!(last, '{' | '[');
        let closes = matches!(c, '}' | ']');
        depth = (depth + usize::from(has_opened)).saturating_sub(usize::from(closes));
        // An empty `{}` or `[]` stays on one line.
        if has_opened != closes || last == ',' {
            text.push('\n');
            text.push_str(&"  ".repeat(depth));
        }
        text.push(c);
        match c {
            ':' => text.push(' '),
            '"' => copy_string(&mut rest, &mut text),
            _ => {}
        }
        last = c;
        if text.len() > 2 * MAX_UNPACKED {
            return None;
        }
    }
    Some(text + "\n")
}

/// Copies the rest of a JSON string with its closing quote.
fn copy_string(rest: &mut std::str::Chars<'_>, text: &mut String) {
    while let Some(c) = rest.next() {
        text.push(c);
        match c {
            '\\' => text.extend(rest.next()),
            '"' => return,
            _ => {}
        }
    }
}

/// Formats bytes such as `ff 00`.
pub(super) fn hex(data: &[u8]) -> String {
    let digit = |value: u8| char::from_digit(value.into(), 16);
    let all = data.iter().flat_map(|byte| [Some(' '), digit(byte >> 4), digit(byte & 15)]);
    all.flatten().skip(1).collect()
}

/// Formats 16 bytes per line: offset, hexadecimal digits and ASCII.
pub(super) fn hex_dump(data: &[u8]) -> String {
    let ascii = |byte: &u8| if matches!(byte, b' '..=b'~') { char::from(*byte) } else { '.' };
    let lines = data.chunks(16).zip((0..MAX_DUMP_BYTES).step_by(16)).map(|(part, at)| {
        format!("{at:06x}  {:47}  {}\n", hex(part), part.iter().map(ascii).collect::<String>())
    });
    let more = (data.len() > MAX_DUMP_BYTES)
        .then(|| format!("… {} more bytes\n", data.len() - MAX_DUMP_BYTES));
    lines.chain(more).collect()
}
