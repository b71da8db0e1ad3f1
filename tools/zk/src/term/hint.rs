//! Names the flags of `zk` for what the library's errors advise in plain words.

use zkcells::Error;
use zkcells::ErrorKind::{
    AuthFailed, BadArguments, BadPattern, Config, InvalidAcl, NoAuth, NoCellRoot, NoNode, NotSent,
    TooLarge, Unsupported,
};
use zkcells::internal::MIRROR_SUFFIX;

/// Returns a hint for the kind of `err`, unless `err` already names a flag.
///
/// Most kinds have several causes, so the error must also mention the subject of the hint.
pub(super) fn hint(err: &Error) -> Option<&'static str> {
    let detail = err.detail().filter(|detail| !detail.contains(" --"))?;
    let mentions = |subject| detail.contains(subject);
    Some(match err.kind() {
        AuthFailed if mentions("\"auth\"") => "see --auth",
        AuthFailed if mentions("tls") => "see the --tls options in zk --help",
        BadArguments if matches!(err.op(), "lock" | "elect") && mentions("layout") => {
            if mentions("choose the default layout") { "omit --names" } else { "see --names" }
        }
        BadArguments if mentions("one of its permits") => match err.op() {
            "lock" => "see --permits",
            _ => "see zk lock --permits",
        },
        BadPattern if mentions("**") => {
            "for all descendants, use -r, as in zk ls -r or zk watch -r"
        }
        Config if mentions("credentials (see") => "see --auth",
        Config if mentions("configure a cell") => {
            "zk cells add NAME HOST:PORT, or zk --server HOST:PORT"
        }
        Config | InvalidAcl if mentions("SHA-1") => {
            "zk acl set -n --show-secrets digest:USER:PERMISSIONS ANY_NODE prints the hash"
        }
        InvalidAcl if mentions("has no ACLs") => "see --no-acl",
        NoAuth if mentions("exclude this node") => "see --exclude",
        NoAuth if err.path().ends_with(MIRROR_SUFFIX) && mentions("leave out ACLs") => {
            "if it belongs to a mirror, --exclude both this node and the copy next to it"
        }
        NoAuth if matches!(err.op(), "backup" | "sync") && mentions("leave out ACLs") => {
            "see --auth or --exclude"
        }
        NoCellRoot if detail.ends_with("check the address") => "zk touch / creates the chroot",
        NoCellRoot => "use zk touch, or zk cells add for a new cell",
        NoNode if mentions("nothing matches") && detail.contains(['[', '{']) => "see --literal",
        NotSent if mentions("allow_read_only") => "see --allow-read-only",
        TooLarge if mentions("max_request") => "see --max-request",
        Unsupported if mentions("sequence counters") => "see --no-counters of zk sync",
        _ => return None,
    })
}
