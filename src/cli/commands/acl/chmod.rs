//! `zk chmod`: changes the permissions of one entry of access lists.

use std::str::FromStr;

use crate::cli::args::AclNodes;
use crate::cli::context::Context;
use crate::cli::term::output::Stop;
use crate::model::{Acl, Perms};

use super::{Change, Update, is_for_user, refused_top, update_all};

/// The arguments of `zk chmod`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
MODE is an entry, one of + - =, and permissions. The entry is SCHEME:ID, or n for
the first entry of each list. `zk acl` adds and removes entries.
Permissions: c create and d delete children, r read, w write, a change this list.
-R lists the subtree before any change, so it cannot reach below unreadable nodes.
If MODE makes them readable, repeat the command until it succeeds.

Examples:
  zk chmod n-w /zk/nyc/app/config
  zk chmod -R digest:alice+cd /zk/nyc/app")]
pub(in crate::cli) struct Chmod {
    /// Print the new lists, and change nothing
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Allow lists without the permission `a`, which no client can change again
    #[arg(long)]
    no_admin: bool,
    /// With -R: allow whole cells
    #[arg(long, requires = "recursive")]
    force_top: bool,
    /// The change, such as world:anyone=r, or n+rw for the first entry
    mode: PermsChange,
    #[command(flatten)]
    nodes: AclNodes,
}

/// A change of the permissions of one user: the new ones are `(old & keep) | add`.
#[derive(Clone, Debug)]
pub(super) struct PermsChange {
    /// `None` for the first entry.
    user: Option<String>,
    keep: Perms,
    add: Perms,
}

impl FromStr for PermsChange {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected n or SCHEME:ID, one of + - =, and letters of cdrwa";
        let (user, change) = text.split_at(text.rfind(['+', '-', '=']).ok_or(EXPECTED)?);
        let (sign, letters) = change.split_at(1);
        let perms = format!("world:anyone:{letters}").parse::<Acl>().map_err(|_| EXPECTED)?.perms;
        if letters.contains(':') || (user != "n" && !user.contains(':')) {
            return Err(EXPECTED);
        }
        let (keep, add) = match sign {
            "+" => (Perms::ALL, perms),
            "-" => (Perms::from_bits(!perms.bits()), Perms::NONE),
            _ => (Perms::NONE, perms),
        };
        Ok(PermsChange { user: (user != "n").then(|| user.into()), keep, add })
    }
}

impl PermsChange {
    /// Changes `list`. Returns `false` if it has no entry of the user.
    pub(super) fn apply(&self, list: &mut [Acl]) -> bool {
        let mut is_found = false;
        for (index, entry) in list.iter_mut().enumerate() {
            if self.user.as_ref().map_or(index == 0, |user| is_for_user(entry, user)) {
                entry.perms = (entry.perms & self.keep) | self.add;
                is_found = true;
            }
        }
        is_found
    }
}

pub(in crate::cli) async fn run(context: &mut Context, args: Chmod) -> Result<(), Stop> {
    let Chmod { dry_run, no_admin, force_top, mode, nodes } = args;
    if let Some(err) = refused_top(&nodes).filter(|_| !force_top && !dry_run) {
        context.report_as_typed(err);
        return Ok(());
    }
    update_all(context, nodes, Update { change: Change::Perms(mode), dry_run, no_admin }).await
}
