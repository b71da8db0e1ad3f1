//! `zk log`: prints the transactions in ZooKeeper's logs.

use std::path::PathBuf;

use zkcells::wildcard::Pattern;
use zkcells::{Mode, ZkPath};
use zkcells_change::plans::Secrets;
use zkcells_data::inspect::item::Item;
use zkcells_data::offline::{History, LoggedOp, Transaction};

use crate::context::Context;
use crate::exit::Stop;
use crate::input::target;
use crate::term::describe::{counted, printable, time};
use crate::term::names::display_name;
use crate::term::output::{Colour, Output, print_error_as_typed, print_message};

/// The arguments of `zk log`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Columns: local time, zxid, session, operation, path, details. The changes of a multi
share a zxid. Failed writes are left out. With --json, data is included.

History goes back as far as the server's logs. A damaged record or a gap is reported
on stderr, the following logs are read, and the exit code is 3.

Servers log a write before it is committed. So if the logs are cut off at a change of
leader, zk marks the writes that no snapshot confirms as `perhaps never committed`, and
exits with 3. To let zk find the snapshots, pass the dataDir as DIR, and add --log-dir
if the logs are elsewhere.

Examples:
  zk log /var/lib/zookeeper /app/config       who changed or deleted it, and when
  zk log /var/lib/zookeeper '/brokers/ids/*'
  zk log /var/lib/zookeeper --session 0x100000a2b3c0001")]
pub(crate) struct LogArgs {
    /// Print only the transactions of this session
    #[arg(long, value_name = "ID", value_parser = parse_session)]
    session: Option<i64>,
    /// The server's dataLogDir or dataDir, or one log file
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Print only these nodes and their descendants; wildcards are allowed
    pattern: Option<String>,
}

fn parse_session(text: &str) -> Result<i64, &'static str> {
    zkcells_wire::parse_id(text).ok_or("expected a hexadecimal id, such as 0x100000a2b3c0001")
}

/// One line of the output.
struct Line<'a> {
    operation: &'static str,
    path: Option<&'a ZkPath>,
    details: String,
    data: Option<&'a [u8]>,
}

pub(super) async fn run(context: &mut Context, args: LogArgs) -> Result<(), Stop> {
    let pattern = args.pattern.as_deref().map(|text| target::pattern(target::trimmed(text)));
    let pattern = pattern.transpose().map_err(Stop::Usage)?;
    let mut history = History::open(&args.directory, &context.offline_options)?;
    let mut doubtful = 0;
    let mut has_match = false;
    for transaction in &mut history {
        match transaction {
            Ok(transaction) => {
                context.count_success();
                doubtful += usize::from(transaction.is_doubtful);
                if args.session.is_none_or(|session| session == transaction.session) {
                    for line in transaction.changes.iter().flat_map(lines) {
                        if pattern.as_ref().is_none_or(|pattern| is_selected(pattern, line.path)) {
                            has_match = true;
                            show(&mut context.out, &transaction, line)?;
                        }
                    }
                }
            }
            Err(err) => {
                context.out.flush()?;
                context.report_partial(err);
            }
        }
    }
    context.out.flush()?;
    history.warnings().iter().for_each(print_error_as_typed);
    if !has_match && args.pattern.is_some_and(|text| text.starts_with("/zk/")) {
        print_message(
            "nothing matches; logs have the paths on the servers, so replace /zk/CELL by the cell's root",
        );
    }
    if doubtful > 0 {
        context.count_difference();
        print_message(format!(
            "perhaps never committed: {} before a change of leader; compare another server's logs",
            counted(doubtful, "transaction")
        ));
    }
    if history.is_of_ensemble() {
        print_message(
            "the logs of one server do not show whether their last writes were committed",
        );
    }
    Ok(())
}

fn is_selected(pattern: &Pattern, path: Option<&ZkPath>) -> bool {
    std::iter::successors(path.cloned(), ZkPath::parent).any(|path| pattern.matches(&path))
}

fn lines(change: &LoggedOp) -> Vec<Line<'_>> {
    let line = |operation, path, details| Line { operation, path, details, data: None };
    vec![match change {
        LoggedOp::Create { path, data, mode, .. } => {
            let mode = match mode {
                Mode::Ephemeral => ", ephemeral".into(),
                Mode::Container => ", container".into(),
                Mode::Ttl(ttl) => format!(", TTL {}", humantime::format_duration(*ttl)),
                _ => String::new(),
            };
            let details = counted(data.len(), "byte") + &mode;
            Line { data: Some(data), ..line("create", Some(path), details) }
        }
        LoggedOp::Set { path, data, version } => {
            let details = format!("{}, version {version}", counted(data.len(), "byte"));
            Line { data: Some(data), ..line("set", Some(path), details) }
        }
        LoggedOp::SetAcl { path, acl, .. } => {
            line("set-acl", Some(path), Secrets::Masked.acl_entries(acl).join(","))
        }
        LoggedOp::Delete(path) => line("delete", Some(path), String::new()),
        LoggedOp::Expire(path) => line("delete", Some(path), "container or TTL expired".into()),
        LoggedOp::OpenSession(timeout) => {
            line("open", None, format!("timeout {}", humantime::format_duration(*timeout)))
        }
        LoggedOp::CloseSession(paths) => {
            let deletes =
                paths.iter().map(|path| line("delete", Some(path), "session ended".into()));
            return deletes.chain([line("close", None, String::new())]).collect();
        }
    }]
}

fn show(out: &mut Output, transaction: &Transaction, line: Line<'_>) -> Result<(), Stop> {
    let Line { operation, path, details, data } = line;
    let zxid = transaction.zxid;
    let session = format!("{:#x}", transaction.session);
    out.item(|| {
        let item = path.map_or_else(Item::default, Item::new).with("operation", operation);
        let item = item.with("zxid", zxid).with("time", transaction.time).with("session", &session);
        let item = item.with("doubtful", transaction.is_doubtful.then_some(true));
        data.into_iter().fold(item.with("details", &details), Item::with_data)
    })?;
    out.header_once(format_args!(
        "{:23}  {:12} {:18} {:7}  PATH",
        "TIME", "ZXID", "SESSION", "CHANGE"
    ))?;
    let when = time(transaction.time, "%F %T%.3f");
    let session = out.paint(Colour::Yellow, format!("{session:18}"));
    let path = path.map_or("-".into(), display_name);
    let details = printable(&details);
    let gap = if details.is_empty() { "" } else { "  " };
    let doubt = if transaction.is_doubtful { "  (perhaps never committed)" } else { "" };
    out.line(format_args!(
        "{when}  {zxid:<#12x} {session} {operation:7}  {path}{gap}{details}{doubt}"
    ))
}
