//! Checks that a large idle group commits nothing, and keeps its members through a stall and a rolling restart.

use std::convert::Infallible;
use std::time::Duration;

use futures::stream::{StreamExt as _, select_all};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use zkcells::recipes::{Group, LiveMembers, Member};
use zkcells_testkit::servers::Ensemble;
use zkcells_testkit::support::until;

use crate::clients::{self, Kind};
use crate::servers::{self, SESSION_TIMEOUT};
use crate::side::Failure;

const PATH: &str = "/rollout";
const MEMBERS: u32 = 1000;
/// The number of clients of `Group::follow`.
const LISTS: usize = 20;
const IDLE: Duration = Duration::from_secs(120);

/// Runs the check and prints its figures. Fails unless all of them are 0.
pub(crate) async fn check() -> Result<(), Failure> {
    // The usual limit of 1,024 open files is too low.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;

    let ensemble = servers::start().await?;
    let addrs = ensemble.addrs();
    let _members = clients::start(&addrs, Kind::Member, PATH, MEMBERS, SESSION_TIMEOUT).await?;
    let mut lists = Vec::new();
    for _ in 0..LISTS {
        lists.push(Group::new(servers::connect(&addrs).await?, PATH).follow()?);
    }
    until("the full lists", || async { lists.iter().all(is_full) }).await;
    let group = Group::new(servers::connect(&addrs).await?, PATH);
    let before = group.members().await?;

    let mut short_lists = 0;
    let commits = tokio::select! {
        commits = idle_then_disturb(&ensemble) => commits?,
        never = count_short_lists(lists.clone(), &mut short_lists) => match never {},
    };
    // A list can skip a short absence, but the member then has a new node.
    let after = group.members().await?;
    let has_kept_node = |old: &Member| after.iter().any(|new| new.stat.czxid == old.stat.czxid);
    let figures = [
        (format!("commits in {} idle seconds", IDLE.as_secs()), usize::try_from(commits)?),
        ("updates of lists that lacked a member".into(), short_lists),
        (
            "members that lost their node".into(),
            before.iter().filter(|it| !has_kept_node(it)).count(),
        ),
        (
            "lists that are incomplete at the end".into(),
            lists.iter().filter(|it| !is_full(it)).count(),
        ),
    ];
    println!("rollout with {MEMBERS} members and {LISTS} lists");
    for (title, figure) in &figures {
        println!("{title:46} {figure:13}");
    }
    if figures.iter().any(|(_, figure)| *figure != 0) {
        return Err("rollout: all figures must be 0".into());
    }
    Ok(())
}

/// Idles, stalls the leader, and restarts the servers one by one. Returns the commits of the idle time.
async fn idle_then_disturb(ensemble: &Ensemble) -> Result<i64, Failure> {
    let commits = servers::count_commits(ensemble, IDLE).await?;
    servers::stall_leader(ensemble).await?;
    servers::restart_in_turn(ensemble).await;
    Ok(commits)
}

/// Adds 1 to `count` for each update of any of `lists` that lacks a member.
async fn count_short_lists(lists: Vec<LiveMembers>, count: &mut usize) -> Infallible {
    let mut updates = select_all(lists);
    while let Some(list) = updates.next().await {
        if list.found.len() < MEMBERS as usize {
            *count += 1;
        }
    }
    // Lists that have ended are incomplete, which the caller reports.
    std::future::pending().await
}

/// Whether `list` is current and has all members.
fn is_full(list: &LiveMembers) -> bool {
    let list = list.get();
    list.failed.is_empty() && list.found.len() == MEMBERS as usize
}
