//! Copies of trees do no harm: the source stays, and its secrets stay secret.

use std::sync::Arc;

use zkcells::{
    Acl, Auth, Cells, Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Intercept, MemoryConn,
    MemoryEnsemble, MetaConn, Mode, Pending, Perms, SessionOptions, Version, ZkConn, tree,
};
use zkcells_change::rollout::{Rollout, Unsupervised};
use zkcells_change::{SyncOptions, plan_sync};
use zkcells_data::sources::Subtree;
use zkcells_testkit::UntilStalled as _;
use zkcells_testkit::cells::fresh_root;

use crate::support::changes;
use crate::support::servers::addrs;

/// Syncs, and returns the errors of the skipped subtrees.
async fn sync(from: (&dyn Conn, &str), to: (&dyn Conn, &str)) -> Result<Vec<Error>, Error> {
    let source = Subtree::at(from.0, from.1)?;
    let target = Subtree::at(to.0, to.1)?;
    Ok(changes::sync(&source, &target, &SyncOptions::default()).await?.skipped)
}

/// Returns a connection on which another client adds a child to `/app` before each request.
fn busy(ensemble: &MemoryEnsemble) -> Arc<Intercept<MemoryConn>> {
    let other = ensemble.connect();
    Intercept::new(Arc::new(ensemble.connect())).on(move |_| {
        other.create("/app/job-", "", Mode::PersistentSequential).until_stalled().unwrap().unwrap();
        None
    })
}

#[tokio::test]
async fn overlapping_trees_are_refused_while_another_client_writes() {
    for (from, to) in
        [("/app/new", "/app"), ("/app", "/app"), ("/app/new", "/"), ("/app", "/app/x")]
    {
        let ensemble = MemoryEnsemble::from_json(r#"{"/app/new/a": "1"}"#).unwrap();
        let source = busy(&ensemble);
        let target = busy(&ensemble);
        let synced = sync((&source, from), (&target, to)).await;
        assert_eq!(synced.unwrap_err().kind(), ErrorKind::BadArguments, "{from} to {to}");
        assert_eq!(source.get("/app/new/a").await.unwrap().data, "1");
    }
}

#[tokio::test]
async fn a_source_that_is_mounted_inside_of_the_target_stays() {
    let servers = addrs("nyc");
    let top = format!("/{}", fresh_root());
    let config = format!(
        r#"{{"all": {{"addrs": "{servers}", "root": "{top}"}},
             "part": {{"addrs": "{servers}", "root": "{top}/app/new"}}}}"#
    );
    let conn = MetaConn::new(Cells::builder().config_json(config).build().unwrap());
    conn.create("/zk/all", "", Mode::Persistent).await.unwrap();
    tree::create_all(&conn, "/zk/all/app/new/a", "1", Mode::Persistent).await.unwrap();
    let synced = sync((&conn, "/zk/part"), (&conn, "/zk/all/app")).await;
    assert_eq!(conn.get("/zk/part/a").await.unwrap().data, "1");
    assert_eq!(synced.unwrap_err().kind(), ErrorKind::BadArguments);
}

#[tokio::test]
async fn an_overlap_that_a_chroot_hides_is_refused_before_the_first_write() {
    let servers = addrs("nyc");
    let top = format!("/{}", fresh_root());
    let connect = |chroot: &str| {
        ZkConn::new(&format!("{servers}{chroot}"), SessionOptions::default()).unwrap()
    };
    let whole = connect("");
    let part = connect(&format!("{top}/x/z"));
    for (path, data) in [("a", "outer"), ("x/z/a", "inner"), ("x/z/dir/b", "")] {
        tree::create_all(&whole, format!("{top}/{path}"), data, Mode::Persistent).await.unwrap();
    }
    let before = tree::walk(&whole, &top).await.unwrap();
    for path in ["/", "/dir", "/new/copy"] {
        let into = sync((&whole, &top), (&part, path)).await;
        assert_eq!(into.unwrap_err().kind(), ErrorKind::BadArguments, "{path}");
        let out_of = sync((&part, path), (&whole, &top)).await;
        assert_eq!(out_of.unwrap_err().kind(), ErrorKind::BadArguments, "{path}");
        assert_eq!(tree::walk(&whole, &top).await.unwrap(), before, "{path}");
        assert_eq!(part.get("/a").await.unwrap().data, "inner");
    }
    sync((&whole, &format!("{top}/a")), (&part, "/beside")).await.unwrap();
    tree::remove_all(&whole, &top).await.unwrap();
}

