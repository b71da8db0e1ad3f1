//! Tests of the configuration.

mod messages;

use std::path::PathBuf;
use std::time::Duration;

use super::environment::Environment;
use super::*;

fn path(text: &str) -> ZkPath {
    ZkPath::new(text).unwrap()
}

fn cell(text: &str) -> CellName {
    CellName::new(text).unwrap()
}

fn names(cells: &[CellName]) -> Vec<&str> {
    cells.iter().map(CellName::as_str).collect()
}

/// A new directory that is deleted on drop.
struct Dir(PathBuf);

impl Dir {
    fn new() -> Dir {
        use std::sync::atomic::{AtomicU32, Ordering};
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let unique = NEXT.fetch_add(1, Ordering::Relaxed);
        let dir =
            std::env::temp_dir().join(format!("zkcells-cells-{}-{unique}", std::process::id()));
        // A killed run may have left one, and process ids are used again.
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::create_dir(&dir).unwrap();
        Dir(dir)
    }

    fn file(&self, name: &str, text: impl AsRef<[u8]>) -> PathBuf {
        let file = self.0.join(name);
        std::fs::write(&file, text).unwrap();
        file
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        // The system cleans up temporary files, too.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// The example of Vitess: a cell, a read server of another cell, and addresses of `global` by site.
fn vitess() -> Cells {
    let text = r#"{"nyc": "localhost:2181", "nycz:_zkocc": "localhost:2182",
                   "nyc-global": "localhost:2183", "sjc-global": "localhost:2184"}"#;
    let dir = Dir::new();
    let file = dir.file("zk_client.json", text);
    let variables = [("ZK_CLIENT_CONFIG", file.to_str().unwrap())];
    Cells::builder().environment(Environment::fake("nyc-db-1.x.y", &variables)).build().unwrap()
}

#[test]
fn vitess_addresses_by_path() {
    let cells = vitess();
    for name in ["/zk/nyc", "/zk/nyc/x", "/zk/local", "/zk/local/x"] {
        let address = cells.address_of(&path(name)).unwrap();
        assert_eq!(address, Address::Zk("localhost:2181".parse().unwrap()), "{name}");
    }
    assert_eq!(cells.address_of(&path("/zk/global/x")).unwrap().to_string(), "localhost:2183");
}

#[test]
fn vitess_known_cells() {
    let cells = vitess();
    assert_eq!(names(&cells.known()), ["global", "nyc"]);
    assert!(cells.read_server_of(&cell("nycz")).unwrap().is_some());
    assert_eq!(cells.read_server_of(&cell("nycz")).unwrap(), Some("localhost:2182"));
    assert_eq!(cells.read_server_of(&cell("local")).unwrap(), None);
}

#[test]
fn vitess_paths_without_a_cell() {
    let line = |text: &str| Cells::cell_of(&path(text)).unwrap_err().to_string();
    assert_eq!(line("/"), "cell /: unknown cell: expected /zk/<cell>/…");
    assert_eq!(line("/bad/zk/path"), "cell /bad/zk/path: unknown cell: expected /zk/<cell>/…");
    assert_eq!(line("/zkfoo/nyc"), "cell /zkfoo/nyc: unknown cell: expected /zk/<cell>/…");
    assert_eq!(line("/zk"), "cell /zk: unknown cell: the cell is missing; expected /zk/<cell>/…");
    assert_eq!(
        line("/zk/bad-cell-name-/x"),
        "cell /zk/bad-cell-name-/x: unknown cell: a cell's name starts and ends with a-z or 0-9"
    );
    assert_eq!(
        line("/zk/nyc-global/x"),
        "cell /zk/nyc-global/x: unknown cell: nyc-global is a site's own view of the global \
         cell; use /zk/global/…"
    );
    for good in ["/zk/nyc", "/zk/us-east-1/x", "/zk/local", "/zk/global/x/y"] {
        assert_eq!(Cells::cell_of(&path(good)).unwrap().as_str(), good.split('/').nth(2).unwrap());
    }
}

#[test]
fn an_object_has_more_settings() {
    let dir = Dir::new();
    dir.file("nyc.secret", "app:one\r\n");
    let file = dir.file(
        "cells.json",
        r#"{"nyc": {"addrs": "db1,db2:2182/chroot", "root": "/app", "session_timeout": "1m 500ms",
            "max_request": 4194304,
            "auth": [{"scheme": "digest", "file": "nyc.secret"}, {"scheme": "digest", "env": "NYC"}]},
            "demo": "memory:tree.json", "bare": {"addrs": "memory:"}}"#,
    );
    let cells = Cells::builder()
        .config_file(&file)
        .environment(Environment::fake("nyc-1", &[("NYC", "app:two")]))
        .build()
        .unwrap();
    let nyc = cells.cell(&cell("local")).unwrap();
    assert_eq!(nyc.name, cell("nyc"));
    assert_eq!(nyc.address, Address::Zk("db1:2181,db2:2182/chroot".parse().unwrap()));
    assert_eq!(nyc.root, Some(path("/app")));
    assert_eq!(nyc.session_timeout(), Some(Duration::from_millis(60_500)));
    assert_eq!(nyc.max_request(), Some(4 << 20));
    let secrets: Vec<_> = nyc.auth.iter().map(|auth| auth.secret.expose()).collect();
    assert_eq!(secrets, ["app:one", "app:two"]);
    assert!(!format!("{cells:?} {nyc:?}").contains("app:"));
    assert_eq!(nyc.mount().apply(&path("/zk/nyc/x")), Some(path("/app/x")));

    let demo = cells.cell(&cell("demo")).unwrap();
    assert_eq!(demo.address, Address::Memory(Some(dir.0.join("tree.json"))));
    assert_eq!(demo.mount().apply(&path("/zk/demo/x")), Some(path("/zk/demo/x")));
    assert_eq!(cells.cell(&cell("bare")).unwrap().address, Address::Memory(None));
    assert_eq!(cells.file(), Some(&*file));
}

