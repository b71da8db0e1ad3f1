//! Escapes the wildcard characters of a path.

/// Returns the pattern that matches only `path`, which may also be a single name.
///
/// Wildcard characters are put in brackets, as in `[*]`. Spaces and quotes get a backslash. The result
/// has the same meaning after `xargs` or a `read` without `-r` has removed the backslashes. Characters
/// that no node name can have become U+FFFD, which is rejected in a path.
///
/// ```
/// use zkcells::wildcard::{self, Pattern};
/// let text = wildcard::escape("/zk/nyc/[::1]:2181/any *");
/// assert_eq!(text, r"/zk/nyc/[[]::1]:2181/any\ [*]");
/// let path = Pattern::new(text)?.literal_path();
/// assert_eq!(path.unwrap().as_str(), "/zk/nyc/[::1]:2181/any *");
/// # Ok::<(), zkcells::Error>(())
/// ```
pub fn escape(path: impl AsRef<str>) -> String {
    let mut text = String::new();
    for c in path.as_ref().chars() {
        match c {
            '*' | '?' | '[' | '{' => text.extend(['[', c, ']']),
            // Two escaped backslashes in a class: one is left if a shell removes half of them.
            '\\' => text.push_str(r"[\\\\]"),
            ' ' | '\'' | '"' => text.extend(['\\', c]),
            c if c.is_control() => text.push(char::REPLACEMENT_CHARACTER),
            c => text.push(c),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::model::ZkPath;
    use crate::wildcard::Pattern;

    /// Removes backslashes as `xargs` and `read` do.
    fn without_backslashes(text: &str) -> String {
        let mut rest = text.chars();
        let mut left = String::new();
        while let Some(c) = rest.next() {
            left.extend(if c == '\\' { rest.next() } else { Some(c) });
        }
        left
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn an_escaped_path_matches_only_that_path(name in r#"[ab*?\[\]{},^!\\ '"é-]{1,8}"#) {
            let path = ZkPath::new(format!("/zk/{name}")).unwrap();
            let text = escape(&path);
            prop_assert_eq!(Pattern::new(&text).unwrap().literal_path(), Some(path.clone()));
            let once = Pattern::new(without_backslashes(&text)).unwrap();
            prop_assert_eq!(once.literal_path(), Some(path));
        }
    }

    #[test]
    fn an_escaped_range_is_a_name() {
        for text in ["/{1..3}", "/web-{a..c}", "/{01..10..2}/{a,b}", r"/\{1..3}"] {
            let path = ZkPath::new(text).unwrap();
            let escaped = escape(&path);
            for pattern in [without_backslashes(&escaped), escaped] {
                assert_eq!(Pattern::new(pattern).unwrap().literal_path(), Some(path.clone()));
            }
        }
    }

    #[test]
    fn a_control_character_becomes_a_name_that_is_rejected() {
        let text = escape("/zk/nyc/a\nb");
        assert_eq!(text, "/zk/nyc/a\u{fffd}b");
        assert!(Pattern::new(text).is_err());
    }
}
