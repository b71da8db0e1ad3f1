//! Selects the nodes of a `TreeView` by the depth limit and the pattern of its `ViewOptions`.

use super::options::ViewOptions;
use crate::model::ZkPath;
use crate::wildcard::Pattern;

/// The nodes at or below `root` that a view has.
#[derive(Debug)]
pub(super) struct NodeFilter {
    pub(super) root: ZkPath,
    /// The number of components of the deepest nodes.
    max_components: usize,
    pattern: Option<Pattern>,
    /// Whether the descendants of the matches of `pattern` are included.
    has_descendants: bool,
}

impl NodeFilter {
    pub(super) fn new(root: ZkPath, options: &ViewOptions) -> Self {
        let root_components = root.components().count();
        let max_components =
            options.depth.map_or(usize::MAX, |depth| root_components.saturating_add(depth));
        let pattern = options.pattern.clone();
        NodeFilter { root, max_components, pattern, has_descendants: options.has_descendants }
    }

    /// Whether the view has the node at `path`, if it exists.
    pub(super) fn has(&self, path: &ZkPath) -> bool {
        path.is_in(&self.root)
            && path.components().count() <= self.max_components
            && self.pattern.as_ref().is_none_or(|it| it.matches(path) || self.has_subtree(it, path))
    }

    /// Whether the view can have nodes below `path`.
    pub(super) fn has_below(&self, path: &ZkPath) -> bool {
        path.components().count() < self.max_components
            && self
                .pattern
                .as_ref()
                .is_none_or(|it| it.matches_below(path) || self.has_subtree(it, path))
    }

    /// Extends `path` by the names that the pattern spells out next, so that their parents need not be listed.
    pub(super) fn skip_literal_names(&self, path: ZkPath) -> ZkPath {
        match &self.pattern {
            Some(pattern) if pattern.matches_below(&path) => pattern.extend_to_wildcard(path),
            _ => path,
        }
    }

    /// Whether `pattern` selects `path` with all of its descendants.
    fn has_subtree(&self, pattern: &Pattern, path: &ZkPath) -> bool {
        self.has_descendants && pattern.matches_at_or_above(path)
    }
}
