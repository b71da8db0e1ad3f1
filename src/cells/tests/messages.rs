//! Errors for invalid configurations, with their exact messages.

use std::path::Path;

use super::*;

const VITESS_HINT: &str = "; if Vitess has stored the nodes in /zk/local, write \"main\": {\"addrs\": \"host:port\", \
    \"root\": \"/zk/local\"}, and set ZK_CLIENT_LOCAL_CELL=main";

/// Returns the error for the configuration `text`, after `config (text): bad configuration: `.
fn message(text: &str) -> String {
    let environment = Environment::fake("nyc-1", &[("PLAIN", "geheim")]);
    let built = Cells::builder().config_json(text).environment(environment).build();
    let err = built.expect_err(text);
    assert_eq!(err.kind(), ErrorKind::Config);
    let line = err.to_string();
    assert!(!line.contains(['\n', '\r']) && !line.contains("geheim"), "{line}");
    line.strip_prefix("config (text): bad configuration: ").unwrap().to_string()
}

#[test]
fn errors_in_json_name_line_and_column() {
    for (text, expected) in [
        ("", "EOF while parsing a value at line 1 column 0"),
        ("{\"nyc\": \"a:1\",\n}", "trailing comma at line 2 column 1"),
        ("{\"nyc\": \"a:1\"} x", "trailing characters at line 1 column 16"),
        ("{\"a\": \"a:1\",\n\"a\": \"b:1\"}", "duplicate key \"a\" at line 2 column 3"),
        ("[\"a:1\"]", "found an array; expected an object {\"<cell>\": \"host:port,host:port\"}"),
        ("7", "found the number 7; expected an object {\"<cell>\": \"host:port,host:port\"}"),
    ] {
        assert_eq!(message(text), expected);
    }
}

