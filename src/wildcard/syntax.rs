//! Parses one component of a pattern: the syntax of Go's `path.Match`, and braces.
//!
//! The crate `glob` matches the names. Its syntax has no backslash, negates with `[!a]`, and gives `**`
//! another meaning.

use std::iter::Peekable;
use std::str::Chars;

/// One way to match a component.
#[derive(Clone, Debug)]
pub(super) struct Alternative {
    /// The pattern in the syntax of `glob`.
    pub(super) glob: String,
    /// The only name that matches, if there are no wildcards.
    pub(super) name: Option<String>,
}

impl Alternative {
    fn empty() -> Self {
        Alternative { glob: String::new(), name: Some(String::new()) }
    }

    fn literal(c: char) -> Self {
        let name = c.to_string();
        Alternative { glob: glob::Pattern::escape(&name), name: Some(name) }
    }

    fn wildcard(glob: impl Into<String>) -> Self {
        Alternative { glob: glob.into(), name: None }
    }

    fn append(&mut self, tail: &Alternative) {
        // Braces can put two stars in a row, as in `*{*a,b}`. They are merged, because `**` is special in `glob`.
        let follows_star = self.glob.ends_with('*');
        let glob = if follows_star { tail.glob.trim_start_matches('*') } else { &tail.glob };
        self.glob.push_str(glob);
        self.name = self.name.take().zip(tail.name.as_ref()).map(|(head, tail)| head + tail);
    }
}

/// A parsed component.
#[derive(Clone, Debug)]
pub(super) struct Parsed {
    pub(super) alternatives: Vec<Alternative>,
    pub(super) has_braces: bool,
}

/// The limit of alternatives in a whole pattern. Several braces multiply, so a short text could have millions.
const MAX_ALTERNATIVES: usize = 1000;

/// The longest alternative from the first wildcard or brace on. A search copies it for each match.
pub(super) const MAX_TAIL_BYTES: usize = 1024;

/// Returns the reason for refusing a pattern beyond `MAX_TAIL_BYTES`.
pub(super) fn too_long() -> String {
    format!("it continues for over {MAX_TAIL_BYTES} bytes from its first wildcard")
}

/// Parses `component`, which follows so many `earlier` alternatives. An error explains why it is malformed.
pub(super) fn parse(component: &str, earlier: usize) -> Result<Parsed, String> {
    let mut rest = component.chars().peekable();
    let mut parsed = Parsed { alternatives: vec![Alternative::empty()], has_braces: false };
    while let Some(c) = rest.next() {
        let tails = match c {
            '{' => braces(&mut rest)?,
            _ => vec![character(c, &mut rest)?],
        };
        parsed.has_braces |= c == '{';
        if earlier * parsed.alternatives.len() * tails.len() > MAX_ALTERNATIVES {
            return Err(format!("its braces make more than {MAX_ALTERNATIVES} alternatives"));
        }
        // Each alternative copies the text around the braces, so a long pattern is refused before that.
        let length = parsed.alternatives.first().map_or(0, |first| first.glob.len());
        if parsed.alternatives.len() * tails.len() > 1 && length > MAX_TAIL_BYTES {
            return Err(too_long());
        }
        let heads = std::mem::take(&mut parsed.alternatives);
        for head in heads {
            // The last copy is `head` itself, so a long name is not copied for each of its characters.
            for (mut joined, tail) in std::iter::repeat_n(head, tails.len()).zip(&tails) {
                joined.append(tail);
                parsed.alternatives.push(joined);
            }
        }
    }
    Ok(parsed)
}

/// Parses the text after a `{`, up to its `}`.
fn braces(rest: &mut Peekable<Chars<'_>>) -> Result<Vec<Alternative>, String> {
    let mut done = Vec::new();
    let mut last = Alternative::empty();
    let mut has_two_dots = false;
    while let Some(c) = rest.next() {
        has_two_dots |= c == '.' && rest.peek() == Some(&'.');
        match c {
            '}' if done.is_empty() && last.glob.is_empty() => {
                return Err("there is nothing between { and }".into());
            }
            // A shell expands `{1..3}`. As a name, it would silently match nothing.
            '}' if done.is_empty() && has_two_dots => {
                return Err("ranges in braces are not supported; list the values, as in {1,2,3}, or write \\{ for the character".into());
            }
            '}' => {
                done.push(last);
                return Ok(done);
            }
            ',' => done.push(std::mem::replace(&mut last, Alternative::empty())),
            '{' => return Err("braces cannot contain braces".into()),
            _ => last.append(&character(c, rest)?),
        }
    }
    Err("{ has no } in the same component; write \\{ for the character".into())
}

/// Parses a character, an escape or a wildcard that starts with `c`.
fn character(c: char, rest: &mut Peekable<Chars<'_>>) -> Result<Alternative, String> {
    Ok(match c {
        '*' if rest.peek() == Some(&'*') => {
            return Err("** is not supported, because a wildcard matches within one name; write * for each level".into());
        }
        '*' | '?' => Alternative::wildcard(c),
        // Shells negate with `!` and Go does not, so either meaning could delete the wrong nodes.
        '[' if rest.peek() == Some(&'!') => {
            return Err("[! is ambiguous; write [^ to negate, or [\\! for the character".into());
        }
        '[' => class(rest)?,
        '\\' => Alternative::literal(escaped(rest)?),
        _ => Alternative::literal(c),
    })
}

