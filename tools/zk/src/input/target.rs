//! Expands the PATH arguments of `zk`, which may contain wildcards, into one `NodeTarget` per node.
//!
//! A path that is spelled out must exist, so `/app/{a,b}` reports a missing `/app/b`. Only `*`, `?` and `[…]` skip
//! missing nodes. Beside those, each name in braces must have at least one match.

use std::collections::HashSet;

use futures::stream;
use futures::stream::StreamExt as _;
use zkcells::wildcard::{IntoPattern as _, Pattern};
use zkcells::{Conn, Error, ErrorKind, Failed, ZkPath};

use crate::context::{Context, Missing};
use crate::term::describe::printable;
use crate::term::names;

/// How many patterns are resolved at the same time.
const MAX_CONCURRENT_PATTERNS: usize = 16;

/// A node that the command line names or matches.
#[derive(Clone, Debug)]
pub(crate) struct NodeTarget {
    pub(crate) path: ZkPath,
    /// Whether the node is known to exist, because a pattern matched it.
    pub(crate) is_found: bool,
    /// Whether it is an error if the node is missing.
    pub(crate) missing: Missing,
}

impl NodeTarget {
    /// A node that a request has just found. It is not an error if it is deleted in the meantime.
    pub(crate) fn found(path: ZkPath) -> Self {
        NodeTarget { path, is_found: true, missing: Missing::Ignore }
    }
}

/// Removes trailing slashes from a path.
pub(crate) fn trimmed(text: &str) -> &str {
    match text.trim_end_matches('/') {
        "" if !text.is_empty() => "/",
        trimmed => trimmed,
    }
}

/// Returns the number of components in a path or pattern. Wildcards never match a `/`, so all matches have this depth.
pub(crate) fn depth(text: &str) -> usize {
    text.split('/').filter(|component| !component.is_empty()).count()
}

/// Returns the one path that `text` names. The node need not exist.
///
/// Every argument that takes no pattern goes through here. Escapes are accepted as `zk` prints them. A wildcard is
/// the error `BadPattern`, because it would otherwise become part of a name.
pub(crate) fn literal(text: &str) -> Result<ZkPath, Error> {
    let text = trimmed(text);
    ZkPath::new(text).map_err(|err| err.at(text.escape_debug().to_string()))?;
    pattern(text)?.literal_path().ok_or_else(|| {
        let why = "wildcards are not allowed here; name one node, or use --literal if * ? [ { are part of its name";
        Error::new("", text, ErrorKind::BadPattern).with_detail(why)
    })
}

/// Whether `text` has a backslash before a letter, as in `DOMAIN\user`. `zk` prints no such escape.
fn escapes_a_letter(text: &str) -> bool {
    let mut rest = text.chars();
    while let Some(c) = rest.next() {
        if c == '\\' && rest.next().is_some_and(char::is_alphanumeric) {
            return true;
        }
    }
    false
}

/// Parses a pattern. Without wildcards, the error is about a bad path, not a bad pattern.
pub(crate) fn pattern(text: &str) -> Result<Pattern, Error> {
    if names::are_literal() {
        return ZkPath::new(text)?.into_pattern();
    }
    if escapes_a_letter(text) {
        let why = r"a backslash before a letter or digit is ambiguous; write \\ or use --literal if it is part of the name";
        return Err(Error::new("", text, ErrorKind::BadPattern).with_detail(why));
    }
    Pattern::new(text).map_err(|err| {
        if text.contains(['*', '?', '[', '{', '\\']) {
            err
        } else {
            ZkPath::new(text).err().unwrap_or(err)
        }
    })
}

/// Returns the nodes that `nodes` name or match, in that order.
///
/// Reports bad paths, patterns without a match, missing names in braces, and cells that did not respond.
pub(crate) async fn resolve(context: &mut Context, nodes: &PathArgs) -> Vec<NodeTarget> {
    let conn = context.conn.clone();
    let mut reported = HashSet::new();
    let report = |context: &mut Context, _: &Pattern, prefix: ZkPath, err: Error| {
        // An unreachable cell fails for every pattern, but is reported only once.
        if reported.insert(prefix) {
            context.report(err);
        }
    };
    resolve_with(context, &*conn, nodes, report).await
}

