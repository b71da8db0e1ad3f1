//! The format of `java.util.Properties`, in which servers, clients and many nodes keep their settings.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use crate::files::{lines_with_ends, without_end};

/// The characters that Java skips around keys.
pub const BLANKS: [char; 3] = [' ', '\t', '\x0c'];

/// The characters that start a comment.
pub const COMMENT_STARTS: [char; 2] = ['#', '!'];

/// A key with its value.
#[derive(Debug)]
pub struct Property<'a> {
    /// The number of its first line.
    pub line: usize,
    /// Its lines in the text, with their ends.
    pub span: Range<usize>,
    /// Whether a backslash continues it in the next line.
    pub is_continued: bool,
    /// Its lines, joined, without the blanks at their starts.
    content: Cow<'a, str>,
}

impl Property<'_> {
    /// Returns the key, the `=` or `:` after it if there is one, and the value. They keep their escapes.
    pub fn parts(&self) -> (&str, Option<char>, &str) {
        let mut is_escaped = false;
        let end = self.content.find(|c| {
            let is_end = !is_escaped && (c == '=' || c == ':' || BLANKS.contains(&c));
            is_escaped = c == '\\' && !is_escaped;
            is_end
        });
        let (key, rest) = self.content.split_at(end.unwrap_or(self.content.len()));
        let rest = rest.trim_start_matches(BLANKS);
        match rest.strip_prefix(['=', ':']) {
            Some(value) => (key, rest.chars().next(), value.trim_start_matches(BLANKS)),
            None => (key, None, rest),
        }
    }
}

/// Returns the properties of `text` in their order.
pub fn entries(text: &str) -> impl Iterator<Item = Property<'_>> {
    let mut lines = (1..).zip(lines_with_ends(text)).scan(0, |end, (number, line)| {
        let start = *end;
        *end += line.len();
        Some((number, start..*end, without_end(line).trim_start_matches(BLANKS)))
    });
    // An odd number of backslashes at the end continues a line.
    let continues = |line: &str| (line.len() - line.trim_end_matches('\\').len()) % 2 == 1;
    std::iter::from_fn(move || {
        let (line, mut span, mut last) =
            lines.find(|(.., line)| !line.is_empty() && !line.starts_with(COMMENT_STARTS))?;
        let is_continued = continues(last);
        let mut content = Cow::Borrowed(last);
        while continues(last) {
            content.to_mut().pop();
            let Some((_, next_span, next)) = lines.next() else { break };
            content.to_mut().push_str(next);
            span.end = next_span.end;
            last = next;
        }
        Some(Property { line, span, is_continued, content })
    })
}

/// Returns the keys and values that Java reads from `text`.
///
/// ```
/// let settings = zkcells_text::properties::parse("# ours\nhosts: a,\\\n  b\nname=caf\\u00e9")?;
/// assert_eq!([&settings["hosts"], &settings["name"]], ["a,b", "café"]);
/// # Ok::<(), String>(())
/// ```
///
/// # Errors
///
/// Fails, as Java does, if `\u` is not followed by four hexadecimal digits.
pub fn parse(text: &str) -> Result<BTreeMap<String, String>, String> {
    let unescaped = |property: Property<'_>| {
        let (key, _, value) = property.parts();
        unescape(key).zip(unescape(value)).ok_or_else(|| {
            format!(r"line {} has a malformed \u escape; write \\ for a backslash", property.line)
        })
    };
    entries(text).map(unescaped).collect()
}

fn unescape(text: &str) -> Option<String> {
    let mut units = Vec::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        let unescaped = match (c == '\\').then(|| chars.next()).flatten() {
            Some('u') => {
                let unit =
                    (0..4).try_fold(0, |unit, _| Some(unit << 4 | chars.next()?.to_digit(16)?));
                units.push(u16::try_from(unit?).ok()?);
                continue;
            }
            Some('t') => '\t',
            Some('n') => '\n',
            Some('r') => '\r',
            Some('f') => '\x0c',
            other => other.unwrap_or(c),
        };
        units.extend_from_slice(unescaped.encode_utf16(&mut [0; 2]));
    }
    Some(String::from_utf16_lossy(&units))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_values_are_those_of_java() {
        for (text, key, value) in [
            ("  a = b ", "a", "b "),
            ("a b=c", "a", "b=c"),
            ("a:=b", "a", "=b"),
            (r"a\=\ b=\ c\d", "a= b", " cd"),
            ("# c\\\n! d\ra\\\r\n  b\\", "ab", ""),
            ("a=\\\\\\\n#b", "a", r"\#b"),
            (r"a=\ud83d\ude00", "a", "😀"),
        ] {
            assert_eq!(parse(text), Ok(BTreeMap::from([(key.into(), value.into())])), "{text:?}");
        }
        assert!(parse("a=1\nb=C:\\users").unwrap_err().starts_with("line 2"));
    }
}
