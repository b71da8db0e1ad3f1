//! Validated names: `ZkPath` for node paths and `CellName` for cells. `Rebase` maps paths between subtrees.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use super::error::{Error, Result};
use super::error_kind::ErrorKind;

/// A valid absolute path, for example `/zk/nyc/vt/tablets`.
///
/// ZooKeeper's rules apply: a path starts with `/`, and has no empty, `.` or `..` component, no slash at the
/// end, and no character that servers reject (control characters, private use, anything above U+FFFF). Nothing
/// is normalized or decoded.
///
/// ```
/// use zkcells::ZkPath;
/// let path = ZkPath::new("/zk/nyc/motd")?;
/// assert_eq!(path.name(), "motd");
/// assert_eq!(path.parent().unwrap().as_str(), "/zk/nyc");
/// assert!(ZkPath::new("/zk//motd").is_err());
/// # Ok::<(), zkcells::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ZkPath(Arc<str>);

impl ZkPath {
    /// Parses `text`.
    ///
    /// # Errors
    ///
    /// `BadPath` with the text and the reason.
    pub fn new(text: impl AsRef<str>) -> Result<Self> {
        let text = text.as_ref();
        match why_not_a_path(text) {
            None => Ok(ZkPath(text.into())),
            Some(why) => Err(bad_path(text, why)),
        }
    }

    /// Parses the path of a sequential create, which may end in `/`. Then the number is the whole
    /// name.
    ///
    /// ```
    /// use zkcells::ZkPath;
    /// assert!(ZkPath::sequence_prefix("/queue/").is_ok_and(|path| path.is_bare_prefix()));
    /// ```
    ///
    /// # Errors
    ///
    /// `BadPath` with the text and the reason.
    pub fn sequence_prefix(text: impl AsRef<str>) -> Result<Self> {
        let text = text.as_ref();
        let stem = text.strip_suffix('/').filter(|stem| stem.len() > 1).unwrap_or(text);
        match why_not_a_path(stem) {
            None => Ok(ZkPath(text.into())),
            Some(why) => Err(bad_path(text, why)),
        }
    }

    /// The path `/`.
    pub fn root() -> Self {
        ZkPath("/".into())
    }

    /// The path as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this is `/`.
    pub fn is_root(&self) -> bool {
        &*self.0 == "/"
    }

    /// Whether this is a [`sequence_prefix`](Self::sequence_prefix) that ends in a slash. Only
    /// sequential creates accept it.
    pub fn is_bare_prefix(&self) -> bool {
        self.0.len() > 1 && self.0.ends_with('/')
    }

    /// The parent; `None` for `/`.
    pub fn parent(&self) -> Option<ZkPath> {
        if self.is_root() {
            return None;
        }
        match self.0.rfind('/') {
            None | Some(0) => Some(Self::root()),
            Some(slash) => Some(ZkPath(self.0[..slash].into())),
        }
    }

    /// The last component; empty for `/`.
    pub fn name(&self) -> &str {
        self.0.rsplit('/').next().unwrap_or_default()
    }

    /// The components in order; none for `/`.
    pub fn components(&self) -> impl DoubleEndedIterator<Item = &str> {
        // Unlike `'/'`, this pattern needs no setup, which would take longer than the search in a short name.
        self.0.split(['/']).filter(|component| !component.is_empty())
    }

    /// Appends one or more components.
    ///
    /// # Errors
    ///
    /// `BadPath` if the result is not a valid path.
    pub fn join(&self, relative: impl AsRef<str>) -> Result<ZkPath> {
        ZkPath::new(self.concat(relative.as_ref()))
    }

    /// Appends a `name` that a server has listed, or that is a literal. For any other text, use [`join`](Self::join).
    ///
    /// The name is not checked. If it is empty, `.` or `..`, or has a `/`, the result is invalid or names another node.
    #[doc(hidden)] // Shared with the tools. It can make an invalid path.
    pub fn child(&self, name: &str) -> ZkPath {
        ZkPath(self.concat(name).into())
    }

    fn concat(&self, relative: &str) -> String {
        let separator = if self.0.ends_with('/') { "" } else { "/" };
        [self.as_str(), separator, relative].concat()
    }

