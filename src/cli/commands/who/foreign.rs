//! The output of `zk who` for a path without a known lock, election or barrier.
//!
//! It prints the ephemeral nodes that other systems hold there, such as Kafka's controller or brokers.

use super::owner_text;
use crate::cli::term::describe::{counted, since};
use crate::cli::term::names::display_name;
use crate::cli::term::output::{Output, Stop};
use crate::inspect::item::session;
use crate::inspect::who::{Foreign, Holder};
use crate::model::ZkPath;
use crate::recipes::Owner;

impl Foreign {
    pub(super) fn show(&self, top: &ZkPath, out: &mut Output) -> Result<(), Stop> {
        for item in self.items(top) {
            out.item(|| item)?;
        }
        let relation = match self {
            Foreign::Held(_) => "held by",
            Foreign::Members(members) => {
                out.line(counted(members.len(), "ephemeral node"))?;
                "owned by"
            }
            Foreign::Free(text) => return out.line(text),
            Foreign::Unknown(text) => return out.line(text),
        };
        for Holder { path, node, who } in self.nodes() {
            let below = path.as_str().strip_prefix(top.as_str()).filter(|rest| !rest.is_empty());
            let name = display_name(below.unwrap_or(path.name()).trim_start_matches('/'));
            let (since, session) = (since(&node.stat), session(&node.stat));
            let owner = owner_text(Owner::parse(&node.data).as_ref(), &[]);
            out.line(match owner.as_ref().or(who.as_ref()) {
                Some(who) => {
                    format!("{name}: {relation} {who} since {since}, in session {session}")
                }
                None => format!("{name}: {relation} session {session} since {since}"),
            })?;
        }
        Ok(())
    }
}
