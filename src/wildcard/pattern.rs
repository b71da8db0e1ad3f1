//! `Pattern`: a parsed path with wildcards, matched against node paths one component at a time.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use super::escape::escape;
use super::syntax::{self, MAX_TAIL_BYTES, Parsed};
use crate::model::{Error, ErrorKind, Result, ZkPath};

/// An absolute path that may contain wildcards, such as `/zk/*/vt/tablets/{a,b}-?`.
///
/// The [module page](crate::wildcard) shows the syntax. A pattern without wildcards and braces is
/// [literal](Self::is_literal): it names one path. [`escape`] returns the literal pattern of a path.
///
/// ```
/// use zkcells::ZkPath;
/// use zkcells::wildcard::Pattern;
/// let pattern = Pattern::new("/zk/*/motd")?;
/// assert!(pattern.matches(&ZkPath::new("/zk/nyc/motd")?));
/// assert!(!pattern.matches(&ZkPath::new("/zk/nyc/a/motd")?));
/// # Ok::<(), zkcells::Error>(())
/// ```
#[derive(Clone)]
#[doc(alias = "HasWildcard")]
pub struct Pattern {
    text: Arc<str>,
    components: Arc<[Component]>,
}

/// The names that match one component of a pattern.
#[derive(Clone, Debug)]
pub(super) enum Component {
    /// Only this name.
    Name(String),
    /// These names, from braces without wildcards, in ascending order.
    Names(Vec<String>),
    /// Names that match one of `patterns`. `names` has the alternatives without wildcards that can name a node.
    Wild { patterns: Vec<glob::Pattern>, names: Vec<String> },
}

impl Pattern {
    /// Parses `text`.
    ///
    /// # Errors
    ///
    /// `BadPattern` if `text` is malformed, if all its braces together make more than 1,000 alternatives, or if an
    /// alternative is longer than about 1 KiB, measured from its first wildcard.
    pub fn new(text: impl AsRef<str>) -> Result<Self> {
        let text = text.as_ref();
        match parse(text) {
            Ok(components) => Ok(Pattern { text: text.into(), components: components.into() }),
            Err(why) => Err(bad_pattern(text, why)),
        }
    }

    /// Returns the text of the pattern.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether the pattern has no wildcards and no braces. It then names one path.
    ///
    /// ```
    /// use zkcells::wildcard::Pattern;
    /// assert!(Pattern::new(r"/zk/nyc/what\?")?.is_literal());
    /// assert!(!Pattern::new("/zk/nyc/what?")?.is_literal());
    /// # Ok::<(), zkcells::Error>(())
    /// ```
    pub fn is_literal(&self) -> bool {
        self.components.iter().all(|component| matches!(component, Component::Name(_)))
    }

    /// Returns the path that a literal pattern names; `None` for other patterns.
    ///
    /// ```
    /// use zkcells::wildcard::Pattern;
    /// let path = Pattern::new(r"/zk/nyc/what\?")?.literal_path();
    /// assert_eq!(path.unwrap().as_str(), "/zk/nyc/what?");
    /// # Ok::<(), zkcells::Error>(())
    /// ```
    pub fn literal_path(&self) -> Option<ZkPath> {
        let mut path = ZkPath::root();
        for component in self.components.iter() {
            match component {
                Component::Name(name) => path = path.child(name),
                _ => return None,
            }
        }
        Some(path)
    }

    /// Whether `path` matches.
    pub fn matches(&self, path: &ZkPath) -> bool {
        self.matches_at_or_above(path) && path.components().count() == self.components.len()
    }

    /// Whether `path` or one of its ancestors matches.
    pub(crate) fn matches_at_or_above(&self, path: &ZkPath) -> bool {
        let mut names = path.components();
        self.components.iter().all(|one| names.next().is_some_and(|name| one.matches(name)))
    }

    /// Whether nodes below `path` can match. If not, a search need not list its children.
    ///
    /// ```
    /// let pattern = zkcells::wildcard::Pattern::new("/zk/*/motd")?;
    /// assert!(pattern.matches_below(&"/zk/nyc".parse()?) && !pattern.matches_below(&"/zk/nyc/app".parse()?));
    /// # Ok::<(), zkcells::Error>(())
    /// ```
    pub fn matches_below(&self, path: &ZkPath) -> bool {
        let mut components = self.components.iter();
        path.components().all(|name| components.next().is_some_and(|one| one.matches(name)))
            && components.next().is_some()
    }