    /// Whether this is `ancestor` or lies below it: `/a/b` is in `/a`, `/ab` is not.
    pub fn is_in(&self, ancestor: &ZkPath) -> bool {
        strip_ancestor(&self.0, &ancestor.0).is_some()
    }
}

/// The part of `path` below `ancestor`: empty, or text that starts with a slash.
fn strip_ancestor<'a>(path: &'a str, ancestor: &str) -> Option<&'a str> {
    if ancestor == "/" {
        return Some(if path == "/" { "" } else { path });
    }
    path.strip_prefix(ancestor).filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn bad_path(text: &str, why: impl Into<String>) -> Error {
    let shown: String = text.escape_debug().take(200).collect();
    Error::new("path", shown, ErrorKind::BadPath).with_detail(why)
}

fn why_not_a_path(text: &str) -> Option<String> {
    if is_plain_path(text.as_bytes()) {
        return None;
    }
    if text.is_empty() {
        return Some("it is empty; expected /zk/<cell>/…".into());
    }
    let Some(rest) = text.strip_prefix('/') else {
        return Some("it must start with /".into());
    };
    if rest.is_empty() {
        return None;
    }
    for component in rest.split('/') {
        match component {
            "" if text.ends_with('/') => return Some("it must not end with /".into()),
            "" => return Some("it has an empty component (two slashes in a row)".into()),
            "." | ".." => return Some(format!("{component} is not a name in ZooKeeper")),
            _ => {}
        }
    }
    text.chars()
        .find(|c| is_forbidden(*c))
        .map(|c| format!("ZooKeeper does not allow the character U+{:04X}", u32::from(c)))
}

/// Whether `text` is a path of printable ASCII in which no name is empty or starts with a dot, as nearly all paths are.
///
/// Each call checks its path, so this has no branches in its loop.
fn is_plain_path(text: &[u8]) -> bool {
    let [b'/', rest @ ..] = text else { return false };
    let is_odd = |(before, byte): (&u8, &u8)| {
        !matches!(byte, b' '..=b'~') | ((*before == b'/') & matches!(byte, b'/' | b'.'))
    };
    !text.ends_with(b"/") && !text.iter().zip(rest).fold(false, |found, pair| found | is_odd(pair))
}

fn is_forbidden(c: char) -> bool {
    matches!(c,
        '\u{0}'..='\u{1f}' | '\u{7f}'..='\u{9f}' | '\u{e000}'..='\u{f8ff}'
        | '\u{fff0}'..='\u{ffff}' | '\u{10000}'..)
}

impl fmt::Display for ZkPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for ZkPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

impl AsRef<str> for ZkPath {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

/// Maps with paths as keys can be searched by text.
impl Borrow<str> for ZkPath {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl PartialEq<str> for ZkPath {
    fn eq(&self, text: &str) -> bool {
        &*self.0 == text
    }
}

impl PartialEq<&str> for ZkPath {
    fn eq(&self, text: &&str) -> bool {
        &*self.0 == *text
    }
}

impl From<ZkPath> for Arc<str> {
    fn from(path: ZkPath) -> Self {
        path.0
    }
}

impl From<&ZkPath> for Arc<str> {
    fn from(path: &ZkPath) -> Self {
        path.0.clone()
    }
}

/// A value that converts to a path, such as a string literal. It is validated when it is used.
///
/// Implemented for `&str`, `String`, [`ZkPath`] and references to them. Do not implement it
/// elsewhere.
pub trait IntoPath: Sized {
    /// Converts to a path.
    ///
    /// # Errors
    ///
    /// `BadPath` with the text and the reason.
    fn into_path(self) -> Result<ZkPath> {
        let path = self.into_sequence_prefix()?;
        if path.is_bare_prefix() { ZkPath::new(path) } else { Ok(path) }
    }