#[test]
fn bad_keys_are_errors() {
    let expected =
        "expected \"<cell>\", \"<cell>:_zkocc\", \"global\" or \"<cell>-global\"".to_string();
    for (key, why) in [
        ("NYC", "a cell's name starts and ends with a-z or 0-9"),
        ("nyc:_zkoc", "a cell's name has a-z, 0-9, - and _ only"),
        ("", "the name is empty; expected /zk/<cell>/…"),
        ("-global", "the name is empty; expected /zk/<cell>/…"),
        (":_zkocc", "the name is empty; expected /zk/<cell>/…"),
    ] {
        let text = format!("{{\"{key}\": \"a:1\"}}");
        assert_eq!(message(&text), format!("key \"{key}\": {why}; {expected}"));
    }
    assert_eq!(
        message(r#"{"a\nb": "a:1"}"#),
        format!("key \"a\\nb\": a cell's name has a-z, 0-9, - and _ only; {expected}")
    );
    for (key, hint) in [("local", VITESS_HINT), ("local:_zkocc", VITESS_HINT), ("local-global", "")]
    {
        assert_eq!(
            message(&format!("{{\"{key}\": \"a:1\"}}")),
            format!(
                "key \"{key}\": local is not a cell; use the cell's own name, and set the local \
                 cell with ZK_CLIENT_LOCAL_CELL{hint}"
            )
        );
    }
    assert_eq!(
        message(r#"{"global-global": "a:1"}"#),
        "key \"global-global\": global is not a site; expected \"<cell>-global\""
    );
}

#[test]
fn bad_values_are_errors() {
    let cell = "expected \"host:port,host:port\" or {\"addrs\": \"host:port,host:port\", …}";
    let auth = "expected {\"scheme\": \"digest\", \"file\": \"path\"} or \
                {\"scheme\": \"digest\", \"env\": \"VARIABLE\"}";
    let tls = "expected true, or an object with ca, cert, key, password, \
        ca_password, server_name and properties, each optional";
    let duration = "expected a duration such as \"15s\" or \"500ms\"";
    let fields = "expected addrs, root, auth, tls, acl, session_timeout, max_request, max_read_bytes, merge_reads, local_sessions, allow_read_only, follow_members, tunnel or gateway_port";
    let address = "expected \"host:port,host:port\", optionally followed by /chroot, or \
                   \"memory:\" or \"memory:tree.json\"";
    let servers = "expected the servers of one ensemble: [\"host:port\", \"host:port\"]";
    let whole = format!("is a whole ensemble, but a list has single servers; {servers}");
    let maxbuffer = "expected the jute.maxbuffer of the servers in bytes, such as 4194304";
    let object = |rest: &str| format!("{{\"addrs\": \"a:1\", {rest}}}");
    let auths = |item: &str| object(&format!("\"auth\": [{item}]"));
    for (value, why) in [
        ("null".into(), format!("found null; {cell}")),
        ("2181".into(), format!("found the number 2181; {cell}")),
        ("true".into(), format!("found true; {cell}")),
        ("[]".into(), format!("the list is empty; {servers}")),
        ("[\"a:1\", 2]".into(), format!("server 2: found the number 2; {servers}")),
        ("[\"a1:1,a2:1\", \"b:1\"]".into(), format!("server 1: \"a1:1,a2:1\" {whole}")),
        ("[\"a:1\", \"memory:\"]".into(), format!("server 2: \"memory:\" {whole}")),
        ("{\"addrs\": [\"a:1,b:1\"]}".into(), format!("addrs: server 1: \"a:1,b:1\" {whole}")),
        ("[\"\", \"\"]".into(), format!("a host is missing in \",\"; {address}")),
        ("\"\"".into(), format!("the address is empty; {address}")),
        (
            "\"a:1/x/\"".into(),
            format!(
                "the chroot \"/x/\" is not a path: it must not end with / in \"a:1/x/\"; {address}"
            ),
        ),
        ("{}".into(), format!("addrs is missing; {cell}")),
        ("{\"adrs\": \"a:1\"}".into(), format!("unknown key \"adrs\"; {fields}")),
        ("{\"addrs\": 1}".into(), format!("addrs: found the number 1; {address}")),
        (
            "{\"addrs\": \"a:1/x,b:1/x\"}".into(),
            format!(
                "addrs: the chroot \"/x,b:1/x\" has a comma: write it once, after the last host in \
                 \"a:1/x,b:1/x\"; {address}"
            ),
        ),
        (object("\"tls\": 1"), format!("tls: found the number 1; {tls}")),
        (object("\"tls\": {\"crt\": \"x\"}"), format!("tls: unknown key \"crt\"; {tls}")),
        (
            object("\"acl\": \"all\""),
            "acl: found the string \"all\"; expected \"world\", \"creator\" or a list such as \
             [\"auth::cdrwa\", \"world:anyone:r\"]"
                .into(),
        ),
        (
            object("\"acl\": [\"auth:rw\"]"),
            "acl: \"auth:rw\": expected SCHEME:ID:PERMISSIONS with letters of cdrwa, such as \
             world:anyone:r"
                .into(),
        ),
        (
            object("\"root\": \"app\""),
            "root: found \"app\", but it must start with /; expected a path such as \"/app\""
                .into(),
        ),
        (object("\"root\": []"), "root: found an array; expected a path such as \"/app\"".into()),
        (
            object("\"session_timeout\": 15"),
            "session_timeout: found the number 15; expected a duration such as \"15s\"".into(),
        ),
        (
            object("\"session_timeout\": \"15\""),
            format!(
                "session_timeout: found \"15\" (time unit needed, for example 15sec or 15ms); \
                 {duration}"
            ),
        ),
        (
            object("\"session_timeout\": \"0s\""),
            "session_timeout: found 0s; expected between 1ms and 24days".into(),
        ),
        (
            object("\"session_timeout\": \"25days\""),
            "session_timeout: found 25days; expected between 1ms and 24days".into(),
        ),
        (
            object("\"max_request\": \"large\""),
            format!("max_request: found the string \"large\"; {maxbuffer}"),
        ),
        (object("\"max_request\": 512"), format!("max_request: found 512; {maxbuffer}")),
        (object("\"auth\": {}"), format!("auth: found an object; expected a list: {auth}")),
        (auths("\"app:geheim\""), format!("auth[0]: found a string; {auth}")),
        (auths("{\"scheme\": \"digest\"}"), format!("auth[0]: file or env is missing; {auth}")),
        (auths("{\"env\": \"PLAIN\"}"), format!("auth[0]: scheme is missing; {auth}")),
        (
            auths("{\"scheme\": \"digest\", \"env\": \"PLAIN\", \"file\": \"x\"}"),
            format!("auth[0]: file and env are mutually exclusive; {auth}"),
        ),
        (
            auths("{\"scheme\": \"digest\", \"password\": \"geheim\"}"),
            format!("auth[0]: unknown key \"password\"; {auth}"),
        ),
        (
            auths("{\"scheme\": \"digest\", \"env\": 7}"),
            format!("auth[0]: env is not a string; {auth}"),
        ),
        (
            auths("{\"scheme\": \"digest\", \"env\": \"PLAIN\"}"),
            "auth[0]: the secret of digest has no colon; expected user:password".into(),
        ),
        (
            object("\"root\": \"/a\", \"root\": \"/b\""),
            "duplicate key \"root\" at line 1 column 45".into(),
        ),
    ] {
        let line = message(&format!("{{\"nyc\": {value}}}"));
        let place = if why.contains(" at line ") { "" } else { "key \"nyc\": " };
        assert_eq!(line, format!("{place}{why}"), "{value}");
    }
    assert_eq!(
        message(r#"{"nyc:_zkocc": {"addrs": "a:1"}}"#),
        "key \"nyc:_zkocc\": found an object; expected \"host:port,host:port\""
    );
    assert_eq!(
        message(r#"{"nyc:_zkocc": "a"}"#),
        "key \"nyc:_zkocc\": \"a\" has no port in \"a\"; expected \"host:port,host:port\""
    );
}

#[test]
fn an_unreadable_secret_is_an_error_only_when_its_cell_is_used() {
    for (source, why) in [
        (r#""env": "UNSET""#, "the variable \"UNSET\" is not set"),
        (r#""env": "EMPTY""#, "the variable \"EMPTY\" is empty"),
        (
            r#""file": "/nonexistent/s""#,
            "the file /nonexistent/s cannot be read: No such file or directory (os error 2)",
        ),
    ] {
        let text =
            format!(r#"{{"nyc": {{"addrs": "a", "auth": [{{"scheme": "digest", {source}}}]}}}}"#);
        let environment = Environment::fake("nyc-1", &[("EMPTY", "")]);
        let builder = Cells::builder().config_json(text).local_cell("nyc");
        let cells = builder.environment(environment).build().unwrap();
        assert_eq!(names(&cells.known()), ["nyc"]);
        assert!(cells.wrong_local_cell().is_none());
        assert_eq!(
            cells.cell(&cell("local")).unwrap_err().to_string(),
            format!("cell local: bad configuration: a secret of nyc is unreadable: auth[0]: {why}")
        );
    }
}

#[test]
fn errors_name_the_file() {
    let dir = Dir::new();
    let line = |file: &Path| Cells::load(file).unwrap_err().to_string();
    let missing = dir.0.join("missing.json");
    assert_eq!(
        line(&missing),
        format!(
            "config {}: bad configuration: cannot be read: No such file or directory \
             (os error 2)",
            missing.display()
        )
    );
    let large = dir.file("large.json", vec![b' '; (1 << 20) + 1]);
    assert_eq!(
        line(&large),
        format!(
            "config {}: bad configuration: cannot be read: it is larger than 1 MiB",
            large.display()
        )
    );
    assert!(line(&dir.0).contains("cannot be read: Is a directory"));
    let binary = dir.file("binary.json", b"{\"nyc\": \"\xff\"}");
    assert_eq!(
        line(&binary),
        format!(
            "config {}: bad configuration: it is neither UTF-8 nor UTF-16 with a byte order mark; save it as UTF-8",
            binary.display()
        )
    );
}

#[test]
fn without_a_file_the_error_names_the_variable_and_the_default() {
    let build = |variables: &[(&str, &str)]| {
        Cells::builder().environment(Environment::fake("nyc-1", variables))
    };
    assert_eq!(
        build(&[("ZK_CLIENT_CONFIG", "")]).build().unwrap_err().to_string(),
        "config: bad configuration: ZK_CLIENT_CONFIG is not set, and /nonexistent/zk_client.json \
         does not exist; configure a cell, or connect to one ensemble by its address"
    );
    let with_home = build(&[("HOME", "/nonexistent")]).build().unwrap_err().to_string();
    assert!(
        with_home.contains(" nor /nonexistent/.config/zookeeper/zk_client.json"),
        "{with_home}"
    );
    assert_eq!(
        build(&[("ZK_CLIENT_CONFIG", "/nonexistent/x.json")]).build().unwrap_err().to_string(),
        "config /nonexistent/x.json: bad configuration: cannot be read: No such file or directory \
         (os error 2); ZK_CLIENT_CONFIG names this file"
    );
    let cells = build(&[]).cell("nyc", "a").build().unwrap();
    assert_eq!(names(&cells.known()), ["nyc"]);
    let cells = build(&[]).global_addrs("g").build().unwrap();
    assert_eq!(names(&cells.known()), ["global"]);
}

#[test]
fn bad_settings_fail_the_build() {
    let line = |builder: CellsBuilder| builder.cell("nyc", "a").build().unwrap_err().to_string();
    assert_eq!(
        line(Cells::builder().local_cell("NYC")),
        "config: bad configuration: the setting is \"NYC\", but a cell's name starts and ends \
         with a-z or 0-9"
    );
    assert_eq!(
        line(Cells::builder().global_addrs("a:0")),
        "config: bad configuration: global addrs: \"0\" is not a port from 1 to 65535 in \"a:0\"; \
         expected \"host:port,host:port\", optionally followed by /chroot, or \"memory:\" or \
         \"memory:tree.json\""
    );
    assert_eq!(
        line(Cells::builder().session_options(
            crate::SessionOptions::default().with_session_timeout(Duration::ZERO)
        )),
        "config: bad configuration: session_timeout: found 0s; expected between 1ms and 24days"
    );
    assert_eq!(
        line(Cells::builder().cell("local", "a")),
        format!(
            "config: bad configuration: key \"local\": local is not a cell; use the cell's own name, \
             and set the local cell with ZK_CLIENT_LOCAL_CELL{VITESS_HINT}"
        )
    );
}

#[test]
fn an_unknown_local_cell_is_an_error_only_when_it_is_used() {
    let cells = Cells::builder()
        .cell("nyc", "a")
        .cell("nyc-global", "g")
        .environment(Environment::fake("x", &[]))
        .build()
        .unwrap();
    assert!(cells.address_of(&path("/zk/nyc/x")).is_ok());
    assert_eq!(names(&cells.known()), ["nyc"]);
    let why = "unknown cell: the host name \"x\" is too short to contain a cell; set the local \
               cell with ZK_CLIENT_LOCAL_CELL";
    for name in ["/zk/local/x", "/zk/global/x"] {
        let line = cells.address_of(&path(name)).unwrap_err().to_string();
        assert_eq!(line, format!("cell {name}: {why}"));
    }
}

#[test]
fn the_error_for_an_unknown_cell_lists_the_known_ones() {
    let line = |cells: &Cells, name: &str| cells.cell(&cell(name)).unwrap_err().to_string();
    let cells = vitess();
    let file = cells.file().unwrap().display().to_string();
    assert_eq!(
        line(&cells, "sjc"),
        format!("cell sjc: unknown cell: {file} has no \"sjc\"; known: global, nyc")
    );
    assert_eq!(
        line(&cells, "nycz"),
        format!(
            "cell nycz: unknown cell: {file} has only a read server for \"nycz\"; known: \
             global, nyc"
        )
    );
    let mut many = Cells::builder().environment(Environment::fake("ams-1", &[]));
    for n in 10..25 {
        many = many.cell(format!("c{n}"), "a");
    }
    let many = many.build().unwrap();
    assert_eq!(
        line(&many, "local"),
        "cell local: unknown cell: the local cell is ams, from the host name ams-1; the configuration has no \
         \"ams\"; known: c10, c11, c12, c13, c14, c15, c16, c17, c18, c19 and 5 more; \
         set the local cell with ZK_CLIENT_LOCAL_CELL"
    );
}