    /// Extends `path`, which matches the first components, by the components up to the next wildcard.
    ///
    /// All matching nodes in its subtree are at or below the result.
    #[doc(hidden)] // For the searches of the tools. It exposes the parsed components.
    pub fn extend_to_wildcard(&self, path: ZkPath) -> ZkPath {
        let rest = self.components.iter().skip(path.components().count());
        let names = rest.map_while(|component| match component {
            Component::Name(name) => Some(name),
            _ => None,
        });
        names.fold(path, |path, name| path.child(name))
    }

    /// Whether `name` matches the component number `level`, counted from 0.
    ///
    /// ```
    /// use zkcells::wildcard::Pattern;
    /// let pattern = Pattern::new("/zk/n*/motd")?;
    /// assert!(pattern.matches_name(1, "nyc") && !pattern.matches_name(1, "lax"));
    /// # Ok::<(), zkcells::Error>(())
    /// ```
    #[doc(hidden)] // For the searches of the tools. It exposes the parsed components.
    pub fn matches_name(&self, level: usize, name: &str) -> bool {
        self.components.get(level).is_some_and(|component| component.matches(name))
    }

    /// Returns the cells to search, sorted: those in `listed` that match, and those that the pattern spells out.
    ///
    /// `/zk` does not list `local`, and a cell that is named but unknown must be reported.
    #[doc(hidden)] // For the searches of the tools. It exposes the parsed components.
    pub fn cells(&self, listed: Vec<String>) -> Vec<String> {
        self.cells_at(1, listed)
    }

    /// Like [`cells`](Self::cells), if the name of the cell is the component at `level`.
    pub(crate) fn cells_at(&self, level: usize, mut listed: Vec<String>) -> Vec<String> {
        listed.retain(|name| self.matches_name(level, name));
        listed.extend_from_slice(self.names_at(level));
        listed.sort_unstable();
        listed.dedup();
        listed
    }

    /// The cells that the pattern spells out, such as `local` in `/zk/{local,n*}/app`.
    pub(crate) fn named_cells(&self) -> &[String] {
        self.names_at(1)
    }

    /// Returns the pattern in which the braces at `level` lack the alternative `cell`.
    pub(super) fn without_cell(&self, level: usize, cell: &str) -> Pattern {
        let mut components = self.components.to_vec();
        match components.get_mut(level) {
            Some(Component::Names(names)) => names.retain(|name| name != cell),
            Some(Component::Wild { patterns, names }) => {
                patterns.retain(|pattern| pattern.as_str() != cell);
                names.retain(|name| name != cell);
            }
            _ => {}
        }
        Pattern { text: self.text.clone(), components: components.into() }
    }

    /// Returns the names that the component at `level` spells out without `*`, `?` or `[…]`.
    #[doc(hidden)] // For the searches of the tools. It exposes the parsed components.
    pub fn names_at(&self, level: usize) -> &[String] {
        match self.components.get(level) {
            Some(Component::Name(name)) => std::slice::from_ref(name),
            Some(Component::Names(names) | Component::Wild { names, .. }) => names.as_slice(),
            None => &[],
        }
    }

    /// Returns the number of components up to and including the last one with `*`, `?` or `[…]`.
    #[doc(hidden)] // For the searches of the tools. It exposes the parsed components.
    pub fn wildcard_depth(&self) -> usize {
        let last = self.components.iter().rposition(|it| matches!(it, Component::Wild { .. }));
        last.map_or(0, |level| level + 1)
    }

    /// Whether it has a wildcard or braces in place of the cell.
    pub(crate) fn spans_cells(&self) -> bool {
        self.matches_name(0, "zk")
            && matches!(self.components.get(1), Some(Component::Names(_) | Component::Wild { .. }))
    }

    pub(super) fn components(&self) -> &[Component] {
        &self.components
    }
}

