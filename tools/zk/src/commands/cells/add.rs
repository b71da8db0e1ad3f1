//! `zk cells add`: finds out where the nodes of an ensemble are, and adds it to the configuration file.

use std::fs::File;
use std::io::{Seek as _, SeekFrom, Write as _};
use std::path::Path;
use std::{fs, io};

use serde_json::{Map, Value, json};
use zkcells::internal::{TopLevel, if_exists};
use zkcells::{
    Address, CellName, Cells, CellsBuilder, Conn, ConnExt as _, Error, ErrorKind, Hosts, ZkPath,
    tree,
};
use zkcells_data::inspect::item::Item;

use crate::change::NewAclArgs;
use crate::change::new_nodes::DefaultAclConn;
use crate::context::Context;
use crate::exit::Stop;
use crate::input::local_name::check_local_name;
use crate::input::new_file::file_error;
use crate::input::target;
use crate::term::names::{display_name, shell_quoted};
use crate::term::output::print_message;

/// The arguments of `zk cells add`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
By default, /zk/NAME/x is the node /x on the servers. If the servers already have a node
/zk/NAME, zk assumes that they store full paths, as in Vitess, and uses that node as the
root. For an empty ensemble, you must choose: pass --root /zk/NAME or --root /. zk creates
a missing root if it is /zk/NAME, or if the ensemble is empty.

The entry goes into the file of --config or $ZK_CLIENT_CONFIG, or else into
~/.config/zookeeper/zk_client.json. It includes the options for TLS and
authentication, as file names.

Examples:
  zk cells add prod zk1:2181,zk2:2181
  zk cells add kafka zk1:2281/kafka --tls-ca ca.pem --auth jaas:jaas.conf")]
#[command(mut_arg("acl", |arg| arg.help("The ACL of the root and its parents, if they are created [default: world:anyone:cdrwa, or the ACL of a protected parent]")))]
pub(super) struct AddArgs {
    /// The name of the cell, as in /zk/NAME
    name: String,
    /// The connect string: HOST:PORT,HOST:PORT[/CHROOT]
    servers: String,
    /// The node on the servers that /zk/NAME stands for
    #[arg(long, value_name = "PATH")]
    root: Option<String>,
    #[command(flatten)]
    new_acl: NewAclArgs,
    /// The keys of the entry that come from global options.
    #[arg(skip)]
    pub(super) settings: Map<String, Value>,
}

pub(super) async fn run(
    context: &mut Context,
    configuration: CellsBuilder,
    args: AddArgs,
) -> Result<(), Stop> {
    let hosts: Hosts = args.servers.parse().map_err(Stop::Usage)?;
    let name = CellName::new(&args.name).map_err(Stop::Usage)?;
    let given_root = args.root.as_deref().map(target::literal).transpose().map_err(Stop::Usage)?;
    let top = Cells::path_of(&name);
    let file = configuration.file_for_new(&name)?;

    let conn = context.connect_ensemble(&hosts.to_string())?;
    let top_level = TopLevel::of(conn.children("/").await).map_err(|err| err.at(name.as_str()))?;
    let top_level = top_level.without_empty_zk(conn.exists(Cells::PREFIX).await.ok().flatten());
    let root = match given_root {
        Some(root) => root,
        None => find_root(&*conn, &name, &top_level).await?,
    };
    let mut entry = args.settings;
    entry.insert("addrs".into(), hosts.to_string().into());
    if root != top {
        entry.insert("root".into(), root.as_str().into());
    }
    let line = format!("\"{name}\": {}", json!(entry));
    let alone = Cells::builder().config_json(format!("{{{line}}}")).build();
    let cell = alone.map_err(|err| err.at(name.as_str()))?.cell(&name)?;
    if let Some(other) = cell_at(&configuration, &hosts, &root) {
        let why =
            format!("the cell {other} has these nodes already; use it, or choose another --root");
        return Err(Error::new("", name.as_str(), ErrorKind::Config).with_detail(why).into());
    }
    // A missing root is created only if it is `/zk/<name>`, or if the ensemble is empty. Any other may be a typo.
    let is_named_after_cell = root == top && !matches!(top_level, TopLevel::NoChroot);
    let is_ensemble_empty = cell.explain_missing_root(&top_level).is_none();
    if is_named_after_cell || is_ensemble_empty {
        if !exists(&*conn, &root).await? {
            let stated = args.new_acl.parse()?;
            let mut creator =
                DefaultAclConn::new(context, &conn, stated, &root, context.timeout).await?;
            creator.cell_depth = 0;
            tree::ensure_path(&creator, &root).await?;
        }
    } else if !exists(&*conn, &root).await? {
        let missing = hosts.on_servers(&root);
        let servers = shell_quoted(hosts.without_chroot().to_string());
        let quoted = shell_quoted(display_name(&missing));
        let why = format!(
            "its servers have no {missing}; check the path, or create it with `zk --server {servers} touch -p {quoted}`"
        );
        return Err(Error::new("", name.as_str(), ErrorKind::NoCellRoot).with_detail(why).into());
    }
    check_local_name(&file)?;
    if let Some(directory) = file.parent() {
        fs::create_dir_all(directory).map_err(|err| file_error(directory, err))?;
    }
    while_locked(&file, || {
        // This repeats the check of the name, because the file may have changed while the servers were asked.
        configuration.file_for_new(&name)?;
        append(&file, &line).map_err(|err| file_error(&file, err))
    })?;

    print_message(format!(
        "added to {}: {top} is the node {} on its servers",
        file.display(),
        hosts.on_servers(&root)
    ));
    if root == top
        && let Some(others) = top_level.other_nodes(Some("zk"))
    {
        print_message(format!(
            "outside this cell, the servers have {others}; add another cell with --root / to see all"
        ));
    }
    if context.is_single_ensemble {
        print_message("cells are not used while ZK_SERVER or --server is set");
    }
    context.out.item(|| {
        let item = Item::default().with("name", name.as_str());
        item.with("file", file.to_string_lossy()).with("entry", json!(entry))
    })
}