    /// Converts to the path of a sequential create, which may end in a slash.
    ///
    /// # Errors
    ///
    /// `BadPath` with the text and the reason.
    fn into_sequence_prefix(self) -> Result<ZkPath>;
}

macro_rules! texts_are_paths {
    ($($text:ty)*) => {$(
        impl IntoPath for $text {
            fn into_sequence_prefix(self) -> Result<ZkPath> {
                ZkPath::sequence_prefix(self)
            }
        }
    )*};
}

texts_are_paths! { &str &&str String &String }

impl IntoPath for ZkPath {
    fn into_sequence_prefix(self) -> Result<ZkPath> {
        Ok(self)
    }
}

impl IntoPath for &ZkPath {
    fn into_sequence_prefix(self) -> Result<ZkPath> {
        Ok(self.clone())
    }
}

/// Maps paths below one node to paths below another, for mounts, chroots and `local`.
///
/// ```
/// use zkcells::internal::Rebase;
/// use zkcells::ZkPath;
/// let mount = Rebase::new(ZkPath::new("/zk/nyc")?, ZkPath::new("/app")?);
/// let inner = mount.apply(&ZkPath::new("/zk/nyc/motd")?).unwrap();
/// assert_eq!(inner.as_str(), "/app/motd");
/// assert_eq!(mount.inverse().apply(&inner).unwrap().as_str(), "/zk/nyc/motd");
/// # Ok::<(), zkcells::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rebase {
    from: ZkPath,
    to: ZkPath,
}

impl Rebase {
    /// A mapping from `from` and everything below it to `to`.
    pub fn new(from: ZkPath, to: ZkPath) -> Self {
        Rebase { from, to }
    }

    /// The inverse mapping.
    #[must_use]
    pub fn inverse(&self) -> Self {
        Rebase { from: self.to.clone(), to: self.from.clone() }
    }

    /// The source.
    pub fn from(&self) -> &ZkPath {
        &self.from
    }

    /// The target.
    pub fn to(&self) -> &ZkPath {
        &self.to
    }

    /// Whether source and target are the same.
    pub(crate) fn is_identity(&self) -> bool {
        self.from == self.to
    }

    /// Maps `path`. Returns `None` if it is not at or below the source.
    pub fn apply(&self, path: &ZkPath) -> Option<ZkPath> {
        if self.from == self.to {
            return path.is_in(&self.from).then(|| path.clone());
        }
        let rest = strip_ancestor(&path.0, &self.from.0)?;
        Some(match (self.to.is_root(), rest.is_empty()) {
            (true, true) => ZkPath::root(),
            (true, false) => ZkPath(rest.into()),
            (false, true) => self.to.clone(),
            (false, false) => ZkPath([self.to.as_str(), rest].concat().into()),
        })
    }
}

/// The name of a cell, for example `nyc` or `us-east-1`.
///
/// It has lower-case letters, digits, `_` and `-`, and starts and ends with a letter or digit. It cannot end in
/// `-global`, because the configuration uses that suffix for a site's own address of the global cell. `local` is an
/// alias for the cell of this process, and `global` names the cell for all sites.
///
/// ```
/// use zkcells::CellName;
/// assert!(CellName::new("us-east-1").is_ok());
/// assert!(CellName::new("NYC").is_err());
/// ```
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CellName(Arc<str>);

impl CellName {
    /// Parses `text`.
    ///
    /// # Errors
    ///
    /// `UnknownCell` with the text and the reason.
    pub fn new(text: impl AsRef<str>) -> Result<Self> {
        let text = text.as_ref();
        let plain = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit();
        let why = match text.as_bytes() {
            [] => "the name is empty; expected /zk/<cell>/…".to_string(),
            [first, .., last] if !plain(*first) || !plain(*last) => {
                "a cell's name starts and ends with a-z or 0-9".to_string()
            }
            bytes if !bytes.iter().all(|c| plain(*c) || matches!(c, b'-' | b'_')) => {
                "a cell's name has a-z, 0-9, - and _ only".to_string()
            }
            [only] if !plain(*only) => "a cell's name starts with a-z or 0-9".to_string(),
            _ if text.ends_with("-global") => {
                format!("{text} is a site's own view of the global cell; use /zk/global/…")
            }
            _ => return Ok(CellName(text.into())),
        };
        let shown: String = text.escape_debug().take(80).collect();
        Err(Error::new("cell", format!("\"{shown}\""), ErrorKind::UnknownCell).with_detail(why))
    }

    /// The alias of the cell in which this process runs.
    pub fn local() -> Self {
        CellName("local".into())
    }