impl Component {
    fn new(Parsed { alternatives, has_braces }: Parsed) -> Result<Self, String> {
        let names: Option<Vec<String>> = alternatives.iter().map(|one| one.name.clone()).collect();
        let Some(mut names) = names else {
            let patterns = alternatives.iter().map(|one| glob::Pattern::new(&one.glob));
            let patterns: Result<Vec<_>, glob::PatternError> = patterns.collect();
            let patterns = patterns.map_err(|err| err.msg.to_string())?;
            let names = alternatives.iter().filter_map(|one| one.name.clone());
            let names = names.filter(|name| check_name(name).is_ok()).collect();
            return Ok(Component::Wild { patterns, names });
        };
        names.iter().try_for_each(|name| check_name(name))?;
        if !has_braces && let Some(name) = names.pop() {
            return Ok(Component::Name(name));
        }
        names.sort_unstable();
        names.dedup();
        Ok(Component::Names(names))
    }

    pub(super) fn matches(&self, name: &str) -> bool {
        match self {
            Component::Name(known) => known == name,
            Component::Names(names) => names.iter().any(|known| known == name),
            Component::Wild { patterns, .. } => {
                patterns.iter().any(|pattern| pattern.matches(name))
            }
        }
    }
}

fn parse(text: &str) -> Result<Vec<Component>, String> {
    let Some(rest) = text.strip_prefix('/') else {
        return Err(if text.is_empty() { "it is empty" } else { "it must start with /" }.into());
    };
    if rest.is_empty() {
        return Ok(Vec::new());
    }
    if rest.ends_with('/') {
        return Err("it must not end with /".into());
    }
    let mut components = Vec::new();
    let mut alternatives = 1;
    let mut tail_bytes = 0;
    for component in rest.split('/') {
        let parsed = syntax::parse(component, alternatives)?;
        alternatives *= parsed.alternatives.len();
        // The tail starts at the first component that has a wildcard or several alternatives.
        let has_wildcard = parsed.alternatives.iter().any(|it| it.name.is_none());
        let is_in_tail = tail_bytes > 0 || alternatives > 1 || has_wildcard;
        if is_in_tail {
            tail_bytes += 1 + parsed.alternatives.iter().map(|it| it.glob.len()).max().unwrap_or(0);
        }
        if tail_bytes > MAX_TAIL_BYTES {
            return Err(syntax::too_long());
        }
        components.push(Component::new(parsed)?);
    }
    Ok(components)
}

fn check_name(name: &str) -> Result<(), String> {
    if name.is_empty() {
        return Err("it has an empty component".into());
    }
    // Servers reject some names, such as `..`.
    let reason = |err: Error| err.detail().map_or_else(|| err.to_string(), str::to_string);
    ZkPath::new(format!("/{name}")).map(drop).map_err(reason)
}

fn bad_pattern(text: &str, why: String) -> Error {
    let shown: String = text.chars().take(200).map(printable).collect();
    Error::new("pattern", shown, ErrorKind::BadPattern).with_detail(why)
}

/// Escapes control characters, but not backslashes, which are common in patterns.
fn printable(c: char) -> String {
    if c.is_control() { c.escape_default().to_string() } else { c.to_string() }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.text, f)
    }
}

/// Patterns are equal if their texts are equal.
impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Pattern {}

impl FromStr for Pattern {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self> {
        Pattern::new(text)
    }
}

/// Values that can be used as a pattern: `&str`, `String`, [`Pattern`], [`ZkPath`] and references.
///
/// A [`ZkPath`] matches only itself, whatever characters it has.
pub trait IntoPattern {
    /// Converts this value.
    ///
    /// # Errors
    ///
    /// `BadPattern` if the text is malformed.
    fn into_pattern(self) -> Result<Pattern>;
}

impl IntoPattern for Pattern {
    fn into_pattern(self) -> Result<Pattern> {
        Ok(self)
    }
}

impl IntoPattern for &Pattern {
    fn into_pattern(self) -> Result<Pattern> {
        Ok(self.clone())
    }
}

macro_rules! impl_into_pattern {
    ($($text:ty)*) => {$(
        impl IntoPattern for $text {
            fn into_pattern(self) -> Result<Pattern> {
                Pattern::new(self)
            }
        }
    )*};
}

impl_into_pattern! { &str &&str String &String }

