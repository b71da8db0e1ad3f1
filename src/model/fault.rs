//! Types for fault injection in tests: `OpKind` and `Target` select requests, `FaultCounts` counts hits.
//!
//! Pass them to methods of [`MemoryConn`](crate::MemoryConn), such as [`swallow_reply`](crate::MemoryConn::swallow_reply).

/// A kind of request that a fault can affect.
///
/// ```
/// use zkcells::fault::OpKind;
/// let _any = OpKind::Create;
/// let _some = OpKind::Create.below("/app");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum OpKind {
    /// Creates a node of any mode.
    Create,
    /// Deletes a node.
    Delete,
    /// Sets the data of a node.
    Set,
    /// Sets the ACL of a node.
    SetAcl,
    /// A `multi` with at least one write.
    Multi,
    /// A `multi` of checks only, which commits without a change. This crate sends `sync` and `lease` that way.
    Check,
    /// Any write: all of the above except [`Check`](OpKind::Check).
    Write,
    /// Any read, with or without a watch, including multi-reads and the plain `sync` request of ZooKeeper.
    Read,
    /// Sets, checks, removes or restores watches. Reads that leave a watch do not match.
    Watch,
    /// Any request except pings.
    Any,
    /// A ping.
    Ping,
    /// Authentication, the end of a session, a reconfiguration.
    Other,
}

impl OpKind {
    /// Restricts the fault to requests at or below `path`. A `multi` matches if one of its operations does.
    pub fn below(self, path: impl Into<String>) -> Target {
        Target { kind: self, below: Some(path.into()) }
    }

    /// Whether this kind includes `exact`, the most specific kind of a request.
    #[doc(hidden)] // Shared with the testkit's proxy, so that both select the same requests.
    pub fn includes(self, exact: OpKind) -> bool {
        match self {
            OpKind::Any => exact != OpKind::Ping,
            OpKind::Write => matches!(
                exact,
                OpKind::Create | OpKind::Delete | OpKind::Set | OpKind::SetAcl | OpKind::Multi
            ),
            kind => kind == exact,
        }
    }
}

/// The requests that a fault affects: a kind, optionally within a subtree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    kind: OpKind,
    below: Option<String>,
}

impl From<OpKind> for Target {
    fn from(kind: OpKind) -> Self {
        Target { kind, below: None }
    }
}

impl Target {
    /// Removes the first target that matches a request. Returns whether there was one.
    #[doc(hidden)] // Shared with the testkit's proxy, so that both select the same requests.
    pub fn take_first_match(targets: &mut Vec<Target>, kind: OpKind, paths: &[String]) -> bool {
        let first = targets.iter().position(|target| target.matches(kind, paths));
        first.map(|index| targets.remove(index)).is_some()
    }

    pub(crate) fn matches(&self, kind: OpKind, paths: &[String]) -> bool {
        let is_below = |path: &String, top: &str| {
            let rest = path.strip_prefix(top.trim_end_matches('/'));
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        self.kind.includes(kind)
            && self.below.as_ref().is_none_or(|top| paths.iter().any(|path| is_below(path, top)))
    }
}

/// How many requests, events or connections each fault affected.
///
/// A fault that affected nothing is not counted. Assert these numbers, so that a test fails if its
/// fault did not happen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FaultCounts {
    /// Connections with a session, broken by command.
    pub cut: u64,
    /// Frames and closed connections that were not passed on, and calls on a connection that was
    /// lost.
    pub held: u64,
    /// Frames or replies that were delayed.
    pub delayed: u64,
    /// Requests that were applied, but whose replies were discarded.
    pub swallowed: u64,
    /// Requests that were discarded.
    pub dropped: u64,
    /// Watch events that were delayed, usually until after later replies.
    pub late: u64,
    /// Watch events that were delivered twice.
    pub doubled: u64,
    /// Sessions that were expired on purpose.
    pub ended: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_a_kind_and_a_tree() {
        let paths = |path: &str| vec![path.to_string()];
        let target = OpKind::Write.below("/app");
        assert!(target.matches(OpKind::Create, &paths("/app/x")));
        assert!(target.matches(OpKind::Multi, &["/other".into(), "/app".into()]));
        assert!(!target.matches(OpKind::Create, &paths("/apple")));
        assert!(!target.matches(OpKind::Read, &paths("/app")));
        assert!(OpKind::Set.below("/").matches(OpKind::Set, &paths("/x")));
        assert!(Target::from(OpKind::Any).matches(OpKind::Check, &[]));
        assert!(!Target::from(OpKind::Any).matches(OpKind::Ping, &[]));
    }

    #[test]
    fn a_target_is_met_once() {
        let mut targets = vec![OpKind::Create.into(), OpKind::Create.into()];
        assert!(!Target::take_first_match(&mut targets, OpKind::Delete, &[]));
        assert!(Target::take_first_match(&mut targets, OpKind::Create, &[]));
        assert!(Target::take_first_match(&mut targets, OpKind::Create, &[]));
        assert!(!Target::take_first_match(&mut targets, OpKind::Create, &[]));
    }
}
