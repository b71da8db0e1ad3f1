//! Searches a subtree for locks, elections, barriers and other ephemeral nodes.
//!
//! First, a [`Search`] walks the subtree in batches, and notes the paths that may be recipes in use. Then only these
//! paths are inspected as by [`find`], which takes several requests each. A *plain* node belongs to no recipe.

use std::collections::{BTreeMap, BTreeSet};

use crate::inspect::recipes::{is_contender, recipe_of};
use futures::future::join_all;
use futures::stream;
use futures::stream::StreamExt as _;
use zkcells::internal::NodeKind;
use zkcells::internal::tree::{BatchReader, Window, read_batch, read_entries, scan_all};
use zkcells::tree::ScanOptions;
use zkcells::{CellName, Cells, Conn, Error, ErrorKind, Node, Read, ReadReply, Stat, ZkPath};

use super::{Finding, Foreign, Holder, LAST_RUN, WorkQueue, find, find_in_search};

/// How many of the found paths are read at the same time.
const MAX_CONCURRENT_READS: usize = 64;
/// How many nodes the search reads at the same time.
const NODES_PER_ROUND: usize = 1024;
/// A longer list of children gets its own request, which bounds the size of replies.
const MAX_BATCHED_CHILDREN: i32 = 256;
/// How many nodes of a round are sampled for their size.
const SAMPLES_PER_ROUND: usize = 8;
/// The data of a larger node is not worth reading. Only a cyclic barrier has that much, and the names of its
/// children show it, too.
const MAX_DATA_BYTES: i32 = 4096;
/// Bounds the data in memory, in case the sample has missed large nodes.
const DATA_WINDOW: Window = Window { reads: 128, batches: 4 };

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
    /// `on_nodes` gets the number of nodes in each round of the search.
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
        let first = match search.take_plain_top(top) {
            Some(members) => Ok(Finding::Other(Foreign::of_members(members))),
            None => find(conn, top).await,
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

/// Returns those of `paths` that have much data. Errors are left to the next read.
async fn large_nodes(conn: &dyn Conn, paths: &[ZkPath]) -> BTreeMap<ZkPath, Stat> {
    let entries = read_entries(conn, paths.iter().cloned().map(Read::Exists).collect()).await;
    let large = entries.into_iter().flatten().filter(|it| it.stat.data_length > MAX_DATA_BYTES);
    large.map(|entry| (entry.path, entry.stat)).collect()
}

/// A walk that finds the paths in use. Each round reads many nodes, and then their children.
#[derive(Default)]
struct Search {
    unread: Vec<ZkPath>,
    /// Whether the top has children, and none in which `find` would look for an election or a last run.
    has_plain_top: bool,
    /// The closed barriers, the work queues, and the possible recipes that are in use. Each must be inspected.
    paths: BTreeSet<ZkPath>,
    /// The directories whose data, or whose names, could belong to a recipe.
    possible_recipes: BTreeSet<ZkPath>,
    /// The ephemeral children of the other directories, which need no further requests.
    members: BTreeMap<ZkPath, Vec<Holder>>,
    failed: Vec<Error>,
    /// The cells that are unreachable. Paths outside of cells have `None`.
    down: BTreeSet<Option<CellName>>,
}

impl Search {
    async fn run(
        conn: &dyn Conn,
        top: &ZkPath,
        max_nodes: usize,
        mut on_nodes: impl FnMut(usize) + Send,
    ) -> Search {
        let mut search = Search { unread: vec![top.clone()], ..Search::default() };
        let mut budget = max_nodes;
        while !search.unread.is_empty() {
            if budget == 0 {
                let why = format!("only {max_nodes} nodes were searched; choose a smaller subtree");
                search.failed.push(Error::new("who", top, ErrorKind::TooLarge).with_detail(why));
                break;
            }
            let count = search.unread.len().min(NODES_PER_ROUND).min(budget);
            let round = search.unread.split_off(search.unread.len() - count);
            search.read_round(conn, round).await;
            // The first round reads only `top`, so `unread` now has its children.
            if budget == max_nodes {
                let is_special =
                    |it: &ZkPath| it.name() == LAST_RUN || NodeKind::may_hold_candidates(it.name());
                search.has_plain_top =
                    !search.unread.is_empty() && !search.unread.iter().any(is_special);
            }
            budget -= count;
            on_nodes(count);
        }
        search.paths.retain(|path| path.is_in(top));
        search
    }

    /// Returns the ephemeral children of `top`, if the search has shown that it is a directory and no recipe.
    fn take_plain_top(&mut self, top: &ZkPath) -> Option<Vec<Holder>> {
        let is_plain = self.has_plain_top
            && self.failed.is_empty()
            && !self.paths.contains(top)
            && !self.possible_recipes.contains(top);
        is_plain.then(|| self.members.remove(top).unwrap_or_default())
    }

    /// Reads and notes the nodes of `round`. Returns those that must be listed, with their stats.
    async fn read_nodes(
        &mut self,
        conn: &dyn Conn,
        mut round: Vec<ZkPath>,
    ) -> BTreeMap<ZkPath, Stat> {
        // Reading all stats would double the reads, so that is done only if a sample has a large node.
        let step = round.len().div_ceil(SAMPLES_PER_ROUND).max(1);
        let sample: Vec<_> = round.iter().step_by(step).cloned().collect();
        // Even a large leaf is listed, because older servers show the stat of an unreadable node.
        let mut to_list = large_nodes(conn, &sample).await;
        if step > 1 && !to_list.is_empty() {
            to_list = large_nodes(conn, &round).await;
        }
        round.retain(|path| !to_list.contains_key(path));
        for (path, stat) in &to_list {
            if is_contender(path) || stat.is_ephemeral() {
                self.paths.extend(recipe_of(path));
            }
        }
        let mut reader =
            BatchReader::new(conn, round.into_iter().map(Read::Get).collect(), DATA_WINDOW);
        while let Some(batch) = reader.next().await {
            for (path, reply) in batch.into_replies() {
                match reply {
                    Ok(ReadReply::Node(node)) => {
                        if node.stat.num_children > 0 {
                            to_list.insert(path.clone(), node.stat);
                        }
                        self.note(path, node);
                    }
                    Ok(_) => {}
                    Err(err) => self.fail(&path, err.at(&path)),
                }
            }
        }
        to_list
    }

    async fn read_round(&mut self, conn: &dyn Conn, round: Vec<ZkPath>) {
        let mut batch = Vec::new();
        let mut requests = Vec::new();
        for (path, stat) in self.read_nodes(conn, round).await {
            if stat.num_children > MAX_BATCHED_CHILDREN {
                requests.push(vec![Read::Children(path)]);
            } else {
                batch.push(Read::Children(path));
            }
        }
        requests.push(batch);
        let mut parents = Vec::new();
        for (path, reply) in self.read(conn, requests).await {
            let ReadReply::Children(names) = reply else { continue };
            if names
                .iter()
                .map(String::as_str)
                .chain([path.name()])
                .any(NodeKind::is_name_in_recipe)
            {
                self.possible_recipes.insert(path.clone());
            }
            parents.push((path, names));
        }
        for parents in parents.chunks(MAX_CONCURRENT_READS) {
            let queues = parents.iter().map(|(path, names)| WorkQueue::find(conn, path, names));
            let queues = join_all(queues.collect::<Vec<_>>()).await;
            for ((path, names), queue) in parents.iter().zip(queues) {
                // The items of a work queue are not searched. If the lookup has failed, the children are searched as
                // usual, and their reads report the error.
                if let Ok(Some(_)) = queue {
                    self.paths.insert(path.clone());
                } else if !self.down.contains(&Cells::cell_of(path).ok()) {
                    self.unread.extend(names.iter().rev().map(|name| path.child(name)));
                }
            }
        }
    }

    /// Notes the recipe in which the node `path` may take part, or keeps it as a plain ephemeral node.
    fn note(&mut self, path: ZkPath, node: Node) {
        if node.stat.num_children > 0 && NodeKind::is_data_of_recipe(&node.data) {
            self.possible_recipes.insert(path.clone());
        }
        let is_small = node.stat.data_length <= MAX_DATA_BYTES;
        let kind = if is_small { NodeKind::of_data(&node.data) } else { None };
        let Some(parent) = path.parent() else { return };
        if is_contender(&path) || kind == Some(NodeKind::BarrierParty) {
            self.paths.extend(recipe_of(&path));
        } else if kind == Some(NodeKind::ClosedBarrier) {
            self.paths.insert(path);
        } else if node.stat.is_ephemeral() {
            if kind.is_some() || self.possible_recipes.contains(&parent) {
                self.paths.extend(recipe_of(&path));
            } else {
                self.members.entry(parent).or_default().push(Holder::new(path, node));
            }
        }
    }

    /// Sends `batches` concurrently, notes one error for each path that fails, and returns the other replies.
    async fn read(&mut self, conn: &dyn Conn, batches: Vec<Vec<Read>>) -> Vec<(ZkPath, ReadReply)> {
        let pending: Vec<_> = batches.iter().map(|reads| read_batch(conn, reads.clone())).collect();
        let mut found = Vec::new();
        let mut errors = BTreeMap::new();
        for (reads, replies) in batches.into_iter().zip(join_all(pending).await) {
            let replies = replies.unwrap_or_else(|err| vec![Err(err); reads.len()]);
            for (read, reply) in reads.iter().zip(replies) {
                match reply {
                    Ok(reply) => found.push((read.path().clone(), reply)),
                    Err(err) => drop(errors.insert(read.path().clone(), err)),
                }
            }
        }
        for (path, err) in errors {
            self.fail(&path, err.at(&path));
        }
        found
    }

    fn fail(&mut self, path: &ZkPath, err: Error) {
        match err.kind() {
            ErrorKind::NoNode => {}
            // The name of a contender is enough.
            ErrorKind::NoAuth if is_contender(path) => self.paths.extend(recipe_of(path)),
            _ if err.is_unavailable() => {
                let cell = Cells::cell_of(path).ok();
                if self.down.insert(cell.clone()) {
                    self.unread.retain(|other| Cells::cell_of(other).ok() != cell);
                    self.failed.push(err);
                }
            }
            _ => self.failed.push(err),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use zkcells::conn::plumbing::Op;
    use zkcells::{Acl, ConnExt as _, Intercept, MemoryConn, Mode, Pending, Perms, Version, tree};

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