impl IntoPattern for ZkPath {
    fn into_pattern(self) -> Result<Pattern> {
        (&self).into_pattern()
    }
}

impl IntoPattern for &ZkPath {
    fn into_pattern(self) -> Result<Pattern> {
        if self.is_bare_prefix() {
            return Err(bad_pattern(self.as_str(), "it must not end with /".into()));
        }
        let names = self.components().map(|name| Component::Name(name.to_string()));
        Ok(Pattern { text: escape(self).into(), components: names.collect() })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Go's `path/match_test.go`: pattern, name, and whether it matches. `None` is a malformed pattern.
    ///
    /// Cases with a slash are in `wildcards_do_not_match_slashes`. Go reports a malformed pattern only if
    /// the match gets that far. Here it is always an error.
    const GO: &[(&str, &str, Option<bool>)] = &[
        ("abc", "abc", Some(true)),
        ("*", "abc", Some(true)),
        ("*c", "abc", Some(true)),
        ("a*", "a", Some(true)),
        ("a*", "abc", Some(true)),
        ("a*b*c*d*e*", "axbxcxdxe", Some(true)),
        ("a*b?c*x", "abxbbxdbxebxczzx", Some(true)),
        ("a*b?c*x", "abxbbxdbxebxczzy", Some(false)),
        ("ab[c]", "abc", Some(true)),
        ("ab[b-d]", "abc", Some(true)),
        ("ab[e-g]", "abc", Some(false)),
        ("ab[^c]", "abc", Some(false)),
        ("ab[^b-d]", "abc", Some(false)),
        ("ab[^e-g]", "abc", Some(true)),
        ("a\\*b", "a*b", Some(true)),
        ("a\\*b", "ab", Some(false)),
        ("a?b", "a☺b", Some(true)),
        ("a[^a]b", "a☺b", Some(true)),
        ("a???b", "a☺b", Some(false)),
        ("a[^a][^a][^a]b", "a☺b", Some(false)),
        ("[a-ζ]*", "α", Some(true)),
        ("*[a-ζ]", "A", Some(false)),
        ("[\\]a]", "]", Some(true)),
        ("[\\-]", "-", Some(true)),
        ("[x\\-]", "x", Some(true)),
        ("[x\\-]", "-", Some(true)),
        ("[x\\-]", "z", Some(false)),
        ("[\\-x]", "x", Some(true)),
        ("[\\-x]", "-", Some(true)),
        ("[\\-x]", "a", Some(false)),
        ("[]a]", "]", None),
        ("[-]", "-", None),
        ("[x-]", "x", None),
        ("[x-]", "-", None),
        ("[x-]", "z", None),
        ("[-x]", "x", None),
        ("[-x]", "-", None),
        ("[-x]", "a", None),
        ("\\", "a", None),
        ("[a-b-c]", "a", None),
        ("[", "a", None),
        ("[^", "a", None),
        ("[^bc", "a", None),
        ("a[", "a", None),
        ("a[", "ab", None),
        ("a[", "x", None),
        ("*x", "xxx", Some(true)),
    ];

    fn component(text: &str) -> Result<Component, String> {
        syntax::parse(text, 1).and_then(Component::new)
    }

    #[test]
    fn patterns_match_as_in_go() {
        for (pattern, name, expected) in GO {
            let got = component(pattern).ok().map(|parsed| parsed.matches(name));
            assert_eq!(got, *expected, "{pattern} on {name}");
        }
    }

    #[test]
    fn case_matters_and_a_leading_dot_is_an_ordinary_character() {
        for (pattern, name, expected) in [
            ("a*", "Ab", false),
            ("[a-c]", "B", false),
            ("*", ".a", true),
            ("?a", ".a", true),
            ("[^b]a", ".a", true),
        ] {
            assert_eq!(component(pattern).unwrap().matches(name), expected, "{pattern} on {name}");
        }
    }

    #[test]
    fn wildcards_do_not_match_slashes() {
        for (pattern, path, expected) in [
            ("/a*", "/ab/c", false),
            ("/a*/b", "/abc/b", true),
            ("/a*/b", "/a/c/b", false),
            ("/a*b*c*d*e*/f", "/axbxcxdxe/f", true),
            ("/a*b*c*d*e*/f", "/axbxcxdxexxx/f", true),
            ("/a*b*c*d*e*/f", "/axbxcxdxe/xxx/f", false),
            ("/a*b*c*d*e*/f", "/axbxcxdxexxx/fff", false),
            ("/a?b", "/a/b", false),
            ("/a*b", "/a/b", false),
            ("/", "/", true),
            ("/*", "/", false),
        ] {
            let parsed = Pattern::new(pattern).unwrap();
            assert_eq!(
                parsed.matches(&ZkPath::new(path).unwrap()),
                expected,
                "{pattern} on {path}"
            );
        }
        for malformed in ["/a[/b]", "/a\\/b", "/{a/b,c}", "/**/b"] {
            let err = Pattern::new(malformed).unwrap_err();
            assert_eq!(err.kind(), ErrorKind::BadPattern, "{malformed}");
        }
    }

    #[test]
    fn wildcards_are_recognized_as_in_vitess() {
        for (text, wildcard) in [
            ("aaaa*bbbb", true),
            ("aaaa\\*bbbb", false),
            ("aaaa?bbbb", true),
            ("aaaa\\?bbbb", false),
            ("aaaa[^bcd]", true),
            ("aaaa\\[b", false),
        ] {
            let parsed = Pattern::new(format!("/{text}")).unwrap();
            assert_eq!(!parsed.is_literal(), wildcard, "{text}");
        }
        // In Vitess these count as wildcards, and the later match fails. Here they are errors.
        for malformed in ["aaaa\\", "aaaa["] {
            assert!(Pattern::new(format!("/{malformed}")).is_err(), "{malformed}");
        }
    }

    #[test]
    fn a_literal_path_has_no_escapes() {
        let parsed = Pattern::new("/zk/nyc/a\\*b\\\\c").unwrap();
        assert_eq!(parsed.literal_path().unwrap().as_str(), "/zk/nyc/a*b\\c");
        assert_eq!(Pattern::new("/zk/*").unwrap().literal_path(), None);
        assert_eq!(Pattern::new("/").unwrap().literal_path(), Some(ZkPath::root()));
    }

    #[test]
    fn a_path_is_a_pattern_that_matches_itself() {
        let path = ZkPath::new("/a*/[/\\x").unwrap();
        let pattern = (&path).into_pattern().unwrap();
        assert_eq!(pattern.literal_path(), Some(path));
        assert_eq!(Pattern::new(pattern.as_str()).unwrap().literal_path(), pattern.literal_path());
        assert_ne!(pattern, Pattern::new("/a*/[[]/\\\\x").unwrap());
    }

    #[test]
    fn errors_name_the_pattern_and_the_reason() {
        let line = |text: &str| Pattern::new(text).unwrap_err().to_string();
        assert_eq!(line("zk/*"), "pattern zk/*: bad pattern: it must start with /");
        assert_eq!(line("/zk/"), "pattern /zk/: bad pattern: it must not end with /");
        assert_eq!(line("/zk//*"), "pattern /zk//*: bad pattern: it has an empty component");
        assert_eq!(
            line("/zk/a\\"),
            "pattern /zk/a\\: bad pattern: nothing follows the last \\; write \\\\ for the character"
        );
        for bad in ["", "/.", "/a/../*", "/{,a}", "/{a,..}", "/a\u{1}"] {
            assert_eq!(Pattern::new(bad).unwrap_err().kind(), ErrorKind::BadPattern, "{bad:?}");
        }
    }

    #[test]
    fn braces_match_one_of_their_alternatives() {
        for (pattern, name, expected) in [
            ("{nyc,lax}", "nyc", true),
            ("{nyc,lax}", "lax", true),
            ("{nyc,lax}", "ny", false),
            ("{n*,l?x}", "lax", true),
            ("{n*,l?x}", "lx", false),
            ("a{,b}c*", "acd", true),
            ("a{,b}c*", "abcd", true),
            ("a{,b}c*", "abbcd", false),
            ("{[,],[}]}x", ",x", true),
            ("{[,],[}]}x", "}x", true),
            ("\\{a,b}", "{a,b}", true),
            ("[{]*", "{x", true),
            ("[\\{\\}]*", "}x", true),
            ("{*a,b}{*,c}", "b", true),
        ] {
            assert_eq!(component(pattern).unwrap().matches(name), expected, "{pattern} on {name}");
        }
        assert!(!Pattern::new("/{a,b}").unwrap().is_literal());
        assert!(
            !Pattern::new("/{a}").unwrap().is_literal(),
            "braces are looked up, even with one alternative"
        );
    }

    /// A short matcher with Go's rules. It shares no code with the parser and `glob`.
    mod reference {
        /// Returns `None` if the pattern is malformed.
        pub(super) fn matches(pattern: &[char], name: &[char]) -> Option<bool> {
            let Some((first, rest)) = pattern.split_first() else { return Some(name.is_empty()) };
            match first {
                // Unlike in Go.
                '*' if rest.first() == Some(&'*') => None,
                '[' if rest.first() == Some(&'!') => None,
                '*' => {
                    let ends = (0..=name.len()).map(|skip| matches(rest, &name[skip..]));
                    ends.reduce(|one, other| Some(one? | other?)).unwrap_or(Some(false))
                }
                '?' => Some(matches(rest, name.get(1..).unwrap_or(&[]))? && !name.is_empty()),
                '[' => {
                    let (inside, rest) = class(rest, name.first().copied())?;
                    Some(matches(rest, name.get(1..).unwrap_or(&[]))? && inside)
                }
                '\\' => {
                    let (c, rest) = rest.split_first()?;
                    Some(matches(rest, name.get(1..).unwrap_or(&[]))? && name.first() == Some(c))
                }
                c => Some(matches(rest, name.get(1..).unwrap_or(&[]))? && name.first() == Some(c)),
            }
        }

        fn class(mut rest: &[char], c: Option<char>) -> Option<(bool, &[char])> {
            let negated = rest.first() == Some(&'^');
            rest = if negated { &rest[1..] } else { rest };
            let mut inside = false;
            let mut count = 0;
            while count == 0 || *rest.first()? != ']' {
                let (low, after) = one(rest)?;
                let (high, after) =
                    if after.first() == Some(&'-') { one(&after[1..])? } else { (low, after) };
                inside |= c.is_some_and(|c| low <= c && c <= high);
                rest = after;
                count += 1;
            }
            Some((c.is_some() && inside != negated, &rest[1..]))
        }

        fn one(rest: &[char]) -> Option<(char, &[char])> {
            match rest.first()? {
                '-' | ']' => None,
                '\\' => Some((*rest.get(1)?, &rest[2..])),
                c => Some((*c, &rest[1..])),
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        /// The patterns have no braces, because these are ordinary characters in Go.
        #[test]
        fn patterns_match_as_the_reference(
            pattern in r"([abé日!^,.\]\[*?\\-]|\[\^?([!-~é&&[^/{}]]|\\[!-~é&&[^/{}]]|[ab!é]-[ab~日]){1,3}\]){1,6}",
            name in r"[abé日!^,.\]\[*?\\-]{0,5}",
        ) {
            let chars = |text: &str| text.chars().collect::<Vec<_>>();
            let expected = reference::matches(&chars(&pattern), &chars(&name));
            match component(&pattern) {
                Ok(parsed) => prop_assert_eq!(Some(parsed.matches(&name)), expected),
                // `.` and `..` are valid in Go, but not as names in ZooKeeper.
                Err(_) => prop_assert!(expected.is_none() || pattern.replace('\\', "").len() <= 2),
            }
        }

        #[test]
        fn braces_match_as_their_alternatives_alone(
            one in r"([ab]|\*|\?|\[\^?[ab,}]\]|\\[,{}]){0,3}",
            other in r"([ab]|\*|\?|\[\^?[ab,}]\]|\\[,{}]){0,3}",
            name in r"[ab,{}]{1,3}",
        ) {
            prop_assume!(!one.contains("**") && !other.contains("**"));
            // The prefix avoids empty names.
            let braces = component(&format!("a{{{one},{other}}}")).unwrap();
            let name = format!("a{name}");
            prop_assert_eq!(braces.matches(&name), {
                let whole = |part: &str| component(&format!("a{part}")).unwrap().matches(&name);
                whole(&one) || whole(&other)
            });
        }
    }
}
