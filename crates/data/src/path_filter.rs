//! `PathFilter`: selects the nodes to which an option of a copy applies.

use std::fmt;
use std::sync::Arc;

use zkcells::ZkPath;
use zkcells::wildcard::Pattern;

/// A rule that selects nodes by their paths: a [`Pattern`], or any function.
///
/// ```
/// use zkcells::wildcard::Pattern;
/// use zkcells_data::PathFilter;
/// let locks = PathFilter::from(Pattern::new("/app/locks/*")?);
/// assert!(locks.matches(&"/app/locks/backup".parse()?));
/// let epochs = PathFilter::new(|path| path.name() == "epoch");
/// assert!(epochs.matches(&"/app/epoch".parse()?));
/// # Ok::<(), zkcells::Error>(())
/// ```
#[derive(Clone)]
pub struct PathFilter(Arc<dyn Fn(&ZkPath) -> bool + Send + Sync>);

impl PathFilter {
    /// Selects the paths for which `matches` returns `true`.
    pub fn new(matches: impl Fn(&ZkPath) -> bool + Send + Sync + 'static) -> Self {
        PathFilter(Arc::new(matches))
    }

    /// Whether `path` is selected.
    pub fn matches(&self, path: &ZkPath) -> bool {
        (self.0)(path)
    }
}

impl From<Pattern> for PathFilter {
    fn from(pattern: Pattern) -> Self {
        PathFilter::new(move |path| pattern.matches(path))
    }
}

impl fmt::Debug for PathFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PathFilter")
    }
}
