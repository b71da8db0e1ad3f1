//! The shape of the source, as etc/docs/maintainers.md describes it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use regex::Regex;

/// The sources of all crates but `os`.
const FOLDERS: [&str; 11] = [
    "src",
    "tools/change/src",
    "tools/data/src",
    "tools/ops/src",
    "tools/server/src",
    "crates/test-server/src",
    "crates/testkit/src",
    "crates/text/src",
    "crates/tls/src",
    "crates/wire/src",
    "tools/zk/src",
];

/// All modules of the library, from the bottom up. A module may import only from those before it.
const LAYERS: &[&str] = &[
    "model",
    "runtime",
    "conn",
    "cells",
    "tree",
    "conn::engine",
    "conn::zk",
    "conn::memory",
    "conn::meta",
    "conn::cached",
    "wildcard",
    "view",
    "recipes",
    "mirror",
    "global",
    "naming",
    "telemetry",
    "internal",
    "spy",
];

/// The same for the test server.
const TEST_SERVER_LAYERS: &[&str] = &[
    "limits",
    "socket",
    "allowed_hosts",
    "served",
    "four_letter_words",
    "connection",
    "listener",
    "ensemble",
    "control",
    "internal",
];

/// The same for the gateway's crate.
const SERVER_LAYERS: &[&str] = &[
    "top",
    "certificates",
    "members",
    "proxy_protocol",
    "dns",
    "mount",
    "observe",
    "web",
    "gateway",
];

/// The same within the layer `gateway`.
const GATEWAY_LAYERS: &[&str] = &[
    "gateway::simulation::network",
    "gateway::xids",
    "gateway::rate_limit",
    "gateway::cache",
    "gateway::cache::peer",
    "gateway::cache::entries",
    "gateway::cache::shared_link",
    "gateway::upstream",
    "gateway::upstream::slots",
    "gateway::upstream::cell",
    "gateway::upstream::sync_link",
    "gateway::upstream::link_task",
    "gateway::upstream::running_cell",
    "gateway::check",
    "gateway::options",
    "gateway::password",
    "gateway::state",
    "gateway::ports",
    "gateway::reports",
    "gateway",
    "gateway::simulation",
];

/// A path of the crate without `crate::`, such as `["conn", "zk", "ZkConn"]`.
type ItemPath = Vec<String>;

/// One file of `src`, without its comments and unit tests.
struct Module {
    file: PathBuf,
    code: String,
    /// The items that the file names.
    imports: Vec<ItemPath>,
    /// The items that it passes on with `pub use`.
    exports: Vec<ItemPath>,
}

struct Source(BTreeMap<ItemPath, Module>);

impl Source {
    fn of(folder: &str) -> Self {
        let root = Path::new(env!("ZKCELLS_REPOSITORY")).join(folder);
        let files =
            glob::glob(&format!("{}/**/*.rs", glob::Pattern::escape(root.to_str().unwrap())));
        let files = files.unwrap().map(|file| {
            let file = file.unwrap();
            (file.strip_prefix(&root).unwrap().to_owned(), fs::read_to_string(&file).unwrap())
        });
        let source = Self::new(files);
        assert!(source.0.len() > 3, "found only {} files", source.0.len());
        source
    }

    fn new(files: impl IntoIterator<Item = (impl Into<PathBuf>, impl AsRef<str>)>) -> Self {
        let statement = Regex::new(r"(?m)^ *(pub(?:\([^)]*\))? )?use ([\w\s:{},*$]*);").unwrap();
        let in_code = Regex::new(r"\b(?:crate|super)(?:::\w+)+").unwrap();
        let mut modules = BTreeMap::new();
        for (file, text) in files {
            let file: PathBuf = file.into();
            let stem = file.with_extension("");
            let mut name: ItemPath =
                stem.iter().map(|part| part.to_str().unwrap().into()).collect();
            name.retain(|part| part != "mod" && part != "lib" && part != "main");
            if name.iter().any(|part| part == "tests") {
                continue;
            }
            let lines = text.as_ref().lines().take_while(|line| *line != "mod tests {");
            let lines = lines.filter(|line| !line.trim_start().starts_with("//"));
            let code = lines.collect::<Vec<_>>().join("\n");
            let mut imports = Vec::new();
            let mut exports = Vec::new();
            for found in statement.captures_iter(&code) {
                let list = if found.get(1).is_some() { &mut exports } else { &mut imports };
                list.extend(expand(&found[2]).iter().map(|path| absolute(&name, path)));
            }
            let rest = statement.replace_all(&code, "").replace("pub(in crate::", "");
            imports.extend(in_code.find_iter(&rest).map(|path| absolute(&name, path.as_str())));
            modules.insert(name, Module { file, code, imports, exports });
        }
        Source(modules)
    }