/// Like [`resolve`], but returns the errors of the missing names in braces, and of what could not be searched.
pub(crate) async fn resolve_all(
    context: &mut Context,
    nodes: &PathArgs,
) -> (Vec<NodeTarget>, Vec<Error>) {
    let conn = context.conn.clone();
    resolve_all_on(context, &*conn, nodes).await
}

/// Like [`resolve_all`], on `conn`.
pub(crate) async fn resolve_all_on(
    context: &mut Context,
    conn: &dyn Conn,
    nodes: &PathArgs,
) -> (Vec<NodeTarget>, Vec<Error>) {
    let mut failures: Vec<Error> = Vec::new();
    let add = |_: &mut Context, _: &Pattern, prefix: ZkPath, err: Error| {
        if !failures.iter().any(|known| known.path() == prefix.as_str()) {
            failures.push(err);
        }
    };
    let targets = resolve_with(context, conn, nodes, add).await;
    (targets, failures)
}

/// Like [`resolve`], on `conn`, but `on_failed` gets the errors of the missing names in braces, and of what could not be searched.
pub(crate) async fn resolve_with(
    context: &mut Context,
    conn: &dyn Conn,
    nodes: &PathArgs,
    mut on_failed: impl FnMut(&mut Context, &Pattern, ZkPath, Error),
) -> Vec<NodeTarget> {
    let missing = if nodes.force { Missing::Ignore } else { Missing::Report };
    let mut patterns = Vec::new();
    for text in &nodes.paths {
        match pattern(trimmed(text)) {
            Ok(pattern) => patterns.push(pattern.without_repeated_cell(conn).await),
            Err(err) => context.report_as_typed(err),
        }
    }
    context.expect_cells(&patterns);
    let searches: Vec<_> =
        patterns.iter().map(|pattern| zkcells::internal::expand(conn, pattern)).collect();
    let results: Vec<_> = stream::iter(searches).buffered(MAX_CONCURRENT_PATTERNS).collect().await;

    let mut targets = Vec::new();
    for (pattern, matches) in patterns.iter().zip(results) {
        if matches.found.is_empty() && matches.failed.is_empty() && missing == Missing::Report {
            let err = Error::new("", pattern.as_str(), ErrorKind::NoNode);
            context.report_as_typed(err.with_detail(nothing_matches(pattern)));
        } else if missing == Missing::Report {
            for path in missing_names(pattern, &matches.found, &matches.failed) {
                let err = Error::new("", &path, ErrorKind::NoNode);
                on_failed(context, pattern, path, err);
            }
            let unsearched = matches.failed.iter().map(|it| it.prefix.as_str());
            for (prefix, err) in unmatched_names(pattern, &matches.found, unsearched) {
                on_failed(context, pattern, prefix, err);
            }
        }
        if matches.searched > 0 {
            context.count_success();
        }
        for Failed { prefix, error, .. } in matches.failed {
            let err = error.at(&prefix);
            on_failed(context, pattern, prefix, err);
        }
        let named: HashSet<_> = named_below(pattern, ZkPath::root()).into_iter().collect();
        targets.extend(matches.found.into_iter().map(|path| {
            if named.contains(&path) {
                NodeTarget { path, is_found: !pattern.is_literal(), missing }
            } else {
                NodeTarget::found(path)
            }
        }));
    }
    targets
}

/// Returns the paths that continue `top` with spelled-out names, to the end of `pattern`.
pub(crate) fn named_below(pattern: &Pattern, top: ZkPath) -> Vec<ZkPath> {
    let levels = top.components().count()..depth(pattern.as_str());
    let mut paths = vec![top];
    for names in levels.map(|level| pattern.names_at(level)) {
        paths = paths.iter().flat_map(|path| names.iter().map(|name| path.child(name))).collect();
    }
    paths
}