    /// The name of the cell for all sites.
    pub fn global() -> Self {
        CellName("global".into())
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this is the alias `local`.
    pub fn is_local(&self) -> bool {
        &*self.0 == "local"
    }

    /// Whether this is the name `global`.
    pub fn is_global(&self) -> bool {
        &*self.0 == "global"
    }
}

impl fmt::Display for CellName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for CellName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

impl AsRef<str> for CellName {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_zookeepers() {
        for good in ["/", "/a", "/a/b", "/a.b/..c", "/\u{a0}", "/ü", "/a b"] {
            assert!(ZkPath::new(good).is_ok(), "{good:?}");
        }
        for bad in [
            "",
            "a",
            "a/b",
            "/a/",
            "//",
            "/a//b",
            "/.",
            "/a/../b",
            "/a\0",
            "/\u{1}",
            "/\u{7f}",
            "/\u{9f}",
            "/\u{e000}",
            "/\u{f8ff}",
            "/\u{fff0}",
            "/\u{ffff}",
            "/😀",
        ] {
            let err = ZkPath::new(bad).unwrap_err();
            assert_eq!(err.kind(), ErrorKind::BadPath, "{bad:?}");
        }
    }

    #[test]
    fn a_bad_path_reports_the_reason() {
        let line = |text: &str| ZkPath::new(text).unwrap_err().to_string();
        assert_eq!(line("zk/nyc"), "path zk/nyc: bad path: it must start with /");
        assert_eq!(line("/zk/nyc/"), "path /zk/nyc/: bad path: it must not end with /");
        assert_eq!(
            line("/a\u{7}"),
            "path /a\\u{7}: bad path: ZooKeeper does not allow the character U+0007"
        );
    }

    #[test]
    fn only_a_sequence_prefix_ends_in_a_slash() {
        let prefix = ZkPath::sequence_prefix("/queue/").unwrap();
        assert!(prefix.is_bare_prefix());
        assert!((&prefix).into_path().is_err());
        assert!(ZkPath::sequence_prefix("/queue//").is_err());
        assert!(ZkPath::sequence_prefix("//").is_err());
        assert!(ZkPath::sequence_prefix("/").unwrap().is_root());
    }

    #[test]
    fn parents_and_names() {
        let path = ZkPath::new("/a/b").unwrap();
        assert_eq!((path.name(), path.parent().unwrap().as_str()), ("b", "/a"));
        assert!(path.parent().unwrap().parent().unwrap().is_root());
        assert_eq!(ZkPath::root().parent(), None);
        assert_eq!(path.components().collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(ZkPath::root().join("x/y").unwrap().as_str(), "/x/y");
    }

    #[test]
    fn a_rebase_moves_whole_components_only() {
        let path = |text| ZkPath::new(text).unwrap();
        let cases = [
            ("/a", "/b", "/a/x", Some("/b/x")),
            ("/a", "/b", "/ab", None),
            ("/a", "/", "/a/x", Some("/x")),
            ("/a", "/", "/a", Some("/")),
            ("/", "/b", "/x", Some("/b/x")),
            ("/", "/b", "/", Some("/b")),
            ("/", "/", "/x", Some("/x")),
            ("/a", "/a", "/b", None),
        ];
        for (from, to, given, expected) in cases {
            let rebase = Rebase::new(path(from), path(to));
            let got = rebase.apply(&path(given));
            assert_eq!(got, expected.map(path), "{from} to {to}: {given}");
        }
        let mount = Rebase::new(path("/zk/nyc"), path("/"));
        let prefix = ZkPath::sequence_prefix("/zk/nyc/").unwrap();
        assert_eq!(mount.apply(&prefix).unwrap().as_str(), "/");
    }

    #[test]
    fn cell_names() {
        for good in ["nyc", "us-east-1", "a", "1", "a_b", "local", "global"] {
            assert!(CellName::new(good).is_ok(), "{good}");
        }
        for bad in ["", "-", "-a", "a-", "_a", "NYC", "nyc:_zkocc", "nyc-global", "a/b", "ü", "a b"]
        {
            assert_eq!(CellName::new(bad).unwrap_err().kind(), ErrorKind::UnknownCell, "{bad}");
        }
    }
}
