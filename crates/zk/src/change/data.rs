//! Changes the data of the nodes of a pattern, for `zk set`, `patch`, `edit` and `touch`.

use bytes::Bytes;
use parking_lot::Mutex;
use zkcells::{Conn, Error, ErrorKind, Node, ZkPath};
use zkcells_change::rollout::{Edit, plan_change};

use super::targets::{Matches, cell_of};
use super::{JsonArgs, Planner};
use crate::context::Context;
use crate::exit::Stop;
use crate::term::output::print_message;

/// Returns the new data for a node or for a missing node, or `None` to leave it.
pub(crate) type Compute<'a> =
    &'a (dyn Fn(&ZkPath, Option<&Node>) -> Result<Option<Bytes>, Error> + Sync);

/// Plans and applies `compute` for all `matches`. Returns whether that has succeeded.
pub(crate) async fn run(
    context: &mut Context,
    mut planner: Planner<'_>,
    matches: Matches,
    json: JsonArgs,
    compute: Compute<'_>,
) -> Result<bool, Stop> {
    let conn = planner.conn.clone();
    let paths = matches.into_paths(&mut planner);
    let missing = Mutex::new(Vec::new());
    let reads =
        paths.iter().map(|path| (path.to_string(), plan(&*conn, path, json, compute, &missing)));
    planner.add_all(reads.collect()).await;
    let mut missing = missing.into_inner();
    if missing.len() == paths.len() && planner.failures.is_empty() {
        return Err(Error::from(ErrorKind::NoNode).with_detail("nothing matches").into());
    }
    missing.sort_unstable();
    missing.dedup();
    if missing.iter().any(|cell| !cell.is_empty()) {
        print_message(format!("the node is missing in {}", missing.join(", ")));
    }
    planner.run(context).await
}

async fn plan(
    conn: &dyn Conn,
    path: &ZkPath,
    json: JsonArgs,
    compute: Compute<'_>,
    missing: &Mutex<Vec<String>>,
) -> Result<Vec<Edit>, Error> {
    let edits = plan_change(conn, path, |node| {
        let data = compute(path, node)?;
        if node.is_none() && data.is_none() {
            missing.lock().push(cell_of(path.as_str()).into());
        }
        Ok(data)
    });
    let edits = edits.await?;
    json.check(&edits).map(|()| edits)
}