/// Returns the configured cell that has `root` on one of `hosts`. With two such cells, a wildcard would write twice.
fn cell_at(configuration: &CellsBuilder, hosts: &Hosts, root: &ZkPath) -> Option<CellName> {
    // Before the first cell is added, there is no configuration.
    let cells = configuration.clone().build().ok()?;
    cells.known().into_iter().find(|name| {
        let Ok(cell) = cells.cell(name) else { return false };
        let Address::Zk(known) = &cell.address else { return false };
        let mount = cell.mount();
        known.hosts().iter().any(|host| hosts.hosts().contains(host))
            && known.on_servers(mount.to()) == hosts.on_servers(root)
    })
}

async fn exists(conn: &dyn Conn, path: &ZkPath) -> Result<bool, Error> {
    match conn.exists(path).await {
        Err(err) if err.kind() == ErrorKind::NoAuth => Ok(true),
        Err(err) if err.kind() == ErrorKind::NoCellRoot => Ok(false),
        found => Ok(found?.is_some()),
    }
}

/// Returns the node that `/zk/<name>` should stand for.
async fn find_root(
    conn: &dyn Conn,
    name: &CellName,
    top_level: &TopLevel,
) -> Result<ZkPath, Error> {
    // The caller reports a missing chroot.
    if matches!(top_level, TopLevel::NoChroot) {
        return Ok(ZkPath::root());
    }
    let top = Cells::path_of(name);
    if exists(conn, &top).await? {
        return Ok(top);
    }
    if top_level.other_nodes(Some("zk")).is_some() {
        return Ok(ZkPath::root());
    }
    let cells = if_exists(conn.children(Cells::PREFIX).await)?;
    if let Some(other) = cells.as_ref().and_then(|cells| cells.names.first()) {
        let why = format!(
            "its servers have cells with other names, such as {other}; use that name, or --root {top} to add a new cell"
        );
        return Err(Error::new("", name.as_str(), ErrorKind::NoCellRoot).with_detail(why));
    }
    // Another host may choose otherwise, and would then lock other nodes.
    let why = format!(
        "its servers are empty, so choose a root for all its clients: --root {top} stores whole paths, \
         as an entry without a root does, and --root / stores {top}/a as /a; if unsure, use --root {top}"
    );
    Err(Error::new("", name.as_str(), ErrorKind::Config).with_detail(why))
}

/// Runs `edit`, while a lock file keeps other runs from editing `file`.
pub(super) fn while_locked(
    file: &Path,
    edit: impl FnOnce() -> Result<(), Error>,
) -> Result<(), Error> {
    let mut lock = file.to_path_buf();
    lock.as_mut_os_string().push(".lock");
    File::create_new(&lock).map_err(|err| match err.kind() {
        io::ErrorKind::AlreadyExists => file_error(&lock, err).with_detail(
            "another zk is editing the cells; try again, or delete this file if no zk is running",
        ),
        _ => file_error(file, err),
    })?;
    edit().and(fs::remove_file(&lock).map_err(|err| file_error(&lock, err)))
}

/// Writes `line` before the closing brace of `file`. The other entries keep their layout, and the file its owner.
fn append(file: &Path, line: &str) -> io::Result<()> {
    let bytes = if file.exists() { CellsBuilder::read_file(file)? } else { Vec::new() };
    let (mark, old) = zkcells_text::editable(&bytes).map_err(io::Error::other)?;
    if old.trim().is_empty() {
        return fs::write(file, format!("{{\n  {line}\n}}\n"));
    }
    let kept = old.trim_end().strip_suffix('}').ok_or(io::ErrorKind::InvalidData)?.trim_end();
    let comma = if kept.ends_with('{') { "" } else { "," };
    let mut open = File::options().write(true).open(file)?;
    let mut end_with = |end: &str| {
        open.seek(SeekFrom::Start((mark.len() + kept.len()) as u64))?;
        open.write_all(end.as_bytes())?;
        open.set_len((mark.len() + kept.len() + end.len()) as u64)
    };
    let written = end_with(&format!("{comma}\n  {line}\n}}\n"));
    if written.is_err() {
        // The old end is restored. That needs no new space, so it works on a full disk.
        end_with(old.split_at(kept.len()).1)?;
    }
    written
}