    /// Returns the module that defines `item`. Re-exports by name are followed.
    fn origin(&self, item: &[String]) -> &ItemPath {
        let mut prefixes = (0..=item.len()).rev().map(|length| &item[..length]);
        let (name, module) = prefixes.find_map(|prefix| self.0.get_key_value(prefix)).unwrap();
        let Some(wanted) = item.get(name.len()) else { return name };
        let export = module.exports.iter().find(|path| path.last() == Some(wanted));
        export.filter(|path| !item.starts_with(path)).map_or(name, |path| self.origin(path))
    }

    /// Returns the modules from which `name` imports. Items of other crates resolve to `name` itself.
    fn used_by(&self, name: &ItemPath) -> BTreeSet<&ItemPath> {
        let origins = self.0[name].imports.iter().map(|item| self.origin(item));
        origins.filter(|origin| *origin != name && !origin.is_empty()).collect()
    }

    fn upward_imports(&self, layers: &[&str]) -> Vec<String> {
        self.upward_imports_among(|name| !name.is_empty(), layers)
    }

    /// Like `upward_imports`, but only for imports between the modules that are `is_included`.
    fn upward_imports_among(
        &self,
        is_included: impl Fn(&ItemPath) -> bool,
        layers: &[&str],
    ) -> Vec<String> {
        let layer = |name: &ItemPath| {
            let path = name.join("::") + "::";
            let matching =
                layers.iter().enumerate().filter(|(_, it)| path.starts_with(&format!("{it}::")));
            let layer = matching.max_by_key(|(_, it)| it.len()).map(|(index, _)| index);
            layer.unwrap_or_else(|| panic!("{path} is not in the table of layers"))
        };
        let mut wrong = Vec::new();
        for name in self.0.keys().filter(|name| is_included(name)) {
            let is_above = |used: &&ItemPath| is_included(used) && layer(used) > layer(name);
            for used in self.used_by(name).into_iter().filter(is_above) {
                wrong.push(format!("{} uses {}", name.join("::"), used.join("::")));
            }
        }
        wrong
    }

    /// Returns the imports that leave a folder and are part of a cycle.
    fn cycles_across_folders(&self) -> Vec<String> {
        self.cyclic_imports(|from, to| from.parent() != to.parent())
    }

    /// Returns the imports that are part of a cycle, among those that `is_wrong` selects by their files.
    fn cyclic_imports(&self, is_wrong: impl Fn(&Path, &Path) -> bool) -> Vec<String> {
        let graph: BTreeMap<_, _> = self.0.keys().map(|name| (name, self.used_by(name))).collect();
        let reaches = |from: &ItemPath, to: &ItemPath| {
            let mut seen = BTreeSet::new();
            let mut next = vec![from];
            while let Some(name) = next.pop() {
                next.extend(graph[name].iter().copied().filter(|used| seen.insert(*used)));
            }
            seen.contains(to)
        };
        let mut wrong = Vec::new();
        for (&name, all_used) in &graph {
            for &used in all_used {
                let from = &self.0[name].file;
                let to = &self.0[used].file;
                if is_wrong(from, to) && reaches(used, name) {
                    wrong.push(format!("{} -> {}", from.display(), to.display()));
                }
            }
        }
        wrong
    }
}

/// Expands the braces of a `use` statement, and drops its `as` clauses.
fn expand(tree: &str) -> Vec<String> {
    let mut paths = Vec::new();
    let mut prefixes = vec![String::new()];
    for piece in tree.split_inclusive(['{', '}', ',']) {
        let name = piece.trim_end_matches(['{', '}', ',']).split_whitespace().next();
        let path = name.map(|name| format!("{}{name}", prefixes.last().unwrap()));
        if piece.ends_with('{') {
            prefixes.push(path.unwrap_or_default());
            continue;
        }
        paths.extend(path);
        if piece.ends_with('}') {
            prefixes.pop();
        }
    }
    paths
}

/// Resolves `path` as it is written in `module`.
fn absolute(module: &[String], path: &str) -> ItemPath {
    let mut resolved = module.to_vec();
    for part in path.split("::") {
        match part {
            "crate" | "$crate" => resolved.clear(),
            "super" => drop(resolved.pop()),
            "self" => {}
            name => resolved.push(name.into()),
        }
    }
    resolved
}

