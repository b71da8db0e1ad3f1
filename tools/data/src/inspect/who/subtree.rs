//! Searches a subtree for locks, elections, barriers and other ephemeral nodes.
//!
//! First, a [`Search`] scans the subtree, and notes the paths that may be recipes in use. Then only these
//! paths are inspected as by [`find`], which takes several requests each. A *plain* node belongs to no recipe.

use std::collections::{BTreeMap, BTreeSet};

use crate::inspect::recipes::{is_contender, recipe_of};
use futures::stream;
use futures::stream::StreamExt as _;
use parking_lot::Mutex;
use zkcells::internal::NodeKind;
use zkcells::internal::tree::{ScanFilter, scan_all, scan_filtered};
use zkcells::tree::{Entry, ScanOptions};
use zkcells::{Cells, Conn, ConnExt as _, Error, ErrorKind, Node, ZkPath};

use super::{Finding, Foreign, Holder, LAST_RUN, WorkQueue, find, find_in_search};

/// How many of the found paths are read at the same time.
const MAX_CONCURRENT_READS: usize = 64;
/// The data of a larger node is not worth reading. Only a cyclic barrier has that much, and the names of its
/// children show it, too.
const MAX_DATA_BYTES: usize = 4096;

/// The participants at and below a path.
#[derive(Debug, Default)]
pub struct WhoReport {
    /// The findings, parents first. Never empty.
    pub places: Vec<(ZkPath, Finding)>,
    /// The errors of subtrees that were not searched.
    pub failed: Vec<Error>,
}

impl WhoReport {
    /// Returns the report for `top` alone.
    ///
    /// # Errors
    ///
    /// The same as for [`find`].
    pub async fn at(conn: &dyn Conn, top: &ZkPath) -> Result<WhoReport, Error> {
        let found = find(conn, top).await?;
        let mut failed = Vec::new();
        // An unreadable child may be one more member.
        if matches!(found, Finding::Other(Foreign::Members(_) | Foreign::Group(_))) {
            let options = ScanOptions::default().with_max_depth(1);
            let mut children = scan_all(conn, vec![top.clone()], options);
            while let Some(child) = children.next().await {
                failed.extend(child.err());
            }
        }
        let mut places = vec![(top.clone(), found)];
        add_rival_semaphores(&mut places);
        Ok(WhoReport { places, failed })
    }

    /// Returns the report for the first `max_nodes` nodes of the subtree `top`.
    ///
    /// If `top` itself is a recipe, only recipes are added from below.
    /// `on_nodes` gets the number of nodes that were read since its last call.
    ///
    /// # Errors
    ///
    /// The same as for [`find`], for `top` itself.
    pub async fn below(
        conn: &dyn Conn,
        top: &ZkPath,
        max_nodes: usize,
        on_nodes: impl FnMut(usize) + Send,
    ) -> Result<WhoReport, Error> {
        let mut search = Search::run(conn, top, max_nodes, on_nodes).await;
        let first = match (search.take_plain_top(top), search.leaf_top.take()) {
            (Some(members), _) => Ok(Finding::Other(Foreign::of_members(members))),
            (None, Some(node)) => find_at_leaf(conn, top, node).await,
            (None, None) => find(conn, top).await,
        };
        let Search { mut paths, members, mut failed, .. } = search;
        let first = match first {
            Err(err) if affects_one_subtree(&err, top) => {
                // The search has usually reported it already.
                if failed.is_empty() {
                    failed.push(err);
                }
                Finding::Other(Foreign::Unknown(
                    "no known lock, election or barrier in the readable nodes",
                ))
            }
            first => first?,
        };
        // `first` already covers `top`, and the subdirectory that has its contenders.
        paths.remove(top);
        if let Finding::Queue(queue) = &first {
            paths.retain(|path| !queue.is_in(path));
        }
        let lists_plain_nodes =
            matches!(first, Finding::Other(Foreign::Members(_) | Foreign::Unknown(_)));
        let mut places = vec![(top.clone(), first)];
        for (dir, members) in members {
            if lists_plain_nodes && dir != *top && dir.is_in(top) && !paths.contains(&dir) {
                places.push((dir, Finding::Other(Foreign::of_members(members))));
            }
        }
        let reads = paths.into_iter().map(|path| async move {
            let found = find_in_search(conn, &path).await;
            (path, found)
        });
        let mut reads = stream::iter(reads.collect::<Vec<_>>()).buffered(MAX_CONCURRENT_READS);
        while let Some((path, found)) = reads.next().await {
            match found {
                Ok(known @ Finding::Other(Foreign::Group(_))) => places.push((path, known)),
                Ok(Finding::Other(other)) if !lists_plain_nodes || other.nodes().is_empty() => {}
                Ok(found) => places.push((path, found)),
                // Released since the scan.
                Err(err) if err.kind() == ErrorKind::NoNode => {}
                Err(err) => failed.push(err),
            }
        }
        Ok(WhoReport::from_findings(places, failed))
    }

