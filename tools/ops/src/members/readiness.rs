//! The readiness of one server. It contacts no other, so it does not fail because another member is down.

use zkcells_wire::membership::{Member, Membership};

use super::judge::NO_MEMBERSHIP;
use super::roster::Roster;
use super::survey::survey_listed;
use crate::model::text::listed;
use crate::model::{CheckOptions, MemberState, MemberStatus, Role, Target};

/// Checks that the one server of `target` is a synced member of the ensemble with the members `expected`.
///
/// The server must commit a transaction.
///
/// Each of `expected` is a server id, a host, or the first labels of a host. A standalone server is ready only if one
/// member is expected. Any other server must also:
///
/// - be in its own configuration, and
/// - list a majority of `expected` there. A majority is enough, so that it stays ready while members are replaced.
///
/// # Without dynamic reconfiguration
///
/// The server must also be one of `expected`. So omit removed servers, and use ids if a server's own line has `0.0.0.0`.
///
/// Allow the four-letter word `conf`. Otherwise a leader may be judged by the outdated server lines of its snapshot.
///
/// ```no_run
/// # async fn probe(target: &zkcells_ops::Target) -> Result<(), String> {
/// let expected = ["zk-0", "zk-1", "zk-2"].map(String::from);
/// let member = zkcells_ops::check_readiness(target, &expected, &Default::default()).await?;
/// println!("{member} is ready");
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// Why the server is not ready, in one line.
///
/// # Cancel safety
///
/// If the future is dropped, its session expires.
pub async fn check_readiness(
    target: &Target,
    expected: &[String],
    options: &CheckOptions,
) -> Result<MemberStatus, String> {
    let one_server = "name one server, as with --server localhost:2181";
    target.hosts().filter(|hosts| hosts.hosts().len() == 1).ok_or(one_server)?;
    let expected: Vec<_> = expected.iter().map(|name| name.trim().to_owned()).collect();
    // An IPv6 address has several colons.
    let has_port = |name: &str| name.matches(':').count() == 1;
    if let Some(name) = expected.iter().find(|name| name.is_empty() || has_port(name)) {
        return Err(format!("{name:?} is not a server id or a host; leave out ports"));
    }
    let survey = survey_listed(target, options).await;
    let roster = Roster::of(&survey);
    let rows: Vec<_> = roster.rows.iter().filter(|row| row.seen.is_some()).collect();
    if let Some(row) = rows.iter().find(|row| row.status.state != MemberState::Ok) {
        return Err(row.status.with_problem());
    }
    let [row] = rows[..] else {
        return Err(format!("the address reaches several servers; {one_server}"));
    };
    let status = row.status.clone();

    match (status.role, &roster.membership) {
        (Some(Role::Standalone), _) if expected.len() == 1 => Ok(status),
        (Some(Role::Standalone), _) => Err(format!("{status} is standalone")),
        (Some(Role::Leader | Role::Follower | Role::Observer), Some(membership)) => {
            if is_in_expected_ensemble(membership, status.id, &expected) {
                return Ok(status);
            }
            let members = membership.members.iter().map(|it| format!("{}={}", it.id, it.host));
            Err(format!(
                "{status} is in another ensemble or not expected; it lists the members {}",
                listed(members)
            ))
        }
        (role, None) if role != Some(Role::Gateway) => {
            Err(format!("{status} cannot be identified: {NO_MEMBERSHIP}"))
        }
        _ => Err(format!("{status} serves clients, but is not a member of an ensemble")),
    }
}

/// Whether `membership`, as the server `own_id` lists it, has a majority of `expected`.
///
/// With a static configuration, that server itself must be expected, too.
fn is_in_expected_ensemble(
    membership: &Membership,
    own_id: Option<u64>,
    expected: &[String],
) -> bool {
    let has_hosts = expected.iter().any(|name| name.parse::<u64>().is_err());
    // A server often has 0.0.0.0 in its own line, and then does not know its host.
    let is_own_host_unknown =
        |member: &Member| member.has_wildcard_host() && Some(member.id) == own_id && has_hosts;
    let is_expected = |member: &Member| {
        expected.iter().any(|name| has_name(member, name)) || is_own_host_unknown(member)
    };
    // With a static configuration, a server keeps its own line after the others have dropped it.
    let is_dynamic = membership.version != 0;
    let is_still_member =
        is_dynamic || own_id.and_then(|id| membership.member(id)).is_some_and(is_expected);
    // Members can share a host, and names can refer to the same member, so both counts must reach a majority.
    let members = &membership.members;
    let matching_members = members.iter().filter(|it| is_expected(it)).count();
    let matching_names =
        expected.iter().filter(|name| members.iter().any(|it| has_name(it, name))).count()
            + usize::from(members.iter().any(is_own_host_unknown));
    is_still_member && matching_members.min(matching_names) * 2 > expected.len()
}

/// Whether `name` is the id of `member`, its host, or the first labels of its host.
fn has_name(member: &Member, name: &str) -> bool {
    if let Ok(id) = name.parse::<u64>() {
        return id == member.id;
    }
    let host = member.host.to_lowercase();
    let rest = host.strip_prefix(&name.to_lowercase());
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lists(lines: &str, expected: &str) -> bool {
        let lines: Vec<_> = lines.split(' ').map(|it| format!("server.{it}:1:2")).collect();
        let expected: Vec<_> = expected.split(',').map(String::from).collect();
        is_in_expected_ensemble(&lines.join("\n").parse().unwrap(), Some(1), &expected)
    }

    #[test]
    fn a_server_must_list_a_majority_of_the_expected_members() {
        assert!(lists("1=0.0.0.0 2=zk-1.zk.svc 4=zk-3.zk.svc", "zk-0,zk-1,zk-2"));
        assert!(lists("1=a 2=b 3=c", "1,2,3"));
        assert!(!lists("1=0.0.0.0 2=b 3=c 4=d", "2,3,4"), "the others have dropped it");
        assert!(!lists("1=zk-0.zk.svc", "zk-0,zk-1,zk-2"));
        assert!(!lists("1=0.0.0.0 2=zk-10 3=zk-20", "zk-0,zk-1,zk-2"));
    }

    #[test]
    fn an_expected_name_counts_for_only_one_member() {
        assert!(!lists("1=a 2=a 3=a", "a,b,c"));
        assert!(!lists("1=a.x 2=a.y 3=a.z", "a,b,c"));
        assert!(!lists("1=a", "a,a,a"));
        assert!(lists("1=a 2=a 3=a", "a,a,a"));
        assert!(lists("1=a 2=a 3=b", "a,b"));
        assert!(lists("1=a 2=a", "a,1,c"));
    }
}