#[tokio::test]
async fn ensembles_with_equal_stats_are_not_taken_for_one() {
    let [old, new] = [(); 2].map(|()| MemoryConn::new());
    for (conn, data) in [(&old, "old"), (&new, "new")] {
        conn.create("/a", data, Mode::Persistent).await.unwrap();
    }
    assert_eq!(old.exists("/").await.unwrap(), new.exists("/").await.unwrap());
    sync((&old, "/"), (&new, "/")).await.unwrap();
    assert_eq!(new.get("/a").await.unwrap().data, "old");
}

#[tokio::test]
async fn an_ephemeral_source_deletes_nothing() {
    let conn = MemoryEnsemble::from_json(r#"{"/app/a": "1"}"#).unwrap().connect();
    conn.create("/me", "", Mode::Ephemeral).await.unwrap();
    let synced = sync((&conn, "/me"), (&conn, "/app")).await;
    assert_eq!(tree::walk(&conn, "/app").await.unwrap(), ["/app/a"]);
    assert_eq!(synced.unwrap_err().kind(), ErrorKind::BadArguments);
}

fn connect_as(ensemble: &MemoryEnsemble, user: Option<&str>) -> MemoryConn {
    let auth = user.map(|user| Auth::digest(user, "password"));
    ensemble
        .connect_with(auth.into_iter().fold(SessionOptions::default(), SessionOptions::with_auth))
}

fn only_ann() -> Vec<Acl> {
    vec![Acl::digest(Perms::ALL, "ann", "password")]
}

/// Creates `/vault` and `/vault/key`, which only Ann may read.
async fn create_vault(ann: &MemoryConn) {
    for path in ["/vault", "/vault/key"] {
        ann.create(path, "secret", CreateOptions::default().with_acl(only_ann())).await.unwrap();
    }
}

/// Panics if an anonymous client can read a secret below `/copy`.
fn assert_secret(stranger: &MemoryConn) {
    for path in ["/copy", "/copy/key"] {
        let node = stranger.get(path).until_stalled().unwrap();
        assert!(!node.is_ok_and(|node| node.data == "secret"), "{path} is readable");
    }
    let children = stranger.children("/copy").until_stalled().unwrap();
    assert!(!children.is_ok_and(|children| children.names.contains(&"key".into())));
}

/// Returns a connection that checks the secrets before each request, and fails after `left` requests.
fn spied(
    ensemble: &MemoryEnsemble,
    user: Option<&str>,
    mut left: i32,
) -> Arc<Intercept<MemoryConn>> {
    let stranger = ensemble.connect();
    Intercept::new(Arc::new(connect_as(ensemble, user))).on(move |request| {
        assert_secret(&stranger);
        left -= 1;
        (left < 0).then(|| Pending::ready(Err(request.error(ErrorKind::NotSent))))
    })
}

#[tokio::test]
async fn a_sync_shows_no_secret_at_any_moment_even_if_it_fails() {
    let source = connect_as(&MemoryEnsemble::new(), Some("ann"));
    create_vault(&source).await;
    for user in [None, Some("ann"), Some("operator")] {
        for tree in ["{}", r#"{"/copy": "open"}"#] {
            for requests in 0..60 {
                let ensemble = MemoryEnsemble::from_json(tree).unwrap();
                let failing = spied(&ensemble, user, requests);
                let first = sync((&source, "/vault"), (&failing, "/copy")).await;
                assert_secret(&ensemble.connect());
                if first.is_ok_and(|skipped| skipped.is_empty()) {
                    assert_eq!(
                        connect_as(&ensemble, Some("ann")).acl("/copy").await.unwrap().0,
                        only_ann()
                    );
                    continue;
                }
                let target = spied(&ensemble, user, i32::MAX);
                let skipped = sync((&source, "/vault"), (&target, "/copy")).await.unwrap();
                assert_secret(&ensemble.connect());
                let copied = connect_as(&ensemble, Some("ann")).get("/copy/key").await;
                assert_eq!(
                    copied.is_ok(),
                    user.is_some(),
                    "{user:?} {tree} {requests} {skipped:?}"
                );
                assert!(user.is_some() || !skipped.is_empty());
            }
        }
    }
}

#[tokio::test]
async fn a_copy_of_protected_nodes_is_protected() {
    for tree in ["{}", r#"{"/copy/other": "open"}"#] {
        let ensemble = MemoryEnsemble::from_json(tree).unwrap();
        let ann = spied(&ensemble, Some("ann"), i32::MAX);
        create_vault(&ann.inner()).await;
        changes::copy(&ann, "/vault", "/copy").await.unwrap();
        for path in ["/copy", "/copy/key"] {
            assert_eq!(ann.acl(path).await.unwrap().0, only_ann());
        }
    }
}

#[tokio::test]
async fn a_node_that_gets_protected_during_a_sync_shows_no_secret() {
    for mut requests_left in 0..30 {
        let ensemble = MemoryEnsemble::from_json(r#"{"/vault/old": ""}"#).unwrap();
        let ann = connect_as(&ensemble, Some("ann"));
        let source = Intercept::new(Arc::new(connect_as(&ensemble, Some("ann")))).on(move |_| {
            if requests_left == 0 {
                ann.set_acl("/vault", only_ann(), Version::Any).until_stalled().unwrap().unwrap();
                ann.set("/vault", "secret", Version::Any).until_stalled().unwrap().unwrap();
                let options = CreateOptions::default().with_acl(only_ann());
                ann.create("/vault/key", "secret", options).until_stalled().unwrap().unwrap();
            }
            requests_left -= 1;
            None
        });
        let copies = MemoryEnsemble::new();
        sync((&source, "/vault"), (&connect_as(&copies, Some("ann")), "/copy")).await.unwrap();
        assert_secret(&copies.connect());
    }
}

#[tokio::test]
async fn a_node_whose_acl_changes_during_every_read_is_not_synced() {
    let ensemble = MemoryEnsemble::from_json(r#"{"/app": ""}"#).unwrap();
    let other = ensemble.connect();
    let source = Intercept::new(Arc::new(ensemble.connect())).on(move |_| {
        other.set_acl("/app", Acl::open(), Version::Any).until_stalled().unwrap().unwrap();
        None
    });
    let synced = sync((&source, "/app"), (&MemoryConn::new(), "/copy")).await;
    assert_eq!(synced.unwrap_err().kind(), ErrorKind::Contended);
}

#[tokio::test]
async fn a_copy_neither_opens_an_existing_node_nor_locks_out_its_owner() {
    let read = Acl::world(Perms::READ);
    let bob = Acl::digest(Perms::ALL, "bob", "password");
    for (source, target, is_copied) in [
        (vec![read.clone()], only_ann(), false),
        (vec![read.clone(), bob], only_ann(), false),
        (vec![read.clone()], [only_ann(), vec![read]].concat(), false),
        (vec![Acl::world(zkcells::vitess::PERM_FILE)], only_ann(), true),
    ] {
        let ann = connect_as(&MemoryEnsemble::new(), Some("ann"));
        for (path, acl) in [("/from", &source), ("/to", &target)] {
            ann.create(path, path, CreateOptions::default().with_acl(acl.clone())).await.unwrap();
        }
        let copied = changes::copy(&ann, "/from", "/to").await;
        assert_eq!(ann.acl("/to").await.unwrap().0, target, "{source:?}");
        assert_eq!(copied.is_ok(), is_copied, "{source:?}");
        assert_eq!(ann.get("/to").await.unwrap().data == "/from", is_copied);
    }
}

#[tokio::test]
async fn the_largest_nodes_that_servers_accept_are_synced() {
    let connect = |cell| ZkConn::new(&addrs(cell), SessionOptions::default()).unwrap();
    let source = connect("nyc");
    let target = connect("global");
    let top = format!("/{}", fresh_root());
    // The second node fits into a `set`, but not into a `create`.
    let nodes = [("a", 1_048_000), ("b", 1_048_545 - top.len()), ("c", 1)];
    for (name, size) in nodes {
        let path = format!("{top}/{name}");
        tree::ensure_path(&source, &path).await.unwrap();
        source.set(&path, vec![7; size], Version::Any).await.unwrap();
    }
    assert!(sync((&source, &top), (&target, &top)).await.unwrap().is_empty());
    for (name, size) in nodes {
        assert_eq!(target.get(format!("{top}/{name}")).await.unwrap().data.len(), size);
    }
    // With a longer path it fits into no request, and only that node is left out.
    let longer = format!("{top}/a-longer-name");
    let skipped = sync((&source, &top), (&target, &longer)).await.unwrap();
    assert_eq!(skipped.iter().map(Error::kind).collect::<Vec<_>>(), [ErrorKind::TooLarge]);
    assert_eq!(target.children(&longer).await.unwrap().names, ["a", "c"]);
    for conn in [source, target] {
        tree::remove_all(&conn, &top).await.unwrap();
    }
}

#[tokio::test]
async fn a_copy_keeps_the_other_children_and_the_wider_acls_of_existing_nodes() {
    let tree = r#"{"/from/a": "1", "/to/a": "old", "/to/a/other": ""}"#;
    let conn = MemoryEnsemble::from_json(tree).unwrap().connect();
    let acl = vec![Acl::world(Perms::ALL), Acl::digest(Perms::READ, "a", "b")];
    conn.set_acl("/to/a", acl.clone(), Version::Any).await.unwrap();
    assert_eq!(changes::copy(&conn, "/from", "/to").await.unwrap().edits.len(), 1);
    assert_eq!(conn.get("/to/a").await.unwrap().data, "1");
    assert_eq!(conn.acl("/to/a").await.unwrap().0, acl);
    assert!(conn.exists("/to/a/other").await.unwrap().is_some());
}

#[tokio::test]
async fn a_large_copy_takes_few_requests_and_can_be_rolled_back() {
    let conn = MemoryConn::new();
    let nodes = (0..20_000).map(|n| (format!("/from/{}/{n}", n % 5), format!("{n}")));
    tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
    let spy = zkcells_testkit::Spy::new(conn.ensemble().connect());
    let source = Subtree::at(&conn, "/from").unwrap();
    let target = Subtree::at(&spy, "/to").unwrap();
    let options = SyncOptions::default();
    let planned = plan_sync(&source, &target, &options, &mut |_| Ok(())).await;
    let plan = planned.unwrap().edits;
    assert!(plan.cells()[0].edits.is_paged());
    spy.take();
    let mut rollout = Rollout::new(plan);
    changes::apply(&spy, &mut rollout).await.unwrap();
    assert!(spy.take().len() < 100);
    assert_eq!(tree::walk(&conn, "/to").await.unwrap().len(), 20_005);
    rollout.roll_back(&conn, &Unsupervised).await;
    assert_eq!(conn.exists("/to").await.unwrap(), None);
}

#[tokio::test]
async fn cells_that_one_transaction_has_created_do_not_overlap() {
    let servers = addrs("nyc");
    let top = format!("/{}", fresh_root());
    let connect = |chroot: &str| {
        ZkConn::new(&format!("{servers}{chroot}"), SessionOptions::default()).unwrap()
    };
    let paths = ["a/x", "b/y"].map(|path| (format!("{top}/{path}"), ""));
    tree::create_many(&connect(""), paths, Mode::Persistent).await.unwrap();
    let [a, b] = ["a", "b"].map(|name| connect(&format!("{top}/{name}")));
    let source = Subtree::at(&a, "/").unwrap();
    let target = Subtree::at(&b, "/y").unwrap();
    let mut options = SyncOptions::default();
    for dry_run in [true, false] {
        options.dry_run = dry_run;
        plan_sync(&source, &target, &options, &mut |_| Ok(())).await.unwrap();
    }
}

/// Ann's secret is replaced by public data or by Bob's secret, and that is rolled back.
#[tokio::test]
async fn neither_the_old_nor_the_new_data_is_shown_under_the_other_acl() {
    for new_acl in [Acl::open(), vec![Acl::digest(Perms::ALL, "bob", "password")]] {
        let source = connect_as(&MemoryEnsemble::new(), Some("bob"));
        let options = CreateOptions::default().with_acl(new_acl.clone());
        source.create("/n", "new", options).await.unwrap();
        let ensemble = MemoryEnsemble::new();
        let admin = Acl::digest(Perms::ALL, "operator", "password");
        let old_acl = [only_ann(), vec![admin]].concat();
        let bob = connect_as(&ensemble, Some("bob"));
        bob.create("/n", "old", CreateOptions::default().with_acl(old_acl.clone())).await.unwrap();
        let ann = connect_as(&ensemble, Some("ann"));
        let is_public = new_acl == Acl::open();
        let operator = Arc::new(connect_as(&ensemble, Some("operator")));
        let target = Intercept::new(operator).on(move |_| {
            let sees = |conn: &MemoryConn, data| {
                conn.get("/n").until_stalled().unwrap().is_ok_and(|node| node.data == data)
            };
            assert!(!sees(&bob, "old") && (is_public || !sees(&ann, "new")));
            None
        });
        let from = Subtree::at(&source, "/n").unwrap();
        let to = Subtree::at(&target, "/n").unwrap();
        let planned = plan_sync(&from, &to, &SyncOptions::default(), &mut |_| Ok(())).await;
        let mut rollout = Rollout::new(planned.unwrap().edits);
        changes::apply(&target, &mut rollout).await.unwrap();
        assert_eq!(connect_as(&ensemble, Some("bob")).acl("/n").await.unwrap().0, new_acl);
        rollout.roll_back(&target, &Unsupervised).await;
        if is_public {
            assert_eq!(target.get("/n").await.unwrap().data, "old");
            assert_eq!(target.acl("/n").await.unwrap().0, old_acl);
        }
    }
}

#[tokio::test]
async fn no_temporary_acl_stays_after_a_rollback_that_was_interrupted() {
    let sealed = vec![Acl::digest(Perms::READ | Perms::ADMIN, "ann", "password")];
    for mut requests in 0..40 {
        let tree = r#"{"/a/new/leaf": "", "/a/old": "1", "/b/old": "2"}"#;
        let ensemble = MemoryEnsemble::from_json(tree).unwrap();
        let ann = connect_as(&ensemble, Some("ann"));
        for path in ["/a/new", "/a/old"] {
            ann.set_acl(path, sealed.clone(), Version::Any).await.unwrap();
        }
        let [from, to] = ["/a", "/b"].map(|path| Subtree::at(&ann, path).unwrap());
        let planned = plan_sync(&from, &to, &SyncOptions::default(), &mut |_| Ok(())).await;
        let mut rollout = Rollout::new(planned.unwrap().edits);
        changes::apply(&ann, &mut rollout).await.unwrap();
        // Its parent stays, too.
        ann.set("/b/new/leaf", "another client's", Version::Any).await.unwrap();
        let failing =
            Intercept::new(Arc::new(connect_as(&ensemble, Some("ann")))).on(move |request| {
                requests -= 1;
                (requests < 0).then(|| Pending::ready(Err(request.error(ErrorKind::NotSent))))
            });
        rollout.roll_back(&failing, &Unsupervised).await;
        rollout.roll_back(&ann, &Unsupervised).await;
        assert_eq!(ann.acl("/b/new").await.unwrap().0, sealed, "{requests}");
        assert_eq!(ann.acl("/b/old").await.unwrap().0, Acl::open(), "{requests}");
        assert_eq!(ann.get("/b/old").await.unwrap().data, "2");
    }
}

#[tokio::test]
async fn a_protected_node_that_is_too_large_for_a_create_is_copied_with_its_data() {
    let ensemble = MemoryEnsemble::new();
    let [ann, bob] = ["ann", "bob"].map(|user| {
        ensemble.connect_with(SessionOptions::default().with_auth(Auth::digest(user, "word")))
    });
    let options = CreateOptions::default().with_acl(vec![Acl::digest(Perms::ALL, "ann", "word")]);
    ann.create("/old", "", options).await.unwrap();
    let data = vec![7; zkcells::internal::MAX_REQUEST - 50];
    ann.set("/old", data.clone(), Version::Any).await.unwrap();
    assert!(sync((&ann, "/old"), (&bob, "/new")).await.unwrap().is_empty());
    assert!(ann.get("/new").await.unwrap().data == data);
}
