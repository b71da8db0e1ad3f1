//! The output of `zk who` for barriers: their state and their members.

use crate::cli::term::describe::{owner_columns, printable, short_text, since};
use crate::cli::term::names::display_name;
use crate::cli::term::output::{Output, Stop, table_with_header};
use crate::inspect::item::session;
use crate::inspect::who::{BarrierState, state_of};
use crate::model::ZkPath;
use crate::recipes::{CyclicSnapshot, PartyInfo};

impl BarrierState {
    pub(super) fn show(&self, path: &ZkPath, out: &mut Output) -> Result<(), Stop> {
        out.item(|| self.item(path))?;
        out.line(self.headline())?;
        let expected = if let BarrierState::Double(double) = self { double.parties } else { None };
        let rows: Vec<_> = self.members().iter().map(|one| row(one, expected)).collect();
        table_with_header(out, &["STATE", "HOST", "PID", "SINCE", "ID"], &rows)
    }

    fn headline(&self) -> String {
        let mut waiting = format!("{} waiting", self.waiting());
        if let Some(missing) = self.missing() {
            waiting.push_str(&format!(", {missing} missing"));
        }
        match self {
            BarrierState::Closed(owner, stat) => {
                let (host, since) = (short_text(&owner.hostname), since(stat));
                let until = match stat.is_ephemeral() {
                    true => format!("; it opens if session {} ends", session(stat)),
                    false => String::new(),
                };
                format!("a closed barrier, by {host} pid {} since {since}{until}", owner.pid)
            }
            BarrierState::Double(double) => {
                let parties = double.parties.map(|parties| parties.to_string());
                let parties = parties.unwrap_or_else(|| "an unknown number".into());
                let state = match &double.ready {
                    Some(ready) => {
                        let inside = double.members.iter().filter(|one| one.inside).count();
                        format!("opened {}, {inside} inside", since(ready))
                    }
                    None => waiting,
                };
                format!("a double barrier for {parties}: {state}")
            }
            BarrierState::Cyclic(CyclicSnapshot {
                generation, parties, tolerant, broken, ..
            }) => {
                let dead = if *tolerant { " (dead ones count)" } else { "" };
                let state = match broken {
                    Some(why) => format!("broken, {}", printable(why)),
                    None => waiting,
                };
                format!("a cyclic barrier for {parties}{dead}, generation {generation}: {state}")
            }
        }
    }
}

/// Returns the columns. `expected` is the number of parties of the barrier.
fn row(one: &PartyInfo, expected: Option<usize>) -> Vec<String> {
    let [host, pid] = owner_columns(one.owner.as_ref());
    let since = one.stat.as_ref().map_or_else(|| "-".into(), since);
    let mut row = vec![state_of(one).to_owned(), host, pid, since, display_name(&one.id)];
    let differs = one.parties.filter(|parties| Some(*parties) != expected);
    row.extend(differs.map(|parties| format!("expects {parties}")));
    row
}
