//! `PathFilter`: selects the nodes to which an option of a copy applies.

use std::fmt;
use std::sync::Arc;

use zkcells::ZkPath;

/// A rule that selects nodes by their paths.
///
/// ```
/// use zkcells_data::PathFilter;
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

impl fmt::Debug for PathFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PathFilter")
    }
}
