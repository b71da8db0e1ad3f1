//! `zk` with TLS, key stores and credentials.

use std::net::TcpListener;
use std::process::{Output, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};
use tokio::process::Command;
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::Route;

use crate::support::command::{Workdir, done, outcome, zk};
use crate::support::passwords::{config_with_secret, rotate, server_with_password};
use crate::support::pki::{Pki, STORE_PASSWORD, assert_verdict};
use crate::support::secured::{DIGESTS, PASSWORD, Secured};
use crate::support::servers::{nyc, proxy_to};
use crate::support::tls_front::TlsSite;
use crate::support::{soon, until};

fn run(args: &[&str]) -> Output {
    zk().args(args).env_remove("ZK_CLIENT_CONFIG").output().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn command_uses_one_ensemble_without_a_file() {
    let server = Secured::shared().await;
    let file = |name: &str| server.file(name).display().to_string();
    let plain = server.ensemble.addrs();
    let name = format!("/{}", zkcells_testkit::cells::fresh_root());
    let ok = |args: &[&str]| {
        let output = run(args);
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    ok(&["--server", &plain, "touch", "-p", &format!("{name}/conf/port")]);
    ok(&["--server", &plain, "set", &format!("{name}/conf/port"), "80"]);
    let below = format!("{plain}{name}");
    assert_eq!(ok(&["--server", &below, "cat", "/conf/*"]), "80");
    assert_eq!(ok(&["--server", &below, "ls", "-R", "/"]), "/conf\n/conf/port\n");
    let missing = format!("{plain}{name}/none");
    for subcommand in
        [&["touch", "-p", "/a/b"][..], &["touch", "/a"], &["cp", "Cargo.toml", "/a/b"]]
    {
        let output = run(&[&["--server", &missing], subcommand].concat());
        let text = String::from_utf8(output.stderr).unwrap();
        let why = format!(
            "the cell's root is missing: the chroot {name}/none is not on its servers; check"
        );
        assert_eq!((text.matches(&why).count(), text.lines().count()), (1, 1), "{text}");
    }
    let tls = format!("localhost:{}{name}", server.address.port());
    let ca = file("ca.pem");
    let cert = file("client.pem");
    let key = file("client.key");
    let tls = ["--server", &tls, "--tls-ca", &ca, "--tls-cert", &cert, "--tls-key", &key];
    assert_eq!(ok(&[&tls[..], &["cat", "/conf/port"]].concat()), "80");
    // A plain port refuses TLS, so each of these works only if one side alone uses it.
    let plain = format!("zk://{below}");
    let secure = format!("zk://{}", tls[1]);
    let conf = format!("{plain}/conf");
    let copy = format!("{secure}/copy");
    ok(&["sync", "--yes", "--target-tls-ca", &ca, &conf, &copy]);
    ok(&["diff", "--source-tls-ca", &ca, &copy, &conf]);
    ok(&["mv", "--yes", "--source-tls-ca", &ca, &copy, &format!("{plain}/moved")]);
    assert_eq!(ok(&["--server", &below, "ls", "/"]), "conf\nmoved\n");
}

#[tokio::test]
async fn secrets_are_in_no_output() {
    let server = Secured::shared().await;
    let address = server.address.to_string();
    let path = format!("/{}", fresh_root());
    let mut auth = Vec::new();
    let sasl = ("sasl", "alice", PASSWORD);
    for (scheme, user, password) in
        DIGESTS.map(|(user, password)| ("digest", user, password)).into_iter().chain([sasl])
    {
        let file = server.file(&format!("{user}.secret"));
        std::fs::write(&file, format!("{user}:{password}\n")).unwrap();
        auth.push(format!("{scheme}:{}", file.display()));
    }
    let file = |name: &str| server.file(name).display().to_string();
    let ca = file("ca.pem");
    let cert = file("client.pem");
    let key = file("client.key");
    let tls = ["--tls-ca", &ca, "--tls-cert", &cert, "--tls-key", &key];
    let access = ["--server", &address, "--auth", &auth.join(",")];
    for (subcommand, is_ok) in [
        (&["create", "--acl", "auth::cdrwa", &path, ""][..], true),
        (&["acl", "get", &path], true),
        (&["cells"], true),
        (&["rm", &path], true),
        (&["cat", &path], false),
        (&["--auth", DIGESTS[0].1, "ls", "/"], false),
    ] {
        let output = run(&[&access[..], &tls, subcommand].concat());
        assert_eq!(output.status.success(), is_ok, "{subcommand:?}: {output:?}");
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(server.lines_with_secrets(&printed), [""; 0], "{subcommand:?}");
    }
}

#[tokio::test]
async fn flags_and_files_name_the_stores_of_keytool() {
    let pki = Pki::new();
    pki.run(
        "keytool -genkeypair -keystore ec.p12 -storetype pkcs12 -keyalg EC -dname CN=ec
         keytool -genkeypair -keystore rsa.jks -storetype jks -keyalg RSA -dname CN=rsa -keypass:file password
         keytool -importcert -keystore trust.jks -storetype jks -file site.pem
         { keytool -list -rfc -keystore ec.p12; keytool -list -rfc -keystore rsa.jks; } >all.pem",
    );
    let server = Secured::start_as(&pki.file("server"), &pki.file("all.pem"), "").await;
    let address = server.address.to_string();
    let java = format!(
        "zookeeper.client.secure=true\n\
         zookeeper.ssl.keyStore.location=ec.p12\nzookeeper.ssl.keyStore.password={STORE_PASSWORD}\n\
         zookeeper.ssl.trustStore.location=trust.jks\nzookeeper.ssl.trustStore.passwordPath=password\n"
    );
    let tls = json!({
        "cert": "rsa.jks", "password": { "env": "STORE" },
        "ca": "trust.jks", "ca_password": { "file": "password" },
    });
    let config = |tls| json!({ "nyc": { "addrs": address, "root": "/", "tls": tls } }).to_string();
    for (name, text) in [
        ("old.properties", format!("{java}zookeeper.ssl.ciphersuites=TLS_RSA_WITH_NULL_MD5")),
        ("java.properties", java),
        ("stores.json", config(tls)),
        ("java.json", config(json!({ "properties": "java.properties" }))),
        ("inline.json", config(json!({ "password": STORE_PASSWORD }))),
    ] {
        std::fs::write(pki.file(name), text).unwrap();
    }
    let flags = "ls / --tls-cert ec.p12 --tls-password-file password --tls-ca trust.jks \
                 --tls-ca-password-file password";
    for (args, expected) in [
        (flags, None),
        ("ls / --client-properties java.properties", None),
        ("ls /zk/nyc --config stores.json", None),
        ("ls /zk/nyc --config java.json", None),
        ("ls / --client-properties old.properties", Some("none of the configured protocols")),
        ("ls /zk/nyc --config inline.json", Some("tls: password: expected {\"file\"")),
    ] {
        let mut zk = zk();
        zk.args(args.split(' ')).current_dir(pki.file("")).env("RUST_LOG", "trace");
        zk.env("ZK_SERVER", &address).env("STORE", STORE_PASSWORD).env("ZK_TIMEOUT", "60s");
        let (code, _, errors) = outcome(zk.output().unwrap());
        assert!(!errors.contains(STORE_PASSWORD), "{errors}");
        assert_verdict(args, (code != Some(0)).then_some(errors), expected);
    }
}

/// Reads `output` up to a line that contains `part`.
async fn line_with(output: &mut (impl AsyncRead + Unpin), part: &str) {
    let mut lines = BufReader::new(output).lines();
    soon(part, async { while !lines.next_line().await.unwrap().unwrap().contains(part) {} }).await;
}

#[tokio::test]
async fn watch_and_serve_print_why_a_certificate_file_causes_an_outage() {
    let serve = "gateway --port 0 --dns 127.0.0.1:0 --dns-zone zk=/ns";
    for (args, ready) in [("watch /ns", "live"), (serve, "dns on")] {
        let site = TlsSite::start().await;
        let mut command = Command::from(zk());
        command.args(["--server", &site.address.to_string(), "--tls-ca"]);
        command.arg(site.authority.file("ca.pem")).args(args.split(' '));
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().unwrap();
        line_with(child.stdout.as_mut().unwrap(), ready).await;
        site.rename("ca.pem", "away.pem");
        // A connection that was opened before may reach the server only now.
        let cuts = until("the reason", || async {
            site.server.cut();
            false
        });
        tokio::select! {
            () = line_with(child.stderr.as_mut().unwrap(), "ca.pem cannot be read") => {}
            () = cuts => {}
        }
    }
}

#[test]
fn whoami_shows_the_identities_of_each_cell() {
    let own = json!({ "addrs": nyc(), "auth": [{ "scheme": "digest", "file": "secret" }] });
    let dir = Workdir::new(&json!({ "nyc": own, "sjc": nyc(), "lax": "127.0.0.1:1" }).to_string());
    std::fs::write(dir.dir.join("secret"), "bob:hunter2").unwrap();
    let lines = "nyc  digest  bob\nnyc  ip      127.0.0.1\nsjc  ip      127.0.0.1\n";
    assert_eq!(dir.run(&["whoami", "local", "sjc"]), done(lines));
    let (code, output, errors) = dir.run(&["whoami"]);
    assert_eq!((code, output.as_str()), (Some(3), lines), "{errors}");
    assert!(errors.contains("whoami /zk/lax"), "{errors}");
    let (_, output, _) = dir.run(&["whoami", "--json", "sjc"]);
    let expected = json!([{ "cell": "sjc", "scheme": "ip", "user": "127.0.0.1" }]);
    assert_eq!(serde_json::from_str::<Value>(&output).unwrap(), expected);
    assert_eq!(dir.run(&["--server", &nyc(), "whoami"]), done("ip  127.0.0.1\n"));
}

#[tokio::test]
async fn zk_watch_reports_a_rejection_that_follows_an_outage() {
    let old = server_with_password("old").await;
    let front = proxy_to(&old).await;
    let files = Workdir::new(&config_with_secret(&front, "sasl").to_string());
    std::fs::write(files.dir.join("secret"), "alice:old").unwrap();
    let path = files.dir.join("output");
    let output = std::fs::File::create(&path).unwrap();
    let mut watch = tokio::process::Command::from(files.zk(&["watch", "/zk/nyc/app"]));
    watch.stdout(output.try_clone().unwrap()).stderr(output).kill_on_drop(true);
    let _watch = watch.spawn().unwrap();
    let printed = async |text: &str| {
        until(text, || async { std::fs::read_to_string(&path).unwrap().contains(text) }).await;
    };
    printed("live").await;
    front.down();
    printed("cell lost").await;
    let new = rotate(&old).await;
    let address = new.address();
    front.route(move |_| Route::ForwardTo(address));
    front.accept();
    printed("rejected the credentials").await;
    printed("zookeeper.fips-mode=false").await;
}

/// A server that answers every connection with `greeting`, after it has read `wait` bytes.
fn foreign(greeting: &'static str, wait: usize) -> String {
    use std::io::{Read as _, Write as _};
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for stream in listener.incoming() {
            thread::spawn(move || {
                let mut stream = stream.unwrap();
                let _ = stream.read_exact(&mut vec![0; wait]);
                let _ = stream.write_all(greeting.as_bytes());
                // Keeps the connection open until the client closes it.
                let _ = stream.read_to_end(&mut Vec::new());
            });
        }
    });
    address
}

#[test]
fn servers_of_other_protocols_are_named() {
    for (server, name) in [
        (foreign("SSH-2.0-OpenSSH_9.2\r\n", 0), "SSH"),
        (foreign("HTTP/1.0 400 Bad Request\r\n\r\n", 16), "HTTP"),
    ] {
        let start = Instant::now();
        let output = run(&["--server", &server, "ls", "/"]);
        let text = String::from_utf8(output.stderr).unwrap();
        assert!(text.contains(&format!("this is an {name} server, not ZooKeeper")), "{text}");
        assert_eq!(text.lines().count(), 1, "{text}");
        assert!(start.elapsed() < Duration::from_secs(8), "{text}");
    }
}
