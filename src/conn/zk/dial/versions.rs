//! `MemberVersions`: decides from surveys whether a connection needs a tunnel, because members would skip its creates.
//!
//! *Newer* versions have `create2` in a `multi`, and *older* versions do not. An older member loses writes only under a
//! newer leader. Each election makes clients dial again, so each dial decides anew.
//!
//! A survey misses members that restart or are far away. Such a member may have been upgraded since its last reply.
//! If it has never replied, it may have any version.
//!
//! A *survey* probes all addresses. A *tunnel* is a local proxy that rewrites `create2` to `create`.

use std::collections::HashMap;
use std::net::SocketAddr;

use parking_lot::Mutex;
use zkcells_wire::parse_version;
use zkcells_wire::rules::has_create2_in_multi;

use super::probe_result::ProbeResult;
use crate::conn::engine::late_copy::ServerKind;

/// Whether an ensemble has both older and newer members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum VersionMix {
    /// Nothing suggests that.
    #[default]
    Unseen,
    /// It depends on a member that has not replied.
    Possible,
    Known,
}

/// For each address, whether its last reply had a newer version.
///
/// No address is forgotten, because DNS may leave out a member while it restarts.
#[derive(Default)]
pub(super) struct MemberVersions(Mutex<HashMap<SocketAddr, bool>>);

impl MemberVersions {
    /// Records the `results` of a survey. `hosts` has the addresses of each host, or none if they are unknown.
    pub(super) fn update<'a>(
        &self,
        hosts: &[Vec<SocketAddr>],
        results: impl Iterator<Item = (SocketAddr, &'a ProbeResult)>,
    ) -> VersionMix {
        let mut known = self.0.lock();
        let mut replied = Vec::new();
        let mut may_serve_unseen = false;
        for (address, result) in results {
            // A dial tries these servers if none serves, and they may have a quorum and a free connection by then.
            may_serve_unseen |= matches!(result, ProbeResult::HungUp | ProbeResult::ReadOnly);
            if let ProbeResult::Serves(Some(version), ServerKind::Member) = result
                && let Some(version) = parse_version(version)
            {
                known.insert(address, has_create2_in_multi(version));
                replied.push(address);
            }
        }
        let has_older = known.values().any(|is_newer| !is_newer);
        if has_older && known.values().any(|is_newer| *is_newer) {
            return VersionMix::Known;
        }
        // All known members are now of one kind. An address is settled if it cannot be of the other kind: an older
        // member must have replied to this survey, while a newer member is assumed not to be downgraded.
        let is_settled = |address: &SocketAddr| {
            if has_older { replied.contains(address) } else { known.contains_key(address) }
        };
        // A host's addresses of the other IP version are the same servers.
        let are_settled = |addresses: &Vec<SocketAddr>| {
            let Some(one) = addresses.iter().copied().find(is_settled) else { return false };
            addresses.iter().filter(|other| other.is_ipv4() == one.is_ipv4()).all(is_settled)
        };
        // An older member that is no longer listed may be restarting for its upgrade.
        let is_listed = |address: &SocketAddr| hosts.iter().any(|host| host.contains(address));
        let has_unlisted_member = has_older && !known.keys().all(is_listed);
        // If no member has ever shown its version, a mix is suspected only among several addresses, of which one may
        // serve without having shown it.
        let is_single = matches!(hosts, [only] if only.len() == 1);
        let has_no_evidence = known.is_empty() && (is_single || !may_serve_unseen);
        if has_no_evidence || (hosts.iter().all(are_settled) && !has_unlisted_member) {
            VersionMix::Unseen
        } else {
            VersionMix::Possible
        }
    }

    /// Whether a dial needs a survey even if DNS lists only one address now.
    pub(super) fn may_be_mixed(&self) -> bool {
        let known = self.0.lock();
        known.len() > 1 && known.values().any(|is_newer| !is_newer)
    }
}

#[cfg(test)]
mod tests {
    use super::VersionMix::{Known, Possible, Unseen};
    use super::*;
    use crate::conn::zk::dial::servers::Servers;

    fn serves(version: &str) -> ProbeResult {
        ProbeResult::Serves(Some(version.into()), ServerKind::Member)
    }

    /// Surveys two members. An empty version stands for no reply.
    fn survey(versions: &MemberVersions, replies: [&str; 2]) -> VersionMix {
        let addresses = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let results = replies.map(serves);
        versions.update(&addresses.map(|it| vec![it]), addresses.into_iter().zip(&results))
    }

    #[test]
    fn a_mix_lasts_from_the_first_restart_of_an_upgrade_until_all_members_are_newer() {
        let versions = MemberVersions::default();
        for (replies, expected) in [
            (["3.8.1", "3.7.1"], Unseen),
            (["3.8.1", ""], Possible),
            (["3.8.1", "3.7.2"], Known),
            (["", "3.7.2"], Known),
            (["3.8.2", "3.9.0"], Unseen),
            (["", "3.9.0"], Unseen),
        ] {
            assert_eq!(survey(&versions, replies), expected, "{replies:?}");
        }
    }

    #[test]
    fn a_member_that_has_never_replied_may_be_older() {
        assert_eq!(survey(&MemberVersions::default(), ["3.9.5", ""]), Possible);
    }

    #[test]
    fn a_member_that_dns_leaves_out_still_counts() {
        let listed = SocketAddr::from(([127, 0, 0, 1], 1));
        for (replies, expected) in [
            (["3.8.0", "3.8.0"], Possible),
            (["3.9.5", "3.8.0"], Known),
            (["3.9.5", "3.9.5"], Unseen),
        ] {
            let versions = MemberVersions::default();
            survey(&versions, replies);
            assert_eq!(versions.may_be_mixed(), expected != Unseen, "{replies:?}");
            let result = serves(replies[0]);
            let mix = versions.update(&[vec![listed]], std::iter::once((listed, &result)));
            assert_eq!(mix, expected, "{replies:?}");
        }
    }

    #[test]
    fn a_new_connect_string_keeps_the_known_versions() {
        let servers = Servers::new(&"127.0.0.1:1,127.0.0.1:2".parse().unwrap(), None);
        survey(&servers.versions, ["3.9.5", "3.8.0"]);
        assert!(servers.with_hosts(&"127.0.0.1:1".parse().unwrap()).versions.may_be_mixed());
    }

    #[test]
    fn a_dual_stack_host_is_one_member() {
        let both = ["10.0.0.1:1", "[fd00::1]:1"].map(|it| it.parse::<SocketAddr>().unwrap());
        let result = serves("3.9.5");
        let results = std::iter::once((both[0], &result));
        assert_eq!(MemberVersions::default().update(&[both.to_vec()], results), Unseen);
    }
}
