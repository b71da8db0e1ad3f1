//! `Pattern`: a parsed path with wildcards, matched against node paths one component at a time.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use super::escape::escape;
use super::syntax::{self, Parsed};
use crate::error::{Error, ErrorKind};
use crate::path::ZkPath;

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
    /// Names that match one of these patterns.
    Wild(Vec<glob::Pattern>),
}

impl Pattern {
    /// Parses `text`.
    ///
    /// # Errors
    ///
    /// `BadPattern` if `text` is malformed.
    pub fn new(text: impl AsRef<str>) -> Result<Self, Error> {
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
        let mut names = path.components();
        self.components
            .iter()
            .all(|component| names.next().is_some_and(|name| component.matches(name)))
            && names.next().is_none()
    }

    /// Whether nodes below `path` can match.
    pub(crate) fn matches_below(&self, path: &ZkPath) -> bool {
        let mut components = self.components.iter();
        path.components().all(|name| components.next().is_some_and(|one| one.matches(name)))
            && components.next().is_some()
    }

    /// Extends `path`, which matches the first components, by the components up to the next wildcard.
    ///
    /// All matching nodes in its subtree are at or below the result.
    pub(crate) fn extend_to_wildcard(&self, path: ZkPath) -> ZkPath {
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
    pub fn matches_name(&self, level: usize, name: &str) -> bool {
        self.components.get(level).is_some_and(|component| component.matches(name))
    }

    pub(super) fn components(&self) -> &[Component] {
        &self.components
    }
}

impl Component {
    fn new(component: &str) -> Result<Self, String> {
        let Parsed { alternatives, has_braces } = syntax::parse(component)?;
        let names: Option<Vec<String>> = alternatives.iter().map(|one| one.name.clone()).collect();
        let Some(mut names) = names else {
            let patterns = alternatives.iter().map(|one| glob::Pattern::new(&one.glob));
            let patterns: Result<_, _> = patterns.collect();
            return patterns.map(Component::Wild).map_err(|err| err.msg.to_string());
        };
        for name in &names {
            if name.is_empty() {
                return Err("it has an empty component".into());
            }
            // Servers refuse some names, such as `..`.
            ZkPath::new(format!("/{name}")).map_err(|err| reason(&err))?;
        }
        if !has_braces && let Some(name) = names.pop() {
            return Ok(Component::Name(name));
        }
        names.sort();
        names.dedup();
        Ok(Component::Names(names))
    }

    pub(super) fn matches(&self, name: &str) -> bool {
        match self {
            Component::Name(known) => known == name,
            Component::Names(names) => names.iter().any(|known| known == name),
            Component::Wild(patterns) => patterns.iter().any(|pattern| pattern.matches(name)),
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
    rest.split('/').map(Component::new).collect()
}

fn reason(err: &Error) -> String {
    err.detail().map_or_else(|| err.to_string(), str::to_string)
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
    fn from_str(text: &str) -> Result<Self, Error> {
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
    fn into_pattern(self) -> Result<Pattern, Error>;
}

impl IntoPattern for Pattern {
    fn into_pattern(self) -> Result<Pattern, Error> {
        Ok(self)
    }
}

impl IntoPattern for &Pattern {
    fn into_pattern(self) -> Result<Pattern, Error> {
        Ok(self.clone())
    }
}

macro_rules! impl_into_pattern {
    ($($text:ty)*) => {$(
        impl IntoPattern for $text {
            fn into_pattern(self) -> Result<Pattern, Error> {
                Pattern::new(self)
            }
        }
    )*};
}

impl_into_pattern! { &str &&str String &String }

impl IntoPattern for ZkPath {
    fn into_pattern(self) -> Result<Pattern, Error> {
        (&self).into_pattern()
    }
}

impl IntoPattern for &ZkPath {
    fn into_pattern(self) -> Result<Pattern, Error> {
        if self.is_bare_prefix() {
            return Err(bad_pattern(self.as_str(), "it must not end with /".into()));
        }
        let names = self.components().map(|name| Component::Name(name.to_string()));
        Ok(Pattern { text: escape(self).into(), components: names.collect() })
    }
}

#[cfg(test)]
mod tests;
