//! Finds the places in a line at which a shell's rules would silently drop characters that were meant as data.

/// What precedes a character in its word.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Previous {
    Nothing,
    PlainText,
    /// A quoted string, or an escaped character.
    Quoting,
}

/// Checks the quoting of `line`. Returns its comment without the `#`, which is empty if it has none.
///
/// ```
/// use zkcells_text::quoting::check;
/// assert_eq!(check(r"set /motd 'it'\''s' #new"), Ok("new"));
/// assert!(check(r#"set /config {"pool":10}"#).is_err());
/// ```
///
/// # Errors
///
/// Fails for a quote after unquoted text, except after `--option=`, and for an unquoted backslash before a letter or
/// a digit.
pub fn check(line: &str) -> Result<&str, &'static str> {
    let mut chars = line.char_indices();
    let mut previous = Previous::Nothing;
    let mut word_start = 0;
    while let Some((index, c)) = chars.next() {
        if previous == Previous::Nothing {
            word_start = index;
        }
        let word = line.get(word_start..index).unwrap_or_default();
        previous = match c {
            ' ' | '\t' => Previous::Nothing,
            '#' if previous == Previous::Nothing => return Ok(chars.as_str()),
            '\\' if chars.as_str().starts_with(char::is_alphanumeric) => {
                return Err("a backslash would be dropped; put the whole value in single quotes");
            }
            '\\' => {
                chars.next();
                Previous::Quoting
            }
            '\'' | '"' if previous == Previous::PlainText && !is_option(word) => {
                return Err(
                    "a quote inside a word would be dropped; put the whole value in single quotes",
                );
            }
            '\'' | '"' => {
                while let Some((_, inner)) = chars.next().filter(|(_, inner)| *inner != c) {
                    if c == '"' && inner == '\\' {
                        chars.next();
                    }
                }
                Previous::Quoting
            }
            _ => Previous::PlainText,
        };
    }
    Ok("")
}

fn is_option(word: &str) -> bool {
    let name = word.strip_prefix("--").and_then(|rest| rest.strip_suffix('='));
    name.is_some_and(|name| name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-'))
}
