//! Chooses node names that the other contenders of a lock can see.
//!
//! This crate recognizes the node names of all supported libraries. Kazoo and Curator recognize only their own,
//! and acquire the lock even while another library holds it. So a contender checks each listing of its queue.
//! If a contender there cannot see its node, it queues again with that contender's names. An empty queue does
//! not show who uses it.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::warn;

use super::layout::Layout;
use super::node_names::{self, ContenderName, LockRole, distance};
use super::sequence_reset::is_ordered;
use crate::model::ZkPath;

/// The names of one kind of lock in one library.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    Of(Layout),
    /// Curator's read-write lock, which ignores the nodes of its mutex.
    CuratorReadWrite,
}

impl Style {
    fn of(name: &ContenderName<'_>) -> Style {
        match (name.names, name.role) {
            (Layout::Curator, LockRole::Reader | LockRole::Writer) => Style::CuratorReadWrite,
            (names, _) => Style::Of(names),
        }
    }

    /// The distinct styles of `contenders`, sorted by library.
    fn all_of<'a>(contenders: impl Iterator<Item = ContenderName<'a>>) -> Vec<Style> {
        let mut styles = Vec::new();
        for style in contenders.map(|name| Style::of(&name)) {
            if !styles.contains(&style) {
                styles.push(style);
            }
        }
        styles.sort_by_key(Style::to_string);
        styles
    }

    fn names(self) -> Layout {
        match self {
            Style::Of(names) => names,
            Style::CuratorReadWrite => Layout::Curator,
        }
    }

    /// Whether a contender with this style waits for nodes with the style `other`.
    ///
    /// The names of Vitess and zksync are the defaults of this crate, so they count as seeing all others.
    fn sees(self, other: Style) -> bool {
        match self {
            Style::Of(Layout::Vitess | Layout::Zksync) => true,
            Style::Of(Layout::Curator) => other == self || other == Style::Of(Layout::Vitess),
            _ => other == self,
        }
    }

    /// The name of a node without its number. `None` if this kind of lock has no such `role`.
    fn stem(self, role: LockRole, id: &str) -> Option<String> {
        let role = match (self, role) {
            (Style::Of(Layout::Curator), LockRole::Reader | LockRole::Writer) => return None,
            (Style::CuratorReadWrite, LockRole::Lock) => LockRole::Writer,
            _ => role,
        };
        node_names::stem(self.names(), role, id)
    }
}

impl fmt::Display for Style {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Style::Of(names) => f.write_str(names.name()),
            Style::CuratorReadWrite => f.write_str("curator (read-write)"),
        }
    }
}

fn listed(styles: &[Style]) -> String {
    let names: Vec<String> = styles.iter().map(Style::to_string).collect();
    match names.split_last() {
        Some((last, rest)) if !rest.is_empty() => format!("{} and {last}", rest.join(", ")),
        _ => names.concat(),
    }
}

/// Returns a warning if one of the contenders with these `names` cannot see another one, or has an unknown name.
pub fn mixed_names_warning<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    let mut contenders = Vec::new();
    let mut unknown = None;
    for name in names {
        match ContenderName::of_contender(name) {
            Some(parsed) => contenders.push(parsed),
            None => unknown = unknown.or(Some(name)),
        }
    }
    if let Some(name) = unknown.filter(|_| !contenders.is_empty()) {
        return Some(format!(
            "the contender {} has an unknown name; its client may ignore the others, so there can be two \
             holders; use the same names in all clients",
            name.escape_debug()
        ));
    }
    if contenders.iter().filter(|name| !is_ordered(name.sequence)).count() > 1 {
        let warning = "the sequence numbers are used up, so several clients of other libraries can hold the lock; \
                       delete the directory and create it again while it is not in use";
        return Some(warning.into());
    }
    let styles = Style::all_of(contenders.into_iter());
    let blind = styles.iter().find(|one| !styles.iter().all(|other| one.sees(*other)))?;
    Some(format!(
        "the contenders mix the names of {}; by default {blind} ignores the others, so there can be two \
         holders; use the same names in all clients",
        listed(&styles)
    ))
}

/// What a contender does after it has checked the names in its queue.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Stay,
    /// Delete the node, and create one with the adopted names.
    QueueAgain,
    /// Leave the queue, for this reason.
    Refuse(String),
}

/// The names that a lock uses for its nodes. Clones share adopted names.
#[derive(Clone, Debug)]
pub(crate) struct NameChoice {
    configured: Layout,
    may_adopt: bool,
    state: Arc<Mutex<NameChoiceState>>,
}

#[derive(Debug, Default)]
struct NameChoiceState {
    /// Kept for later acquires, which may find the queue empty.
    adopted: Option<Style>,
    /// The warnings so far. Each is logged once.
    warnings: Vec<String>,
}

impl NameChoice {
    /// Uses `names` until the queue shows contenders that cannot see them.
    pub(crate) fn by_default(names: Layout) -> Self {
        NameChoice { configured: names, may_adopt: true, state: Arc::default() }
    }