/// Parses the text after a `[`, up to its `]`.
///
/// A range whose end is before its start matches nothing, as in Go.
fn class(rest: &mut Peekable<Chars<'_>>) -> Result<Alternative, String> {
    let is_negated = rest.next_if_eq(&'^').is_some();
    let mut ranges = Vec::new();
    while ranges.is_empty() || rest.next_if_eq(&']').is_none() {
        let low = class_char(rest)?;
        let high = if rest.next_if_eq(&'-').is_some() { class_char(rest)? } else { low };
        ranges.push((low, high));
    }
    // `[*]` is how `escape` writes a star.
    if let Some((c @ ('*' | '?' | '[' | '{' | '\\'), _)) = ranges.first().copied()
        && !is_negated
        && ranges.iter().all(|range| *range == (c, c))
    {
        return Ok(Alternative::literal(c));
    }
    let mut glob = String::from(if is_negated { "[!" } else { "[" });
    // `glob` takes `]` for a character only at the start of a class.
    if ranges.iter().any(|(low, high)| (*low..=*high).contains(&']')) {
        glob.push(']');
    }
    // `b-a` is an empty range, used as a separator. Without it, a leading `!` would negate the class, and a
    // `-` after `]` would start a range.
    glob.push_str("b-a");
    for (low, high) in ranges {
        // `]` was added above, and would close the class here. So a range starts or ends at its ASCII neighbour.
        let low = if low == ']' { '^' } else { low };
        let high = if high == ']' { '\\' } else { high };
        glob.extend([low, '-', high]);
    }
    glob.push(']');
    Ok(Alternative::wildcard(glob))
}

fn class_char(rest: &mut Peekable<Chars<'_>>) -> Result<char, String> {
    match rest.next() {
        None => Err("[ has no ] in the same component; write \\[ for the character".into()),
        Some(']') => Err("a class needs at least one character; write \\] for the bracket".into()),
        Some('-') => Err("a range in a class has no start or end; write \\- for the dash".into()),
        Some('\\') => escaped(rest),
        Some(c) => Ok(c),
    }
}

fn escaped(rest: &mut Peekable<Chars<'_>>) -> Result<char, String> {
    rest.next().ok_or_else(|| "nothing follows the last \\; write \\\\ for the character".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> Vec<String> {
        parse(text, 1).unwrap().alternatives.into_iter().map(|one| one.name.unwrap()).collect()
    }

    #[test]
    fn errors_explain_what_is_malformed() {
        for (text, why) in [
            ("**", "** is not"),
            ("{a,b**}", "** is not"),
            ("[!a]*", "write [^"),
            ("[", "[ has no ]"),
            ("[^", "[ has no ]"),
            ("[a", "[ has no ]"),
            ("[a-", "[ has no ]"),
            ("[]", "at least one"),
            ("[]a]", "at least one"),
            ("[^]", "at least one"),
            ("[a-]", "at least one"),
            ("[-]", "no start or end"),
            ("[-x]", "no start or end"),
            ("[a-b-c]", "no start or end"),
            ("a\\", "nothing follows"),
            ("[\\", "nothing follows"),
            ("{", "{ has no }"),
            ("{a,", "{ has no }"),
            ("{a[}]", "{ has no }"),
            ("{}", "nothing between"),
            ("{a,{b}}", "cannot contain braces"),
            ("{a,b\\", "nothing follows"),
        ] {
            let err = parse(text, 1).unwrap_err();
            assert!(err.contains(why), "{text}: {err}");
        }
    }

    #[test]
    fn a_range_in_braces_is_refused() {
        for text in ["{1..3}", "{a..c}", "{01..10..2}", "{-1..1}", "web-{1..3}*", "{a,b}{1..3}"] {
            let err = parse(text, 1).unwrap_err();
            assert!(err.contains("list the values"), "{text}: {err}");
        }
    }

    #[test]
    fn dots_are_ordinary_characters_outside_of_a_range() {
        assert_eq!(names("1..3"), ["1..3"]);
        assert_eq!(names("{a..b,c}"), ["a..b", "c"]);
        assert_eq!(names("{c,a..b}"), ["c", "a..b"]);
        assert_eq!(names("{1.2.3}"), ["1.2.3"]);
        assert_eq!(names("{1\\..3}"), ["1..3"]);
        assert_eq!(names("\\{1..3}"), ["{1..3}"]);
        assert_eq!(names("[{]1..3}"), ["{1..3}"]);
    }

    #[test]
    fn braces_multiply_up_to_a_limit() {
        assert_eq!(names("x{a,b}{1,2}"), ["xa1", "xa2", "xb1", "xb2"]);
        assert_eq!(names("x{,a}"), ["x", "xa"]);
        assert_eq!(names("a,b}"), ["a,b}"]);
        assert_eq!(names("{a\\,b,\\}}"), ["a,b", "}"]);
        assert_eq!(names("{a}"), ["a"]);
        let many = "{0,1,2,3,4,5,6,7,8,9}".repeat(4);
        assert!(parse(&many, 1).unwrap_err().contains("more than 1000"));
    }
}