#[test]
fn a_list_is_the_servers_of_one_ensemble() {
    let text = r#"{"nyc": ["a1", "a2:2182"], "sjc": {"addrs": ["b1:1", "b2/x"], "root": "/app"}}"#;
    let cells = Cells::builder().config_json(text).local_cell("nyc").build().unwrap();
    let address = |name: &str| cells.cell(&cell(name)).unwrap().address;
    assert_eq!(address("nyc"), Address::Zk("a1:2181,a2:2182".parse().unwrap()));
    assert_eq!(address("sjc"), Address::Zk("b1:1,b2:2181/x".parse().unwrap()));
}

#[test]
fn the_default_file_is_read() {
    let dir = Dir::new();
    let mut environment = Environment::fake("nyc-1", &[]);
    environment.default_file = dir.file("zk_client.json", r#"{"nyc": "a"}"#);
    let cells = Cells::builder().environment(environment).build().unwrap();
    assert_eq!(names(&cells.known()), ["nyc"]);
}

#[test]
fn the_local_cell_is_the_setting_or_the_variable_or_the_host_name() {
    let local = |builder: CellsBuilder, variables: &[(&str, &str)]| {
        let builder = builder.environment(Environment::fake("sjc-db-1", variables));
        builder.cell("nyc", "a").build().unwrap().local().map(|cell| cell.to_string())
    };
    let variable = [("ZK_CLIENT_LOCAL_CELL", "ams")];
    assert_eq!(local(Cells::builder().local_cell("nyc"), &variable).unwrap(), "nyc");
    assert_eq!(local(Cells::builder(), &variable).unwrap(), "ams");
    assert_eq!(local(Cells::builder(), &[("ZK_CLIENT_LOCAL_CELL", "")]).unwrap(), "sjc");
    let bad = local(Cells::builder(), &[("ZK_CLIENT_LOCAL_CELL", "local")]).unwrap_err();
    assert_eq!(
        bad.to_string(),
        "cell local: unknown cell: ZK_CLIENT_LOCAL_CELL is \"local\", but local cannot be the \
         local cell"
    );
}

#[test]
fn global_comes_from_the_setting_or_its_key_or_the_key_of_the_site() {
    let sites = || {
        Cells::builder()
            .config_json(
                r#"{"global": {"addrs": "own", "root": "/g"}, "nyc": "a",
                    "global:_zkocc": "reader:1"}"#,
            )
            .local_cell("nyc")
    };
    let global = cell("global");
    let cells = sites().build().unwrap();
    assert_eq!(cells.cell(&global).unwrap().address.to_string(), "own:2181");
    assert_eq!(cells.read_server_of(&global).unwrap(), Some("reader:1"));
    assert_eq!(names(&cells.known()), ["global", "nyc"]);

    let cells = sites().global_addrs("set").build().unwrap();
    let set = cells.cell(&global).unwrap();
    assert_eq!((set.address.to_string(), set.root), ("set:2181".into(), Some(path("/g"))));
    assert_eq!(set.name, global);
    assert_eq!(cells.read_server_of(&global).unwrap(), None);

    let view = r#"{"nyc-global": "view", "sjc-global": "other"}"#;
    let cells = Cells::builder().config_json(view).local_cell("nyc").build().unwrap();
    assert_eq!(cells.cell(&global).unwrap().address.to_string(), "view:2181");
    assert_eq!(names(&cells.known()), ["global"]);

    let cells = Cells::builder().config_json(view).local_cell("ams").build().unwrap();
    assert_eq!(cells.known(), []);
    assert_eq!(
        cells.cell(&global).unwrap_err().to_string(),
        "cell global: unknown cell: the local cell is ams, as set; the configuration has no \
         \"global\" or \"ams-global\"; known: none"
    );
}