    /// Sorts `places`, and drops the findings and errors that others make redundant.
    fn from_findings(mut places: Vec<(ZkPath, Finding)>, mut failed: Vec<Error>) -> WhoReport {
        add_rival_semaphores(&mut places);
        // The waiters of a semaphore are listed with it.
        let mutexes = places.iter().filter_map(|(_, found)| match found {
            Finding::Semaphore(semaphore) => semaphore.mutex.clone(),
            _ => None,
        });
        let mutexes: BTreeSet<ZkPath> = mutexes.collect();
        places.retain(|(path, _)| !mutexes.contains(path));
        let mut reported = BTreeSet::new();
        failed.retain(|err| {
            err.kind() != ErrorKind::NoAuth || reported.insert(err.path().to_owned())
        });
        places.sort_by(|one, other| one.0.cmp(&other.0));
        if places.len() > 1 {
            places.retain(|(_, found)| !matches!(found, Finding::Other(Foreign::Unknown(_))));
        }
        WhoReport { places, failed }
    }
}

/// Like [`find`], for a `node` without children that a search has read. Only its data can then show a recipe.
async fn find_at_leaf(conn: &dyn Conn, path: &ZkPath, mut node: Node) -> Result<Finding, Error> {
    if node.stat.data_bytes() > MAX_DATA_BYTES {
        node = conn.get(path).await?;
    }
    if NodeKind::is_data_of_recipe(&node.data) || NodeKind::of_data(&node.data).is_some() {
        return find(conn, path).await;
    }
    Ok(Finding::Other(Foreign::of_leaf(path, node)))
}

/// Whether `err` is about one descendant of `top`, so that the others can still be searched.
fn affects_one_subtree(err: &Error, top: &ZkPath) -> bool {
    err.path() != top.as_str() && (err.kind() == ErrorKind::NoAuth || top.as_str() == Cells::PREFIX)
}

/// Adds a finding for each semaphore that shares its path with a lock.
fn add_rival_semaphores(places: &mut Vec<(ZkPath, Finding)>) {
    let mut rivals = Vec::new();
    for (path, found) in places.iter_mut() {
        if let Finding::Queue(queue) = found
            && let Some(semaphore) = queue.rival.take()
        {
            rivals.push((path.clone(), Finding::Semaphore(semaphore)));
        }
    }
    places.extend(rivals);
}

/// What the lists of a search show, before its nodes arrive.
#[derive(Default)]
struct Listed {
    /// Whether the top has children, and none in which `find` would look for an election or a last run.
    has_plain_top: bool,
    /// The directories whose data, or whose names, could belong to a recipe.
    possible_recipes: BTreeSet<ZkPath>,
    /// The directories that look like work queues, with their children, which are not read unless they are no queue.
    possible_queues: Vec<(ZkPath, Vec<String>)>,
}

/// Keeps the scan of `top` away from large data and from the items of queues.
struct SearchFilter {
    top: ZkPath,
    listed: Mutex<Listed>,
}