    /// Always uses `names`.
    pub(crate) fn fixed(names: Layout) -> Self {
        NameChoice { may_adopt: false, ..NameChoice::by_default(names) }
    }

    /// Always uses `layout`, unless it is `Native`, which means [`by_default`](Self::by_default) with `default`.
    pub(crate) fn chosen(layout: Layout, default: Layout) -> Self {
        if layout == Layout::Native { Self::by_default(default) } else { Self::fixed(layout) }
    }

    /// The names that were given to the constructor.
    pub(crate) fn configured(&self) -> Layout {
        self.configured
    }

    /// The names of the next node.
    pub(crate) fn current(&self) -> Layout {
        self.state.lock().adopted.map_or(self.configured, Style::names)
    }

    /// The name of the next node without its number. `None` if these names have no read-write lock.
    pub(crate) fn stem(&self, role: LockRole, id: &str) -> Option<String> {
        match self.state.lock().adopted {
            Some(style) => style.stem(role, id),
            None => node_names::stem(self.configured, role, id),
        }
    }

    /// Checks that the contenders among `children` of `dir` can see this client's node `own`.
    pub(crate) fn check(
        &self,
        dir: &ZkPath,
        children: &[String],
        own: &str,
        role: LockRole,
    ) -> Verdict {
        let Some(mine) = ContenderName::of_contender(own) else { return Verdict::Stay };
        let others = children.iter().filter(|name| *name != own);
        let others: Vec<_> = others.filter_map(|name| ContenderName::of_contender(name)).collect();
        let own_style = Style::of(&mine);
        let styles = Style::all_of(others.iter().copied());
        let is_seen_by_all = |style: Style| styles.iter().all(|other| other.sees(style));
        if self.may_adopt && !is_seen_by_all(own_style) {
            let fits = |style: &&Style| is_seen_by_all(**style) && style.stem(role, "").is_some();
            let Some(style) = styles.iter().find(fits) else {
                return Verdict::Refuse(refusal(&styles, role));
            };
            let name = style.names().name();
            let mut warning = format!(
                "using the names of {name}, as other contenders do; always choose the {name} layout, \
                 because an empty queue does not show these names"
            );
            if role == LockRole::Reader && style.names() == Layout::Kazoo {
                warning
                    .push_str("; Kazoo's `WriteLock` waits for readers, but its `Lock` does not");
            }
            self.warn_once(dir, warning);
            self.state.lock().adopted = Some(*style);
            return Verdict::QueueAgain;
        }
        // Clients of zksync need their own names, too. But a later contender with these names is usually an
        // `RwLock` of this crate, to which a waiter must not lose its turn.
        let zksync = Style::Of(Layout::Zksync);
        let is_zksync_ahead = others.iter().any(|other| {
            other.names == Layout::Zksync && distance(other.sequence, mine.sequence) > 0
        });
        if self.may_adopt && own_style != zksync && is_zksync_ahead && is_seen_by_all(zksync) {
            self.state.lock().adopted = Some(zksync);
            return Verdict::QueueAgain;
        }
        // Contenders of this crate have a number without an order for a moment, too, before they leave.
        let has_turn = |name: &&str| {
            ContenderName::of_contender(name).is_some_and(|it| is_ordered(it.sequence))
        };
        if let Some(warning) =
            mixed_names_warning(children.iter().map(String::as_str).filter(has_turn))
        {
            self.warn_once(dir, warning);
        }
        Verdict::Stay
    }

    fn warn_once(&self, dir: &ZkPath, warning: String) {
        let mut state = self.state.lock();
        if state.warnings.contains(&warning) {
            return;
        }
        state.warnings.push(warning.clone());
        drop(state);
        warn!(target: "zkcells::recipes", path = dir.as_str(), warning, "lock names differ");
    }
}

/// Explains why no name is visible to all contenders with `styles`.
fn refusal(styles: &[Style], role: LockRole) -> String {
    let (kind, advice) = match role {
        LockRole::Lock => ("lock", "choose a layout"),
        LockRole::Reader | LockRole::Writer => {
            ("read-write lock", "take a plain lock, or choose a layout")
        }
    };
    format!(
        "the contenders use the names of {}, and no name of a {kind} is visible to all of them; {advice} explicitly",
        listed(styles)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_a_contender_ignores_count_as_mixed() {
        let is_mixed = |stems: [&str; 2]| {
            let names = stems.map(|stem| format!("{stem}0000000001"));
            mixed_names_warning(names.iter().map(String::as_str)).is_some()
        };
        assert!(is_mixed(["lock-", "a__lock__"]));
        assert!(is_mixed(["_c_a-lock-", "_c_a-__WRIT__"]));
        assert!(is_mixed(["_c_a-lock-", "_c_a-latch-"]));
        assert!(is_mixed(["lock-", ""]) && is_mixed(["lock-", "n_"]));
        assert!(!is_mixed(["n_", "m_"]));
        assert!(!is_mixed(["lock-", "_c_a-lock-"]));
        assert!(!is_mixed(["lock-", "_c_a-read-"]));
        assert!(!is_mixed(["a__lock__", "a__rlock__"]));
    }
}
