//! Records which client held a guard when, and checks that no two exclusive guards overlap.

use std::cmp::Ordering;
use std::fmt;
use std::sync::{Arc, Mutex};

use zkcells::Moment;
use zkcells::recipes::{LockMode, Token};

/// A grant, with the times at which its guard was valid, on one clock.
#[derive(Clone, Debug)]
pub struct Grant {
    pub client: usize,
    /// After the grant, when the guard was valid.
    pub start: Moment,
    /// Just before the last check that found the guard valid.
    pub end: Moment,
    pub token: Token,
}

/// A write that the fenced register accepted.
#[derive(Clone, Debug)]
struct Write {
    /// The version of the register's node, which gives the order of the writes.
    version: i32,
    token: Token,
}

/// The grants and writes of one recipe at one path. Clones share them.
#[derive(Clone, Default)]
pub struct Grants(Arc<Mutex<All>>);

#[derive(Default)]
struct All {
    grants: Vec<Grant>,
    writes: Vec<Write>,
    refused: usize,
    lost: usize,
    given_up: usize,
    failed: usize,
}

/// The result of a check.
#[derive(Debug, Default)]
pub struct Verdict {
    pub grants: usize,
    /// Guards that were lost while their clients held them.
    pub lost: usize,
    /// Contenders that gave up.
    pub given_up: usize,
    pub failed: usize,
    pub writes: usize,
    /// Writes that the register refused.
    pub refused: usize,
    /// Shared grants that overlapped others, and downgraded ones.
    pub together: usize,
    pub stepped_down: usize,
    /// Two guards that were valid at the same time, at least one of them exclusive.
    pub overlaps: Vec<String>,
    /// A later grant without a greater token, at least one of them exclusive.
    ///
    /// If tokens are the nodes of the queue, a contender was skipped.
    pub inversions: Vec<String>,
    /// A write that was accepted after one with a newer token.
    pub stale: Vec<String>,
}

/// Of all earlier grants, the one that was valid for longest, and the one with the newest token.
#[derive(Default)]
struct Before<'a> {
    longest: Option<&'a Grant>,
    newest: Option<&'a Grant>,
}

impl<'a> Before<'a> {
    fn add(&mut self, grant: &'a Grant) {
        if self.longest.is_none_or(|longest| grant.end > longest.end) {
            self.longest = Some(grant);
        }
        if self.newest.is_none_or(|newest| grant.token > newest.token) {
            self.newest = Some(grant);
        }
    }
}

fn shares(token: &Token) -> bool {
    token.mode() == LockMode::Shared
}

/// Whether a write with `token` must not follow one with `seen`.
///
/// A downgraded guard keeps its token.
fn is_stale(token: &Token, seen: &Token) -> bool {
    seen > token || seen.cell() != token.cell()
}

/// Whether `grant` is the downgraded guard of `before`.
fn continues(before: &Grant, grant: &Grant) -> bool {
    let same = (before.client, before.token.zxid()) == (grant.client, grant.token.zxid());
    same && !shares(&before.token) && shares(&grant.token)
}

impl Grants {
    fn all(&self) -> std::sync::MutexGuard<'_, All> {
        self.0.lock().unwrap()
    }

    pub fn granted(&self, grant: Grant) {
        self.all().grants.push(grant);
    }

    pub fn lost(&self) {
        self.all().lost += 1;
    }

    pub fn gave_up(&self) {
        self.all().given_up += 1;
    }

    pub fn failed(&self) {
        self.all().failed += 1;
    }

    pub fn wrote(&self, version: i32, token: &Token) {
        self.all().writes.push(Write { version, token: token.clone() });
    }

    pub fn refused(&self) {
        self.all().refused += 1;
    }

    pub fn check(&self) -> Verdict {
        let all = self.all();
        let mut verdict = Verdict {
            grants: all.grants.len(),
            lost: all.lost,
            given_up: all.given_up,
            failed: all.failed,
            writes: all.writes.len(),
            refused: all.refused,
            ..Verdict::default()
        };
        let mut grants: Vec<&Grant> = all.grants.iter().collect();
        grants.sort_by_key(|grant| grant.start);
        // Shared grants are compared with exclusive ones only.
        let mut all_before = Before::default();
        let mut alone_before = Before::default();
        let mut shared_until: Option<Moment> = None;
        for grant in grants {
            let before = if shares(&grant.token) { &alone_before } else { &all_before };
            if let Some(longest) = before.longest.filter(|longest| longest.end >= grant.start) {
                verdict.overlaps.push(format!("{longest:?} and {grant:?}"));
            }
            if let Some(newest) = before.newest {
                let continued = continues(newest, grant);
                verdict.stepped_down += usize::from(continued);
                if !continued && grant.token.partial_cmp(&newest.token) != Some(Ordering::Greater) {
                    verdict.inversions.push(format!("{newest:?}, then {grant:?}"));
                }
            }
            all_before.add(grant);
            if shares(&grant.token) {
                verdict.together += usize::from(shared_until >= Some(grant.start));
                shared_until = shared_until.max(Some(grant.end));
            } else {
                alone_before.add(grant);
            }
        }
        let mut writes: Vec<&Write> = all.writes.iter().collect();
        writes.sort_by_key(|write| write.version);
        let mut newest: Option<&Write> = None;
        let mut alone: Option<&Write> = None;
        for write in writes {
            let before = if shares(&write.token) { alone } else { newest };
            if let Some(before) = before.filter(|seen| is_stale(&write.token, &seen.token)) {
                verdict.stale.push(format!("{before:?}, then {write:?}"));
            }
            let newer = |seen: Option<&'_ Write>| seen.is_none_or(|seen| write.token > seen.token);
            if newer(newest) {
                newest = Some(write);
            }
            if !shares(&write.token) && newer(alone) {
                alone = Some(write);
            }
        }
        verdict
    }
}

impl Verdict {
    /// The number of broken rules.
    pub fn violations(&self) -> usize {
        self.overlaps.len() + self.inversions.len() + self.stale.len()
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} grants, {} of them together and {} stepped down, {} lost, {} given up, {} failed, \
             {} writes, {} refused, {} overlaps, {} inversions, {} stale writes",
            self.grants,
            self.together,
            self.stepped_down,
            self.lost,
            self.given_up,
            self.failed,
            self.writes,
            self.refused,
            self.overlaps.len(),
            self.inversions.len(),
            self.stale.len(),
        )
    }
}