impl ScanFilter for SearchFilter {
    fn max_data_bytes(&self) -> usize {
        MAX_DATA_BYTES
    }

    fn enters(&self, path: &ZkPath, names: &[String]) -> bool {
        let mut listed = self.listed.lock();
        if *path == self.top {
            let is_special =
                |name: &String| name == LAST_RUN || NodeKind::may_hold_candidates(name);
            listed.has_plain_top = !names.iter().any(is_special);
        }
        if names.iter().map(String::as_str).chain([path.name()]).any(NodeKind::is_name_in_recipe) {
            listed.possible_recipes.insert(path.clone());
        }
        let may_be_queue = WorkQueue::may_have(names);
        if may_be_queue {
            listed.possible_queues.push((path.clone(), names.to_vec()));
        }
        !may_be_queue
    }
}

/// A scan that finds the paths in use.
#[derive(Default)]
struct Search {
    /// The closed barriers, the work queues, and the possible recipes that are in use. Each must be inspected.
    paths: BTreeSet<ZkPath>,
    /// The ephemeral children of the other directories, which need no further requests.
    members: BTreeMap<ZkPath, Vec<Holder>>,
    failed: Vec<Error>,
    /// Whether the top is a directory with children, and no recipe by its data and their names.
    has_plain_top: bool,
    /// The top, if it has no children. Large data is left out.
    leaf_top: Option<Node>,
}

impl Search {
    async fn run(
        conn: &dyn Conn,
        top: &ZkPath,
        max_nodes: usize,
        mut on_nodes: impl FnMut(usize) + Send,
    ) -> Search {
        let mut search = Search::default();
        let filter = SearchFilter { top: top.clone(), listed: Mutex::default() };
        let mut options = ScanOptions::default();
        options.max_round = Some(max_nodes);
        let mut roots = vec![top.clone()];
        let mut nodes = 0;
        while !roots.is_empty() && nodes <= max_nodes {
            let mut entries = scan_filtered(conn, roots, options.clone(), &filter);
            while let Some(entry) = entries.next().await {
                nodes += 1;
                if nodes > max_nodes {
                    let why =
                        format!("only {max_nodes} nodes were searched; choose a smaller subtree");
                    search
                        .failed
                        .push(Error::new("who", top, ErrorKind::TooLarge).with_detail(why));
                    break;
                }
                match entry {
                    Ok(entry) if entry.path == *top && entry.stat.num_children == 0 => {
                        search.leaf_top = Some(Node { data: entry.data, stat: entry.stat });
                    }
                    Ok(entry) => search.note(entry, &mut filter.listed.lock()),
                    Err(err) => search.fail(err),
                }
                on_nodes(1);
            }
            drop(entries);
            let queues = std::mem::take(&mut filter.listed.lock().possible_queues);
            roots = search.find_queues(conn, queues).await;
        }
        let listed = filter.listed.into_inner();
        search.has_plain_top = listed.has_plain_top && !listed.possible_recipes.contains(top);
        search.paths.retain(|path| path.is_in(top));
        search
    }

    /// Returns the ephemeral children of `top`, if the search has shown that it is a directory and no recipe.
    fn take_plain_top(&mut self, top: &ZkPath) -> Option<Vec<Holder>> {
        let is_plain = self.has_plain_top && self.failed.is_empty() && !self.paths.contains(top);
        is_plain.then(|| self.members.remove(top).unwrap_or_default())
    }