#[test]
fn a_child_process_gets_the_settings() {
    assert_eq!(vitess().subprocess().unwrap(), subprocess::Subprocess::default());
    let dir = Dir::new();
    // Settings override the file.
    let file = dir.file("cells.json", r#"{"nyc": {"addrs": "a", "session_timeout": "9s"}}"#);
    let cells = Cells::builder()
        .config_file(&file)
        .local_cell("nyc")
        .global_addrs("g:1")
        .session_options(
            crate::SessionOptions::default().with_session_timeout(Duration::from_millis(1500)),
        )
        .build()
        .unwrap();
    let child = cells.subprocess().unwrap();
    assert_eq!(
        child.args,
        ["--local-cell", "nyc", "--global-addrs", "g:1", "--session-timeout", "1s 500ms"]
    );
    assert!(child.env.contains(&("ZK_CLIENT_CONFIG".into(), file.to_str().unwrap().into())));
    assert_eq!(
        cells.cell(&cell("nyc")).unwrap().session_timeout(),
        Some(Duration::from_millis(1500))
    );
}

#[test]
fn a_child_process_gets_the_same_cells_from_the_variables_alone() {
    let dir = Dir::new();
    let file = dir.file("cells.json", r#"{"nyc": "a", "sjc": "b", "global": "g"}"#);
    let options = crate::SessionOptions::default()
        .with_session_timeout(Duration::from_millis(1500))
        .with_max_request(4 << 20)
        .with_read_only_allowed()
        .with_members_followed()
        .assume_no_local_sessions()
        .without_tunnel();
    let from_file = || Cells::builder().config_file(&file);
    let inherited = [("ZK_GLOBAL_ADDRS", "other:1"), ("ZK_CLIENT_SESSION_TIMEOUT", "7s")];
    for builder in
        [from_file().local_cell("sjc").global_addrs("g:1").session_options(options), from_file()]
    {
        let parent = builder.environment(Environment::fake("nyc-1", &inherited)).build().unwrap();
        let env = parent.subprocess().unwrap().env;
        assert!(env.iter().all(|(name, _)| name.starts_with("ZK_CLIENT_")), "{env:?}");
        let mut variables = inherited.to_vec();
        variables.extend(env.iter().map(|(name, value)| (&**name, &**value)));
        let child =
            Cells::builder().environment(Environment::fake("nyc-1", &variables)).build().unwrap();
        for name in ["local", "global"].map(cell) {
            let [own, other] = [&parent, &child].map(|cells| cells.cell(&name).unwrap());
            assert_eq!((&own.name, &own.address), (&other.name, &other.address));
            assert_eq!(own.session_options(None), other.session_options(None));
        }
    }
}

#[test]
fn only_cells_from_the_environment_obey_its_global_address() {
    let dir = Dir::new();
    let file = dir.file("cells.json", r#"{"global": "g:1"}"#);
    let variables = [
        ("ZK_CLIENT_CONFIG", file.to_str().unwrap()),
        ("ZK_GLOBAL_ADDRS", "other:1"),
        ("ZK_SESSION_TIMEOUT", "for zk only"),
    ];
    for (builder, expected) in [
        (Cells::builder(), "other:1"),
        (Cells::builder().global_addrs("own:1"), "own:1"),
        (Cells::builder().config_file(&file), "g:1"),
        (Cells::builder().cell("global", "own:1"), "own:1"),
    ] {
        let cells = builder.environment(Environment::fake("x", &variables)).build().unwrap();
        assert_eq!(cells.cell(&cell("global")).unwrap().address.to_string(), expected);
    }
    let bad = Environment::fake("x", &[variables[0], ("ZK_CLIENT_MAX_REQUEST", "much")]);
    let err = Cells::builder().environment(bad).build().unwrap_err();
    assert!(err.to_string().contains("ZK_CLIENT_MAX_REQUEST"), "{err}");
}

#[test]
fn a_failed_reload_keeps_the_old_snapshot() {
    let dir = Dir::new();
    let file = dir.file("cells.json", r#"{"nyc": "a"}"#);
    let cells = Cells::builder().config_file(&file).local_cell("nyc").build().unwrap();
    dir.file("cells.json", r#"{"nyc": "a", "sjc": "b"}"#);
    let next = cells.reload().unwrap();
    assert_eq!((names(&cells.known()), names(&next.known())), (vec!["nyc"], vec!["nyc", "sjc"]));
    assert_eq!(next.local().unwrap().as_str(), "nyc");
    dir.file("cells.json", "{");
    assert_eq!(next.reload().unwrap_err().kind(), ErrorKind::Config);
    assert_eq!(names(&next.known()), ["nyc", "sjc"]);
}

#[test]
fn the_users_file_adds_to_the_systems_file() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().to_str().unwrap();
    let mut environment = Environment::fake("lwc01", &[("HOME", dir), ("APPDATA", dir)]);
    environment.default_file = home.path().join("system.json");
    let own = environment.user_file().unwrap();
    std::fs::create_dir_all(own.parent().unwrap()).unwrap();
    std::fs::write(&environment.default_file, r#"{"nyc": "a", "lwc": "b", "lwc:_zkocc": "r:1"}"#)
        .unwrap();
    std::fs::write(&own, r#"{"lwc": "c"}"#).unwrap();

    let builder = Cells::builder().environment(environment);
    assert!(builder.file_for_new(&CellName::new("nyc").unwrap()).is_err());
    assert_eq!(builder.file_for_new(&CellName::global()).unwrap(), own);
    let cells = builder.build().unwrap();
    assert_eq!(cells.known().len(), 2);
    assert_eq!(cells.cell(&CellName::local()).unwrap().address.to_string(), "c:2181");
    assert_eq!(cells.read_server_of(&CellName::local()).unwrap(), None);
}

/// Returns a builder for the default files in `dir`, the system's file and the user's file. Neither exists yet.
fn default_files(dir: &Dir) -> (CellsBuilder, PathBuf, PathBuf) {
    let home = dir.0.to_str().unwrap();
    let mut environment = Environment::fake("nyc-1", &[("HOME", home), ("APPDATA", home)]);
    let system = dir.0.join("system.json");
    environment.default_file = system.clone();
    let own = environment.user_file().unwrap();
    std::fs::create_dir_all(own.parent().unwrap()).unwrap();
    (Cells::builder().environment(environment), system, own)
}

#[test]
fn credentials_that_are_left_out_need_not_be_readable() {
    let text = r#"{"nyc": {"addrs": "a", "auth": [{"scheme": "digest", "env": "UNSET"}]},
                   "sjc": {"addrs": "b", "tls": {"ca_password": {"env": "UNSET"}}}}"#;
    let builder = Cells::builder().config_json(text);
    let cells = builder.environment(Environment::fake("nyc-1", &[])).build().unwrap();
    assert_eq!(cells.cell(&cell("nyc")).unwrap_err().kind(), ErrorKind::Config);

    let without = cells.without_credentials().unwrap();
    assert!(without.cell(&cell("nyc")).unwrap().auth.is_empty());
    // Without its TLS settings, this cell would be dialled in plain text.
    assert_eq!(without.cell(&cell("sjc")).unwrap_err().kind(), ErrorKind::Config);
}

#[test]
fn the_users_file_cannot_drop_the_security_of_a_cell() {
    let dir = Dir::new();
    let (builder, system, own) = default_files(&dir);
    for setting in [
        r#""tls": true"#,
        r#""tls": {"password": {"env": "UNSET"}}"#,
        r#""auth": [{"scheme": "kerberos"}]"#,
        r#""auth": [{"scheme": "digest", "env": "UNSET"}]"#,
        r#""acl": "creator""#,
    ] {
        let secured = |key: &str| format!(r#"{{"{key}": {{"addrs": "a", {setting}}}}}"#);
        for (old_key, key) in [("nyc", "nyc"), ("nyc-global", "nyc-global")] {
            std::fs::write(&system, secured(old_key)).unwrap();
            std::fs::write(&own, format!(r#"{{"{key}": "b"}}"#)).unwrap();
            let err = builder.clone().build().unwrap_err();
            assert!(err.to_string().contains("but lacks its"), "{err}");
            std::fs::write(&own, secured(key)).unwrap();
            builder.clone().build().unwrap();
        }
    }
}

#[test]
fn a_default_file_may_appear_but_not_disappear() {
    let dir = Dir::new();
    let (builder, system, own) = default_files(&dir);
    std::fs::write(&system, r#"{"nyc": "a"}"#).unwrap();
    let cells = builder.build().unwrap();
    assert!(!cells.is_outdated());
    std::fs::write(&own, r#"{"sjc": "b"}"#).unwrap();
    assert!(cells.is_outdated());
    let cells = cells.reload().unwrap();
    assert_eq!(names(&cells.known()), ["nyc", "sjc"]);
    for file in [system, own] {
        std::fs::remove_file(&file).unwrap();
        assert_eq!(cells.reload().unwrap_err().kind(), ErrorKind::Config);
        std::fs::write(&file, "{}").unwrap();
        cells.reload().unwrap();
    }
}
