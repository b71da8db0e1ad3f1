//! `zk whoami`: shows the identities that the servers of each cell give to this client.

use futures::future::join_all;
use zkcells::{CellName, Cells, ConnExt as _, ZkPath};
use zkcells_data::inspect::item::Item;

use crate::context::Context;
use crate::exit::Stop;
use crate::term::output::table_with_header;

/// The arguments of `zk whoami`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Columns: cell, scheme, user. With --server there is no column for the cell.

The servers report these identities, so this is how an ACL must spell them; a digest
entry also needs the hash of the password. An unauthenticated client has only `ip`.
Kerberos principals have the scheme `sasl`. Needs ZooKeeper 3.7 or later.

Examples:
  zk whoami
  zk --server zk1.example --auth kerberos whoami")]
pub(crate) struct WhoamiArgs {
    /// The cells to query [default: all]
    #[arg(value_name = "CELL")]
    cells: Vec<String>,
}

pub(super) async fn run(context: &mut Context, args: WhoamiArgs) -> Result<(), Stop> {
    let mut cells = Vec::new();
    for name in &args.cells {
        let name = CellName::new(name.strip_prefix("/zk/").unwrap_or(name))?;
        cells.push(context.configured_name(&name)?);
    }
    if cells.is_empty() {
        cells = context.cells.listed();
    }
    let is_single = context.is_single_ensemble;
    let path = |cell| if is_single { ZkPath::root() } else { Cells::path_of(cell) };
    // Concurrently, so that several dead cells cost only one timeout.
    let replies =
        join_all(cells.iter().map(|cell| context.conn.who_am_i(path(cell)).start())).await;
    let first_column = usize::from(is_single);
    let mut rows = Vec::new();
    for (cell, reply) in cells.iter().zip(replies) {
        let identities = match reply {
            Ok(identities) => identities,
            Err(err) => {
                context.report(err.with_op("whoami"));
                continue;
            }
        };
        context.count_success();
        for identity in identities {
            context.out.item(|| {
                let item = Item::default().with("cell", (!is_single).then(|| cell.as_str()));
                item.with("scheme", &identity.scheme).with("user", &identity.user)
            })?;
            let row = [cell.as_str(), &identity.scheme, &identity.user];
            let printable = |text: &&str| text.replace(char::is_control, "\u{fffd}");
            rows.push(row[first_column..].iter().map(printable).collect());
        }
    }
    table_with_header(&mut context.out, &["CELL", "SCHEME", "USER"][first_column..], &rows)
}