    /// Notes the work queues among `directories`, and returns the children of the others.
    async fn find_queues(
        &mut self,
        conn: &dyn Conn,
        mut directories: Vec<(ZkPath, Vec<String>)>,
    ) -> Vec<ZkPath> {
        let cell_of = |path: &str| ZkPath::new(path).and_then(|path| Cells::cell_of(&path)).ok();
        let outages = self.failed.iter().filter(|err| err.is_unavailable());
        let down: Vec<_> = outages.map(|err| cell_of(err.path())).collect();
        directories.retain(|(path, _)| !down.contains(&cell_of(path.as_str())));
        // A scan groups its roots by cell only where they are adjacent.
        directories.sort();
        let lookups = directories.iter().map(|(path, names)| WorkQueue::find(conn, path, names));
        let lookups = stream::iter(lookups.collect::<Vec<_>>()).buffered(MAX_CONCURRENT_READS);
        let queues: Vec<_> = lookups.collect().await;
        let mut children = Vec::new();
        for ((path, names), queue) in directories.into_iter().zip(queues) {
            // If the lookup has failed, the children are searched as usual, and their reads report the error.
            if let Ok(Some(_)) = queue {
                self.paths.insert(path);
            } else {
                children.extend(names.iter().map(|name| path.child(name)));
            }
        }
        children
    }

    /// Notes the recipe in which `entry` may take part, or keeps it as a plain ephemeral node.
    fn note(&mut self, Entry { path, data, stat, .. }: Entry, listed: &mut Listed) {
        if stat.num_children > 0 && NodeKind::is_data_of_recipe(&data) {
            listed.possible_recipes.insert(path.clone());
        }
        let is_small = stat.data_bytes() <= MAX_DATA_BYTES;
        let kind = if is_small { NodeKind::of_data(&data) } else { None };
        let Some(parent) = path.parent() else { return };
        if is_contender(&path) || kind == Some(NodeKind::BarrierParty) {
            self.paths.extend(recipe_of(&path));
        } else if kind == Some(NodeKind::ClosedBarrier) {
            self.paths.insert(path);
        } else if stat.is_ephemeral() {
            if !is_small || kind.is_some() || listed.possible_recipes.contains(&parent) {
                self.paths.extend(recipe_of(&path));
            } else {
                let node = Node { data, stat };
                self.members.entry(parent).or_default().push(Holder::new(path, node));
            }
        }
    }