#[test]
fn imports_point_down() {
    let mut wrong = Source::of("src").upward_imports(LAYERS);
    wrong.extend(Source::of("crates/test-server/src").upward_imports(TEST_SERVER_LAYERS));
    let server = Source::of("tools/server/src");
    wrong.extend(server.upward_imports(SERVER_LAYERS));
    let is_in_gateway = |name: &ItemPath| name.first().is_some_and(|it| it == "gateway");
    wrong.extend(server.upward_imports_among(is_in_gateway, GATEWAY_LAYERS));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn no_import_cycle_spans_two_folders() {
    for folder in FOLDERS {
        let wrong = Source::of(folder).cycles_across_folders();
        assert!(wrong.is_empty(), "{folder}: {}", wrong.join("\n"));
    }
}

#[test]
fn the_library_has_no_other_import_cycles_than_these() {
    let known: [&[&str]; 7] = [
        // A type and its parts, which call each other.
        &["cells/mod.rs", "cells/builder.rs"],
        &["conn/change.rs", "conn/ext.rs", "conn/receipt.rs"],
        &["conn/zk/mod.rs", "conn/zk/shared_session.rs"],
        &["conn/zk/dial/mod.rs", "conn/zk/dial/servers.rs"],
        &["model/moment.rs", "model/paused_clock.rs"],
        &["queue/mod.rs", "queue/backlog.rs", "queue/fenced.rs", "queue/idle.rs"],
        &["queue/claim.rs", "queue/removal.rs"],
    ];
    let wrong = Source::of("src").cyclic_imports(|from, to| {
        !known
            .iter()
            .any(|files| [from, to].iter().all(|file| files.iter().any(|it| file.ends_with(it))))
    });
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn only_conn_zk_client_names_the_client_crate() {
    let name = Regex::new(r"\bzookeeper_client\b[^=]").unwrap();
    for Module { file, code, .. } in Source::of("src").0.values() {
        let is_allowed = file.starts_with("conn/zk/client");
        assert!(is_allowed || !name.is_match(code), "{} names zookeeper_client", file.display());
    }
}

/// Returns the first word of `code` that only some systems know, or that asks for the system.
fn system_specific(code: &str) -> Option<&str> {
    const PATTERNS: [&str; 5] = [
        r"cfg(_attr|!)?\([^\]\n]*?\b(unix|windows|target_(os|family|vendor|env))\b[,) ]",
        r"\b(rustix|nix|libc|sysinfo|netstat2|winapi_util)::",
        r"\b(std::os|unix|windows)::",
        r"\bconsts::(OS|FAMILY)",
        r#""/(proc|dev|bin)/"#,
    ];
    static WORDS: LazyLock<Regex> = LazyLock::new(|| Regex::new(&PATTERNS.join("|")).unwrap());
    WORDS.find(code).map(|found| found.as_str())
}

#[test]
fn only_sys_knows_the_system() {
    // The testkit controls real servers on Linux only.
    let allowed = [
        "tools/zk/src/sys",
        "crates/testkit/src/servers",
        "crates/testkit/src/support",
        "crates/testkit/src/lib.rs",
    ];
    for folder in FOLDERS {
        for module in Source::of(folder).0.values() {
            let file = Path::new(folder).join(&module.file);
            if !allowed.iter().any(|place| file.starts_with(place)) {
                assert_eq!(
                    system_specific(&module.code),
                    None,
                    "move this from {file:?} to crates/os"
                );
            }
        }
    }
}

#[test]
fn system_specific_code_is_caught() {
    for code in [
        "#[cfg(unix)]",
        r#"#[cfg(all(feature = "cli", target_os = "linux"))]"#,
        "if cfg!(windows) {",
        "use rustix::io;",
        "use std::os::fd::AsFd;",
        "use tokio::signal::unix::signal;",
        "std::env::consts::OS",
        r#"read("/proc/self/status")"#,
    ] {
        assert!(system_specific(code).is_some(), "{code}");
    }
    assert_eq!(system_specific("#[cfg(test)] data.windows(2)"), None);
}

#[test]
fn a_cycle_through_a_reexport_is_caught() {
    let source = Source::new([
        ("lib.rs", ""),
        ("tree/mod.rs", "mod walk;\npub use walk::walk;"),
        ("tree/walk.rs", "use std::fmt;\nfn walk() { crate::view::read() }"),
        ("view/mod.rs", "use crate::{\n    tree::{self, walk as list},\n};"),
    ]);
    assert_eq!(source.upward_imports(LAYERS), ["tree::walk uses view"]);
    assert_eq!(
        source.cycles_across_folders(),
        ["tree/walk.rs -> view/mod.rs", "view/mod.rs -> tree/walk.rs"]
    );
}

#[test]
fn no_message_of_the_library_names_a_subcommand_or_flag() {
    let advice = Regex::new(r"\bzk [a-z]+ |[ `(]--[a-z]{2}").unwrap();
    for module in Source::of("src").0.values() {
        // `--features` is a flag of cargo.
        let code = module.code.replace("--features", "");
        assert_eq!(advice.find(&code).map(|it| it.as_str()), None, "{:?}", module.file);
    }
}
