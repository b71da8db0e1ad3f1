//! The calls that are tested, and the reader of `call_kinds.txt`. That file explains its notation.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use crate::model::{
    Acl, CreateOptions, LeaveWatch, Mode, MultiOp, Op, Request, Scheduling, Version, ZkPath,
};

const ANSWERS: &str = include_str!("call_kinds.txt");
const FLAGS: [char; 4] = ['R', 'I', 'G', 'A'];
/// The id of the sequential and ephemeral nodes that have one.
const ID: &str = "node";

/// Each operation, followed by its groups.
const OPERATIONS: [&[&str]; 16] = [
    &["get", "read"],
    &["scan", "read"],
    &["sync", "read"],
    &["check", "write"],
    &["set", "write", "change", "overwrite"],
    &["set-version", "write", "change"],
    &["set-acl", "write", "change"],
    &["delete", "write", "change"],
    &["delete-own", "write", "change", "own"],
    &["create", "write", "change", "creates"],
    &["create-seq", "write", "change", "creates"],
    &["create-eph", "write", "change", "creates"],
    &["join", "write", "change", "creates", "joins"],
    &["multi-set", "write", "change", "overwrite"],
    &["multi-join", "write", "change", "creates", "joins"],
    &["multi-own", "write", "change", "own", "joins"],
];

pub(super) fn set(version: Version) -> Op {
    Op::Set { data: "new".into(), version }
}

/// An operation with one combination of flags.
#[derive(Debug)]
pub(super) struct Case {
    /// Its entry in `OPERATIONS`.
    names: &'static [&'static str],
    flags: String,
}

impl Case {
    pub(super) fn all() -> Vec<Case> {
        let mut cases = Vec::new();
        for names in OPERATIONS {
            for bits in 0..1 << FLAGS.len() {
                let chosen = (0..FLAGS.len()).filter(|index| bits & (1 << index) != 0);
                cases.push(Case { names, flags: chosen.map(|index| FLAGS[index]).collect() });
            }
        }
        cases
    }

    /// Whether `name` is this operation or one of its groups.
    pub(super) fn is_in(&self, name: &str) -> bool {
        let is_known = name == "any" || OPERATIONS.iter().any(|names| names.contains(&name));
        assert!(is_known, "{name} is no operation or group");
        name == "any" || self.names.contains(&name)
    }

    pub(super) fn request(&self, path: &str, session: i64) -> Request {
        let path = ZkPath::new(path).unwrap();
        let mut request =
            Request::new(self.op(&path), path).with_timeout(Duration::from_secs(3600));
        request.fill_acl(&Acl::open());
        if self.is_in("scan") {
            request.bulk.scheduling = Scheduling::Scan;
        }
        request.session = (!self.is_in("create-eph")).then_some(session);
        request.order.is_reorderable = self.flags.contains('R');
        request.order.is_idempotent = self.flags.contains('I');
        request.order.is_release = self.flags.contains('G');
        request.delete_if_abandoned = self.flags.contains('A');
        request
    }

    fn op(&self, path: &ZkPath) -> Op {
        let version = Version::Any;
        let with_id = |mode: Mode| CreateOptions::from(mode).with_id(ID);
        let create = |options| Op::Create { data: "new".into(), options };
        let check = |path| MultiOp::Check { path, version };
        let join = MultiOp::Create {
            path: path.clone(),
            data: "new".into(),
            options: with_id(Mode::Ephemeral),
        };
        match self.names[0] {
            "get" | "scan" => Op::Get(LeaveWatch::No),
            "sync" => Op::Sync,
            "check" => Op::Multi(vec![check(path.clone())]),
            "set" => set(version),
            "set-version" => set(Version::Exact(0)),
            "set-acl" => Op::SetAcl { acl: Acl::open(), version },
            "delete" | "delete-own" => Op::Delete { version },
            "create" => create(Mode::Persistent.into()),
            "create-seq" => create(with_id(Mode::PersistentSequential)),
            "create-eph" => create(Mode::Ephemeral.into()),
            "join" => create(with_id(Mode::EphemeralSequential)),
            "multi-set" => {
                let set = MultiOp::Set { path: path.clone(), data: "new".into(), version };
                Op::Multi(vec![check(path.clone()), set])
            }
            "multi-join" => Op::Multi(vec![join, check(path.clone())]),
            "multi-own" => Op::Multi(vec![MultiOp::Delete { path: path.clone(), version }, join]),
            name => panic!("{name} has no operation"),
        }
    }

