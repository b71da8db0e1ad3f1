//! Files as people save them, and values as they type them: each gives the clean result, or a message with the cause.

use super::subcommands::Fleet;
use crate::support::table::Table;

/// Python expressions for the bytes of a file with the text `t`.
const FORMS: [&str; 8] = [
    "t.encode()",
    "t.encode('utf-8-sig')",
    "t.encode('utf-16')",
    r"('\ufeff' + t).encode('utf-16-be')",
    r"t.replace('\n', '\r\n').encode()",
    r"t.replace('\n', '\r\n').encode('utf-16')",
    r"t.rstrip('\n').encode()",
    r"('\n' + t.replace('\n', '\n\n')).encode()",
];

/// Returns a command that saves the file `clean` in the given `form` as `saved`.
fn save(form: &str) -> String {
    format!(
        "python3 - <<'END'\nt = open('clean', encoding='utf-8').read()\nopen('saved', 'wb').write({form})\nEND"
    )
}

/// Checks that `reads` prints `expected` for each of `forms` of the file that `writes` prints.
fn assert_forms(fleet: &Fleet, forms: &[&str], writes: &str, reads: &str, expected: &str) {
    let mut table = Table::default();
    fleet.ok(&format!("{{ {writes}; }} > clean"));
    for form in forms {
        let (_, output, errors) = fleet.sh(&format!("{}\n{reads}", save(form)));
        table.check((reads, form, errors), output.lines().last(), Some(expected));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_text_file_has_the_same_result_however_it_was_saved() {
    let fleet = Fleet::start().await;
    fleet.ok(r#"echo '{"m": "memory:saved"}' > memory.json; mkdir tree; echo > tree/leaf"#);
    for (writes, reads, expected) in [
        ("cat cells.json; echo", "zk --config saved cat /zk/a/app/dir/leaf", "data"),
        (r#"printf '{\n"/zk/m/a": "é"\n}\n'"#, "zk --config memory.json cat /zk/m/a", "é"),
        (r#"printf '{\n"/a": "é"\n}\n'"#, "zk test-server --port 0 --tree saved -- zk cat /a", "é"),
        (
            r"printf '# one\nset /zk/a/app/name é\ncheck /zk/a/app\n'",
            "zk set /zk/a/app/name 0 --allow-invalid-json; zk multi --allow-invalid-json - < saved; zk cat /zk/a/app/name",
            "é",
        ),
        (
            r"printf 'leaf ip:127.0.0.1:cdrwa\n'",
            "cp saved tree/zknode.acls; zk rm -rf /zk/a/app/t; zk cp -r tree /zk/a/app/t; zk acl get /zk/a/app/t/leaf",
            "ip:127.0.0.1:rwdca",
        ),
        ("cat plan", "zk apply saved -n | grep -c /zk/a/app/config", "1"),
    ] {
        assert_forms(&fleet, &FORMS, writes, reads, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_as_text_opens_however_it_was_saved() {
    let fleet = Fleet::start().await;
    let backup = "zk backup /zk/a/app/dir --format jsonl -o -";
    for reads in [
        "zk --offline saved cat /zk/a/app/dir/leaf",
        "zk test-server --port 0 --tree saved -- zk cat /zk/a/app/dir/leaf",
    ] {
        assert_forms(&fleet, &FORMS, backup, reads, "data");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_that_are_no_text_are_refused() {
    let fleet = Fleet::start().await;
    let mut table = Table::default();
    fleet.ok(r#"echo '"é"' > clean; echo '{"m": "memory:saved"}' > memory.json; mkdir tree"#);
    for form in ["t.encode('latin-1')", "t.encode('utf-16-le')", "t.encode('utf-16')[:-1]"] {
        for reads in [
            "zk --config saved ls /zk/a",
            "zk --config memory.json ls /zk/m",
            "zk multi saved",
            "zk --auth digest:saved ls /zk/a",
            "cp saved tree/zknode.acls; zk cp -r tree /zk/a/app/t",
        ] {
            let script = format!("{}\nsed -i '1s/\"/{{/' saved; {reads}", save(form));
            let (code, _, errors) = fleet.sh(&script);
            table.check(
                (form, reads, &errors),
                code != Some(0) && errors.contains("save it as UTF-8"),
                true,
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_is_one_identity_or_is_refused() {
    let fleet = Fleet::start().await;
    fleet.ok("echo app:pw1 > app; zk --auth digest:app create --acl auth::cdrwa /zk/a/own word");
    assert_forms(&fleet, &FORMS[..7], "cat app", "zk --auth digest:saved cat /zk/a/own", "word");
    fleet.ok(
        r#"sed 's|"root"|"auth":[{"scheme":"digest","env":"LOGIN"}],&|g' cells.json > env.json"#,
    );
    let mut table = Table::default();
    for (secret, cause) in [
        (r"app:pw1\n\n", "more than one line"),
        (r"# ours\napp:pw1\n", "more than one line"),
        (r"app:pw1 \n", "space"),
        (r" app:pw1", "space"),
        (r"app: pw1", "space"),
        (r"app:p\tw1", "control character"),
        (r"digest:app:pw1", "scheme"),
        (r"DIGEST:app:pw1", "scheme"),
        (r"digest app:pw1", "scheme"),
        (r"addauth digest app:pw1", "scheme"),
        (r#""app:pw1""#, "quote"),
        (r"\047app:pw1\047", "quote"),
        ("“app:pw1”", "quote"),
        ("#app:pw1", "comment"),
        (r"app:pw1\342\200\216", "invisible"),
        ("app:", "lacks"),
    ] {
        for reads in [
            "zk --auth digest:saved touch /zk/a/new",
            "zk --auth sasl:saved touch /zk/a/new",
            "zk create --acl digest:app:cdrwa --password-file saved /zk/a/new",
            r#"LOGIN="$(cat saved; echo .)"; LOGIN="${LOGIN%.}" zk --config env.json touch /zk/a/new"#,
        ] {
            let (code, _, errors) = fleet.sh(&format!("printf '{secret}' > saved; {reads}"));
            let has_cause =
                errors.contains(cause) || reads.contains("LOGIN") && errors.contains("line");
            let is_refused = code != Some(0) && has_cause && !errors.contains("w1");
            table.check((secret, reads, errors), is_refused, true);
        }
    }
    fleet.ok("! zk stat /zk/a/new");
}

#[tokio::test(flavor = "multi_thread")]
async fn all_files_of_accounts_follow_the_same_rules() {
    let fleet = Fleet::start().await;
    fleet.ok("echo bob:b > bob");
    let serve = "zk test-server --port 0 --sasl-users saved -- zk --auth sasl:bob whoami";
    let reads = format!("{serve} | grep -c bob");
    assert_forms(&fleet, &FORMS, r"printf '# users\nann:a\nbob:b\n'", &reads, "1");
    fleet.assert_all(&[
        (&format!(r"printf 'ann:a\nbob:b \n' > saved; ! {serve}"), 0, "line 2"),
        (
            "! zk gateway --port 0 --http 127.0.0.1:0 --http-password-file saved -- true",
            0,
            "line 2",
        ),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn multi_stores_a_value_as_it_was_typed_or_refuses_it() {
    let fleet = Fleet::start().await;
    let mut table = Table::default();
    for (typed, expected) in [
        (r#"{"pool":10}"#, None),
        (r#"["a"]"#, None),
        ("it's'", None),
        (r"C:\data", None),
        ("#ff8800", None),
        (r#"'{"pool":10}'"#, Some(r#"{"pool":10}"#)),
        (r"'it'\''s'", Some("it's")),
        (r#"'it'"'"'s'"#, Some("it's")),
        (r#""C:\data""#, Some(r"C:\data")),
        (r"a\ b", Some("a b")),
        (r"--acl='world:anyone:cdrwa' a#b #it's C:\data", Some("a#b")),
        ("# it's empty", Some("")),
    ] {
        let (code, output, errors) = fleet.sh(&format!(
            "zk rm -f /zk/a/app/n; zk multi - > /dev/null <<'END'\ncreate /zk/a/app/n {typed}\nEND\nzk cat /zk/a/app/n"
        ));
        let is_refused = code == Some(2) && errors.contains("line 1") && errors.contains("quotes");
        table.check((typed, errors), (!is_refused).then_some(&*output), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lines_of_keys_and_values_are_read_as_in_java() {
    let put =
        |cell, text| format!("printf '{text}' | zk set -c --allow-invalid-json /zk/{cell}/kv -");
    let patched = |text, edit, expected| {
        format!(
            "{}; zk patch /zk/a/kv '{edit}'; zk cp /zk/a/kv got; printf '{expected}' | cmp - got",
            put("a", text)
        )
    };
    let compared = |one, other| {
        format!("{}; {}; zk diff '/zk/*/kv' --ignore id >&2", put("a", one), put("b", other))
    };
    Fleet::start().await.assert_all(&[
        (&compared(r"id=1\nhost=db1 \n", r"id=2\nhost=db1\n"), 3, "\"db1 \""),
        (&compared(r"id=1\nhost=db1\n", r"\357\273\277id=2\r\n\r\nhost=db1"), 0, ""),
        (&patched(r"hosts[0]=a\n! old\nb=1 \n", "hosts[0]=b", r"hosts[0]=b\n! old\nb=1 \n"), 0, ""),
        (&patched(r"a=1 \nb=1", "a=2", r"a=2\nb=1"), 0, ""),
        (&patched(r"\357\273\277a=é\nb=1", "b=2", r"\357\273\277a=é\nb=2"), 0, ""),
        (&patched(r#"\357\273\277{"a":1}"#, "a=2", r#"\357\273\277{"a":2}"#), 0, ""),
        (&patched(r"a=1\nb=1", "a= 2", ""), 1, "space"),
        (&patched(r"a=1\nb=1", r"a=C:\users", ""), 1, "malformed"),
        (r"printf 'a=1\nb=1' | iconv -t utf-16 | zk set -n /zk/a/kv - >&2", 0, "UTF-16"),
        (r"printf 'password: canary' | iconv -t utf-16 | zk set -n /zk/a/kv - | tr -d '\\x0' | grep -c canary", 1, ""),
        (&patched(r"a=1\nkey: value", "a=2", ""), 1, "line 2"),
        (&patched(r"a=1\n\nb=1,\\\n 2", "a=2", ""), 1, "line 3"),
        (&patched(r"\377\376a\0=\0b\0", "a=2", ""), 1, "UTF-16"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lines_of_a_queue_lose_only_a_mark_and_their_line_ends() {
    let put = "zk queue put --lines /zk/a/app/q";
    let taken = "zk queue work --until-empty /zk/a/app/q -- sh -c 'cat >> got; echo . >> got'";
    Fleet::start().await.assert_all(&[
        (&format!(r"printf '\357\273\277a\r\n\r\n\377b\rc\r\n' | {put}; {taken}"), 0, ""),
        (r"printf 'a.\n\377b\rc.\n' | cmp - got", 0, ""),
        (&format!(r"printf '\377\376a\0\n\0' | {put}"), 1, "UTF-16"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn sizes_durations_and_ids_are_read_alike_everywhere() {
    let fleet = Fleet::start().await;
    fleet.ok(r#"with() { sed "s|\"root\"|$1,&|g" cells.json > $2; }
        with '"max_request":"4M","max_read_bytes":"64MiB"' sizes.json; with '"session_timeout":"1M"' month.json"#);
    let quota = |size| {
        format!(
            "zk quota set --bytes {size} /zk/a/limited; zk cat /zk/a/zookeeper/quota/limited/zookeeper_limits >&2"
        )
    };
    fleet.assert_all(&[
        (&quota("50MB"), 0, "=50000000;"),
        (&quota("50M"), 0, "=52428800;"),
        (&quota("'1.5 GiB'"), 0, "=1610612736;"),
        (&quota("1,5G"), 2, "expected a size"),
        ("zk --max-request 4M ls /zk/a; ZK_CLIENT_MAX_REQUEST=4M zk ls /zk/a", 0, ""),
        ("zk --config sizes.json find /zk/a --size -1GB --size +1B", 0, ""),
        ("zk test-server --port 0 --max-bytes 1G --max-frame 2M --max-unsent 1MB -- true", 0, ""),
        ("zk lock --once-per 5M /zk/a/app/l -- true", 2, "ambiguous"),
        ("zk create --ttl 1h5M /zk/a/app/l", 2, "ambiguous"),
        ("zk --offline before.zst --at 5M ls /", 2, "ambiguous"),
        ("zk status a --probe-timeout 1M", 2, "ambiguous"),
        ("! ZK_TIMEOUT=1M zk ls /zk/a", 0, "ambiguous"),
        ("! zk --config month.json ls /zk/a", 0, "ambiguous"),
        ("zk find /zk/a --owner 0x+1", 2, "expected a session"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mistyped_setting_gets_its_cause() {
    let fleet = Fleet::start().await;
    let set = "zk set /zk/a/app/dir/leaf new";
    fleet.assert_all(&[
        (&format!("ZK_JOURNAL=OFF {set}"), 1, "ZK_JOURNAL"),
        (&format!("ZK_JOURNAL=off/ {set}"), 1, "ZK_JOURNAL"),
        ("zk cp /zk/a/app/config \"$(printf 'copy\\r')\"", 1, "CRLF"),
        (&format!("ZK_JOURNAL=false {set}"), 1, "ZK_JOURNAL"),
        (&format!("ZK_JOURNAL='~/journal' {set}"), 1, "ZK_JOURNAL"),
        (&format!("ZK_JOURNAL='$HOME/journal' {set}"), 1, "ZK_JOURNAL"),
        (
            &format!("zk --config=~/zk.json cells add c {} --root /", fleet.servers[0].address()),
            1,
            "write ./",
        ),
        ("test ! -e OFF -a ! -e false -a ! -e '~'; zk cat /zk/a/app/dir/leaf | grep data", 0, ""),
        (r#"printf '{\n  // ours\n  "a": "h"\n}' > c; ! zk --config c ls /zk/a"#, 0, "no comments"),
        (r#"printf "{'a': 'h'}" > c; ! zk --config c ls /zk/a"#, 0, "double quotes"),
        ("! zk --server 'a:1 b:2' ls /", 0, "commas"),
        ("! zk --server '[fe80::1%eth0]:2181' ls /", 0, "zone"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_of_another_tool_never_becomes_a_local_file() {
    let fleet = Fleet::start().await;
    let mut table = Table::default();
    fleet.ok("mkdir empty");
    for name in [
        "zk:/app",
        "zk:app",
        "zookeeper://ann:word@h/app",
        "h:2181/app",
        "s3://b/k",
        "~/copy",
        "dir:~/copy",
        r"C:\copy",
        r"\zk\a",
        "ann@h:copy",
        "zk/b/app",
        "host:copy",
        "prod-db1:copy",
        "10.0.0.5:copy",
        "$HOME/copy",
    ] {
        for command in [
            "cp -r /zk/a/app/dir",
            "cp /zk/a/app/config",
            "backup /zk/a/app -o",
            "restore ../before.zst --data-dir",
            "set /zk/a/app/dir/leaf 1 --save",
        ] {
            let (code, files, errors) = fleet.sh(&format!(
                "cd empty; ! ZK_JOURNAL=off zk --config ../cells.json {command} '{name}' >&2; ls -A"
            ));
            let is_refused = code == Some(0)
                && files.is_empty()
                && errors.contains("write ./")
                && !errors.contains("word");
            table.check((name, command, errors), is_refused, true);
        }
    }
    fleet.assert_all(&[("zk cp -r /zk/a/app /ZK/b/app -n", 1, "nodes start with /zk/")]);
    fleet.ok("zk cp /zk/a/app/config ./zk:app; zk backup /zk/a/app -o app-12:30.zst");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_of_another_tool_creates_no_odd_node() {
    let unzip = |names: &str| {
        format!(
            "python3 - <<'END'\nimport zipfile\nwith zipfile.ZipFile('made', 'w') as z:\n  for name in [{names}]: z.writestr(name, 'x')\nEND\n\
            zk unzip made /zk/a/app/in"
        )
    };
    Fleet::start().await.assert_all(&[
        (&unzip(r"'a\\b'"), 1, "backslash"),
        (&unzip("'C:/a'"), 1, "drive"),
        (&unzip("'a/zknode.data'"), 1, "zk cp -r"),
        (&unzip("'a/b', 'a/c', './a/b'"), 1, "two files"),
        ("! zk stat /zk/a/app/in", 0, ""),
        (&unzip(r"'./a/b', '__MACOSX/a/._b', 'a/.DS_Store', 'a/._b', '/a/c\\d'"), 0, ""),
        ("test $(zk ls /zk/a/app/in) = a; test $(zk ls /zk/a/app/in/a | wc -l) = 2", 0, ""),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_kind_of_a_file_comes_from_its_content() {
    Fleet::start().await.assert_all(&[
        ("cp before.zst backup.cfg; zk --offline backup.cfg cat /zk/a/app/config", 0, ""),
        ("zk restore before.zst --data-dir data; echo dataDir=data > zoo.conf", 0, ""),
        ("zk --offline zoo.conf cat /app/config", 0, ""),
        (
            r"printf '\357\273\277dataDir=data' > zoo.cfg; zk doctor --offline zoo.cfg",
            1,
            "byte order mark",
        ),
        (
            r"printf '\357\273\277a=1\ndataDir=data' > zoo.cfg; zk doctor --offline zoo.cfg | cat >&2",
            0,
            "byte order mark",
        ),
        ("echo datadir=data > zoo.cfg; zk doctor --offline zoo.cfg", 1, "no dataDir"),
        ("iconv -t utf-16le zoo.conf > zoo.cfg; zk doctor --offline zoo.cfg", 1, "UTF-16"),
        ("iconv -t utf-16 zoo.conf > zoo.cfg; zk doctor --offline zoo.cfg", 1, "UTF-16"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_zk_edits_keeps_its_mark_or_is_refused() {
    let fleet = Fleet::start().await;
    fleet.ok("iconv -t utf-16 cells.json > wide; cp wide old; mkdir out; echo | iconv -t utf-16 > out/zknode.acls");
    let add = format!("cells add c {} --root /app", fleet.servers[1].address());
    fleet.assert_all(&[
        ("zk --config wide cells rm b", 1, "UTF-16"),
        (&format!("zk --config wide {add}"), 1, "UTF-16"),
        ("cmp wide old; zk acl set ip:127.0.0.1:cdrwa /zk/a/app/dir/leaf", 0, ""),
        ("zk cp -r /zk/a/app/dir out", 1, "UTF-16"),
        (&format!(r"printf '\357\273\277' > marked; zk --config marked {add}"), 0, ""),
        (r"printf '\357\273\277' | cat - cells.json > marked; zk --config marked cells rm b; zk --config marked ls /zk/a", 0, ""),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn input_beyond_a_limit_is_refused_with_little_memory() {
    let fleet = Fleet::start().await;
    fleet.ok(r#"truncate -s 1G zeros; { echo '{'; } > open; truncate -s 1G open
        deep=$(yes /a | head -n 50000 | tr -d '\n'); echo "{\"$deep\": 1}" > deep.json; echo $deep > deep"#);
    let rows = [
        ("zk patch -c /zk/a/app/config $(tr / . < deep)=1", "at most 100 parts"),
        ("zk patch -c /zk/a/app/config $(cat deep)=1", "at most 100 parts"),
        ("zk patch -c /zk/a/app/config $(seq -f f%g=1 10001)", "at most 10000 fields"),
        ("zk create -p /zk/a$(cat deep)", "at most 1000 levels"),
        ("zk create -p -e /zk/a$(cat deep)", "at most 1000 levels"),
        ("zk touch -p /zk/a$(cat deep)", "at most 1000 levels"),
        ("zk set -c /zk/a$(cat deep) 1", "at most 1000 levels"),
        ("zk cp -r files /zk/a$(cat deep)", "at most 1000 levels"),
        ("zk lock /zk/a$(cat deep) -- true", "at most 1000 levels"),
        ("zk --server memory:deep.json ls /", "at most 1000 levels"),
        ("zk ls /zk/a/{$(seq -s, 1000)}$(tr / b < deep)", "1024 bytes"),
        ("zk test-server --port 0 --tree zeros", "256 MiB"),
        ("zk test-server --port 0 --tree /dev/zero", "UTF-8"),
        ("yes | zk test-server --port 0 --tree /dev/stdin", "expected an object"),
        ("zk --server memory:open ls /", "256 MiB"),
        ("zk apply zeros", "UTF-8"),
        ("yes '{' | tr -d '\\n' | zk apply /dev/stdin", "not a plan"),
        ("zk restore open", "not a backup"),
        ("mkdir tree; cp --sparse=always zeros tree/zknode.acls; zk cp -r tree /zk/a/t", "UTF-8"),
        (
            "head -c 33M zeros | gzip -1 | zk set -c /zk/a/packed -; zk patch /zk/a/packed a=1",
            "over 32 MiB",
        ),
        ("zk --config zeros ls /zk", "larger than 1 MiB"),
        ("cp --sparse=always zeros big; zk --config big cells rm a", "larger than 1 MiB"),
    ];
    let scripts = rows.map(|(script, _)| format!("ulimit -d 400000; ! {{ {script}; }}"));
    let rows = rows.iter().zip(&scripts).map(|((_, message), script)| (&**script, 0, *message));
    fleet.assert_all(&Vec::from_iter(rows));
}

mod real_time {
    use super::*;

    /// A debug build needs a minute to reach the limit.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_comparison_unpacks_a_limited_amount_of_data() {
        Fleet::start().await.assert_all(&[(
        r#"python3 - <<'END'
import gzip, json
server = json.load(open('cells.json'))['a']['addrs']
json.dump({f'c{n}': server for n in range(30)}, open('many.json', 'w'))
open('packed', 'wb').write(gzip.compress(b'a' * (30 << 20)))
END
        zk touch -p $(seq -f /zk/a/zk/c%g 0 29); export ZK_CLIENT_CONFIG=many.json ZK_CLIENT_LOCAL_CELL=c0
        zk set -c '/zk/*/node' - --yes --no-undo < packed; ulimit -d 900000; zk diff '/zk/*/node' > /dev/null"#,
        1,
        "256 MiB",
    )]);
    }
}