    fn fail(&mut self, err: Error) {
        let contender = ZkPath::new(err.path()).ok().filter(is_contender);
        match (err.kind(), contender) {
            (ErrorKind::NoNode, _) => {}
            // The name of a contender is enough.
            (ErrorKind::NoAuth, Some(path)) => self.paths.extend(recipe_of(&path)),
            _ => self.failed.push(err),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use zkcells::conn::plumbing::Op;
    use zkcells::recipes::Barrier;
    use zkcells::{Acl, Intercept, MemoryConn, Mode, Pending, Perms, Read, Version, tree};

    use super::*;

    #[tokio::test]
    async fn a_lock_is_found_beside_large_and_unreadable_nodes_whose_data_is_not_read() {
        let conn = MemoryConn::new();
        tree::create_all(&conn, "/a/files/large", vec![0; 500_000], Mode::Persistent)
            .await
            .unwrap();
        tree::create_all(&conn, "/a/locks/x/lock-", "", Mode::EphemeralSequential).await.unwrap();
        conn.create("/a/leader", "", Mode::Persistent).await.unwrap();
        conn.set_acl("/a/leader", vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
        let conn = Intercept::new(Arc::new(conn)).on(|request| {
            let is_large = |read: &Read| matches!(read, Read::Get(path) if path.name() == "large");
            assert!(!matches!(&request.op, Op::ReadMany(reads) if reads.iter().any(is_large)));
            None
        });
        let report =
            WhoReport::below(&*conn, &ZkPath::new("/a").unwrap(), 100, |_| {}).await.unwrap();
        let places: Vec<_> = report.places.iter().map(|(path, _)| path.as_str()).collect();
        assert_eq!(places, ["/a/locks/x"]);
        assert_eq!(report.failed.iter().map(Error::path).collect::<Vec<_>>(), ["/a/leader"]);
    }

    #[tokio::test]
    async fn a_leaf_is_inspected_only_if_its_data_belongs_to_a_recipe() {
        let conn = MemoryConn::new();
        let large = "x".repeat(MAX_DATA_BYTES + 1);
        let cyclic =
            r#"{"parties": 2, "tolerate_failures": false, "generation": 0, "arrived": []}"#;
        let large_cyclic = format!("{cyclic:5000}");
        Barrier::new(conn.clone(), "/closed").set().await.unwrap();
        let closed = conn.get("/closed").await.unwrap().data;
        let plain = ["", "text", r#"{"port":1}"#, &large];
        let of_recipes = [
            NodeKind::GROUP_DATA,
            r#"{"permits":2}"#,
            cyclic,
            &large_cyclic,
            str::from_utf8(&closed).unwrap(),
        ];
        let spy = zkcells_testkit::Spy::new(conn.clone());
        for data in plain.into_iter().chain(of_recipes) {
            for mode in [Mode::PersistentSequential, Mode::EphemeralSequential] {
                let (path, _) = conn.create("/leaf-", data, mode).await.unwrap();
                let found = search(&spy, path.as_str()).await;
                let requests = spy.take().len();
                assert!(requests <= 4 || !plain.contains(&data), "{requests} for {data:.20}");
                let inspected = WhoReport::at(&conn, &path).await.unwrap();
                assert_eq!(format!("{found:?}"), format!("{inspected:?}"));
            }
        }
    }

    #[tokio::test]
    async fn an_outage_does_not_hide_a_shard_lock() {
        let conn = MemoryConn::new();
        tree::ensure_path(&conn, "/s/shard-generation").await.unwrap();
        let conn = Intercept::new(Arc::new(conn)).on(|request| {
            (request.path.name() == "shard-generation" && matches!(request.op, Op::Get(_)))
                .then(|| Pending::ready(Err(ErrorKind::NotSent.into())))
        });
        let err = find(&*conn, &ZkPath::new("/s").unwrap()).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NotSent);
    }

    async fn search(conn: &dyn Conn, top: &str) -> WhoReport {
        WhoReport::below(conn, &ZkPath::new(top).unwrap(), usize::MAX, |_| {}).await.unwrap()
    }

    #[tokio::test]
    async fn nodes_are_read_in_batches() {
        let conn = MemoryConn::new();
        let nodes = (0..1000).map(|n| (format!("/a/{}/{n}/state", n % 20), "x"));
        tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
        conn.create("/a/7/987/lock-", "", Mode::EphemeralSequential).await.unwrap();
        let spy = zkcells_testkit::Spy::new(conn);
        assert!(matches!(search(&spy, "/a").await.places[..], [(_, Finding::Queue(_))]));
        let requests = spy.take().len();
        assert!(requests < 60, "{requests}");
    }

    #[tokio::test]
    async fn directories_of_plain_ephemeral_nodes_need_no_requests_of_their_own() {
        let conn = MemoryConn::new();
        for number in 0..100 {
            tree::create_all(&conn, format!("/a/{number}/host"), "x", Mode::Ephemeral)
                .await
                .unwrap();
        }
        let spy = zkcells_testkit::Spy::new(conn);
        assert_eq!(listed(&search(&spy, "/a").await).len(), 100);
        let requests = spy.take().len();
        assert!(requests < 50, "{requests}");
    }

    /// Returns how many requests a search needs for `count` directories with `data` and one ephemeral child each.
    async fn requests_for_services(count: usize, data: &str) -> usize {
        let conn = MemoryConn::new();
        for number in 0..count {
            let dir = format!("/a/{number}");
            tree::create_all(&conn, dir.as_str(), data, Mode::Persistent).await.unwrap();
            conn.create(format!("{dir}/host"), "x", Mode::Ephemeral).await.unwrap();
        }
        let spy = zkcells_testkit::Spy::new(conn);
        assert_eq!(listed(&search(&spy, "/a").await).len(), count);
        spy.take().len()
    }

    #[tokio::test]
    async fn json_in_service_directories_does_not_multiply_the_requests() {
        let count = 1000;
        let plain = requests_for_services(count, "").await;
        let json = r#"{"owner": "web", "port": 8080}"#;
        let small = requests_for_services(count, json).await;
        assert!(small <= plain + 10, "{small} instead of {plain}");
        // The stat of each large node is read.
        let large = requests_for_services(count, &format!("{json:5000}")).await;
        assert!(large <= plain + 2 * count, "{large} instead of {plain}");
    }

    #[tokio::test]
    async fn recipes_that_keep_their_state_in_the_directory_are_found() {
        let cyclic = r#"{"parties": 2, "tolerate_failures": false, "generation": 0,
            "arrived": [{"id": "x", "who": "a"}]}"#;
        let large_cyclic = format!("{cyclic:5000}");
        for (data, child) in [
            (NodeKind::GROUP_DATA, "/a/r/member"),
            (r#"{"permits":2}"#, "/a/r/other-0000000000"),
            (cyclic, "/a/r/party-x"),
            (large_cyclic.as_str(), "/a/r/party-x"),
        ] {
            let conn = MemoryConn::new();
            tree::create_all(&conn, "/a/r", data, Mode::Persistent).await.unwrap();
            conn.create(child, "", Mode::Ephemeral).await.unwrap();
            for top in ["/a", "/a/r"] {
                let report = search(&conn, top).await;
                let [(_, found)] = &report.places[..] else { panic!("{report:?}") };
                let is_recipe = matches!(
                    found,
                    Finding::Other(Foreign::Group(_)) | Finding::Semaphore(_) | Finding::Barrier(_)
                );
                assert!(is_recipe, "{child} from {top}: {found:?}");
            }
        }
    }

    /// Returns the ephemeral nodes of other systems in `report`.
    fn listed(report: &WhoReport) -> Vec<&str> {
        let mut listed = Vec::new();
        for (_, found) in &report.places {
            if let Finding::Other(other) = found {
                listed.extend(other.nodes().iter().map(|node| node.path.as_str()));
            }
        }
        listed
    }

    #[tokio::test]
    async fn an_unreadable_replica_is_reported_once_and_hides_no_other() {
        let nodes = ["/w/t/replicas/r1/is_active", "/w/t/replicas/r3/is_active"];
        let conn = MemoryConn::new();
        for path in nodes {
            tree::create_all(&conn, path, "", Mode::Ephemeral).await.unwrap();
        }
        conn.set_acl(nodes[1], vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
        for top in ["/w", "/w/t", "/w/t/replicas"] {
            let report = search(&conn, top).await;
            assert_eq!(listed(&report), [nodes[0]], "{top}");
            assert_eq!(Vec::from_iter(report.failed.iter().map(Error::path)), [nodes[1]]);
        }
    }

    #[tokio::test]
    async fn a_report_for_one_path_names_its_unreadable_members() {
        let conn = MemoryConn::new();
        for path in ["/m/a", "/m/b"] {
            tree::create_all(&conn, path, "", Mode::Ephemeral).await.unwrap();
        }
        conn.set_acl("/m/b", vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
        let report = WhoReport::at(&conn, &ZkPath::new("/m").unwrap()).await.unwrap();
        assert_eq!(listed(&report), ["/m/a"]);
        assert_eq!(Vec::from_iter(report.failed.iter().map(Error::path)), ["/m/b"]);
    }

    #[tokio::test]
    async fn no_name_hides_other_ephemeral_nodes() {
        let nodes = ["/w/master", "/w/worker", "/w/t/leader", "/w/t/members/a"];
        let conn = MemoryConn::new();
        for path in nodes {
            tree::create_all(&conn, path, "", Mode::Ephemeral).await.unwrap();
        }
        assert_eq!(listed(&search(&conn, "/w").await), nodes);
    }

    #[tokio::test]
    async fn the_replication_queue_of_clickhouse_18_16_is_not_a_curator_queue() {
        let conn = MemoryConn::new();
        let item = "/t/replicas/r1/queue/queue-0000000000";
        tree::create_all(&conn, item, "format version: 4\n", Mode::Persistent).await.unwrap();
        for top in ["/t", "/t/replicas/r1/queue"] {
            let report = search(&conn, top).await;
            assert!(matches!(report.places[..], [(_, Finding::Other(_))]), "{report:?}");
        }
    }
}