    fn matches(&self, pattern: &str) -> bool {
        let mut is_named = false;
        let mut is_allowed = true;
        for word in pattern.split_whitespace() {
            match word.split_at(1) {
                ("+", flag) => is_allowed &= self.flags.contains(flag),
                ("-", flag) => is_allowed &= !self.flags.contains(flag),
                ("!", name) => is_allowed &= !self.is_in(name),
                _ => is_named |= self.is_in(word),
            }
        }
        is_named && is_allowed
    }
}

/// How the later call of a pair relates to the earlier one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Placement {
    /// The same task and the same node.
    Node,
    /// The same task and an unrelated node.
    Task,
    /// Another task and the same node.
    Other,
}

impl Placement {
    fn name(self) -> &'static str {
        match self {
            Placement::Node => "node",
            Placement::Task => "task",
            Placement::Other => "other",
        }
    }
}

struct Row {
    text: &'static str,
    /// For each column that describes a call, which of all cases it matches.
    calls: Vec<Vec<bool>>,
    placements: &'static str,
    answer: &'static str,
    is_used: Cell<bool>,
}

impl Row {
    fn parse(text: &'static str, cases: &[Case]) -> Row {
        let columns: Vec<_> = text.split('|').map(str::trim).collect();
        let (patterns, placements, answer) = match columns[..] {
            [call, answer] => (vec![call], "any", answer),
            [earlier, later, placements, answer] => (vec![earlier, later], placements, answer),
            _ => panic!("a row has two or four columns: {text}"),
        };
        let matching = |pattern| cases.iter().map(|case| case.matches(pattern)).collect();
        let calls = patterns.into_iter().map(matching).collect();
        Row { text, calls, placements, answer, is_used: Cell::new(false) }
    }

    fn matches(&self, calls: &[usize], placement: Option<Placement>) -> bool {
        let is_listed = |placement: Placement| self.placements.contains(placement.name());
        self.calls.iter().zip(calls).all(|(matching, call)| matching[*call])
            && (self.placements == "any" || placement.is_some_and(is_listed))
    }
}

/// One table of expected answers, with the differences that were found.
pub(super) struct Table<'a> {
    cases: &'a [Case],
    rows: Vec<Row>,
    wrong: RefCell<Vec<String>>,
}

impl<'a> Table<'a> {
    pub(super) fn read(name: &str, cases: &'a [Case]) -> Self {
        let title = format!("[{name}]");
        let lines = ANSWERS.lines().skip_while(|line| *line != title).skip(1);
        let lines = lines.take_while(|line| !line.is_empty()).filter(|line| !line.starts_with('#'));
        let rows = lines.map(|line| Row::parse(line, cases)).collect();
        Table { cases, rows, wrong: RefCell::default() }
    }

    /// Compares the result of `answer` with the first row that matches `calls`, which are indexes of cases.
    pub(super) fn check(
        &self,
        calls: &[usize],
        placement: Option<Placement>,
        answer: impl FnOnce() -> String,
    ) {
        let row = self.rows.iter().find(|row| row.matches(calls, placement));
        let row = row.expect("the last row must match all calls");
        row.is_used.set(true);
        if row.answer == "-" {
            return;
        }
        let answer = answer();
        if answer != row.answer {
            let cases = calls.iter().map(|call| &self.cases[*call]);
            let names: Vec<_> = cases.map(|it| format!("{} [{}]", it.names[0], it.flags)).collect();
            let calls = names.join(", then ");
            let place = placement.map_or("alone", Placement::name);
            let line = format!("{calls} ({place}): {answer}, but expected {}", row.answer);
            self.wrong.borrow_mut().push(line);
        }
    }

    /// Fails if an answer was wrong, or if a row has decided nothing.
    pub(super) fn finish(self) {
        let wrong = self.wrong.into_inner();
        let first = wrong[..wrong.len().min(20)].join("\n");
        assert!(wrong.is_empty(), "{} wrong answers, such as:\n{first}", wrong.len());
        for row in self.rows {
            assert!(row.is_used.get(), "an unused row: {}", row.text);
        }
    }
}