/// Returns the paths that `pattern` spells out, and that its search has neither `found` nor `failed` to check.
pub(crate) fn missing_names(pattern: &Pattern, found: &[ZkPath], failed: &[Failed]) -> Vec<ZkPath> {
    let mut named = named_below(pattern, ZkPath::root());
    let found: HashSet<_> = found.iter().collect();
    named.retain(|path| !found.contains(path) && !failed.iter().any(|it| path.is_in(&it.prefix)));
    named
}

/// Returns an error for each name of a pattern such as `/zk/*/{a,b}` that none of its matches has, with the pattern up
/// to that name. A name that may be in one of the `unsearched` subtrees is accepted.
pub(crate) fn unmatched_names<'a>(
    pattern: &Pattern,
    found: &'a [ZkPath],
    unsearched: impl Iterator<Item = &'a str>,
) -> Vec<(ZkPath, Error)> {
    if found.is_empty() || !named_below(pattern, ZkPath::root()).is_empty() {
        return Vec::new();
    }
    let names = |path: &'a str| path.split('/').filter(|name| !name.is_empty());
    let unsearched: Vec<_> = unsearched.collect();
    let known_levels = unsearched.iter().map(|path| names(path).count()).min();
    let paths = found.iter().map(ZkPath::as_str).chain(unsearched);
    let seen: HashSet<_> = paths.flat_map(|path| names(path).enumerate()).collect();
    let mut above = ZkPath::root();
    let mut unmatched = Vec::new();
    let components = pattern.as_str().split('/').skip(1).take(known_levels.unwrap_or(usize::MAX));
    for (level, component) in components.enumerate() {
        for name in pattern.names_at(level) {
            if !seen.contains(&(level, name.as_str())) {
                let why = format!(
                    "nothing matches for {} in {}",
                    printable(name),
                    printable(pattern.as_str())
                );
                unmatched
                    .push((above.child(name), Error::from(ErrorKind::NoNode).with_detail(why)));
            }
        }
        above = above.child(component);
    }
    unmatched
}

/// Returns the message for a pattern without a match. Brackets and braces may have been meant as plain text.
fn nothing_matches(pattern: &Pattern) -> &'static str {
    if pattern.as_str().contains(['[', '{', '\\']) {
        "nothing matches; use --literal if [ { \\ are part of the name"
    } else {
        "nothing matches"
    }
}

/// The nodes that a subcommand reads or deletes.
#[derive(Debug, clap::Args)]
pub(crate) struct PathArgs {
    /// Ignore missing nodes
    #[arg(short = 'f')]
    pub(crate) force: bool,
    /// Node paths; wildcards are allowed
    #[arg(required = true, value_name = "PATH")]
    pub(crate) paths: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailing_slashes_are_ignored() {
        for (given, expected) in
            [("/zk/nyc/", "/zk/nyc"), ("/zk//", "/zk"), ("/", "/"), ("//", "/"), ("", "")]
        {
            assert_eq!(trimmed(given), expected);
        }
    }

    #[test]
    fn literal_accepts_wildcard_characters_only_as_they_are_printed() {
        let names = [
            "a*",
            "a?b",
            "[::1]:2181",
            "{id}",
            r"A\b*",
            "*[",
            r"DOMAIN\user",
            "it's a",
            "a",
            "[a]",
        ];
        for node in names.map(|name| format!("/zk/nyc/{name}")) {
            if node.contains(['*', '?', '[', '{', '\\']) {
                assert_eq!(literal(&node).unwrap_err().kind(), ErrorKind::BadPattern);
            } else {
                assert_eq!(literal(&node).unwrap(), *node);
            }
            assert_eq!(literal(&names::display_name(&node)).unwrap(), *node);
        }
        assert_eq!(literal(r"/zk/nyc/a\*/").unwrap(), "/zk/nyc/a*");
    }
}
