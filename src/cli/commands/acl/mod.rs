//! `zk acl`: prints and changes access lists.

pub(crate) mod chmod;

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::Path;

use futures::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr,
};

use crate::conn::{Conn, ConnExt as _};
use crate::model::{Acl, Error, ErrorKind, Perms, Secret, Version, ZkPath};
use crate::tree;

use crate::cli::args::{self, AclAction, AclChange, AclNodes};
use crate::cli::context::Context;
use crate::cli::input::target::{self, Target};
use crate::cli::term::names::{self, display_name};
use crate::cli::term::observed::ObservedConn;
use crate::cli::term::output::Stop;
use crate::cli::term::progress::Progress;
use crate::inspect::item::Item;

/// How many lists are read or written at the same time.
const MAX_CONCURRENT_UPDATES: usize = 256;
/// How often a change is tried if other clients change the same list at the same time.
const MAX_ATTEMPTS: usize = 10;

/// The requested change to the ACL of each node.
enum Change {
    Nothing,
    Set(Vec<Acl>),
    Add(Vec<Acl>),
    /// The users to remove, as `scheme:id`.
    Remove(Vec<String>),
    Perms(chmod::PermsChange),
}

/// A change, and how to apply it.
struct Update {
    change: Change,
    dry_run: bool,
    /// Whether the new list may lack the permission `a`, so that no client can change it again.
    no_admin: bool,
}

pub(crate) async fn run(context: &mut Context, args: args::Acl) -> Result<(), Stop> {
    if let AclAction::Set(args) | AclAction::Add(args) | AclAction::Remove(args) = &args.action
        && !args.force_top
        && !args.dry_run
        && let Some(err) = refused_top(&args.nodes)
    {
        context.report_as_typed(err);
        return Ok(());
    }
    let entries = |args: &AclChange| parse(&args.entries, args.password_file.as_deref());
    let (nodes, update) = match args.action {
        AclAction::Get(nodes) => {
            (nodes, Update { change: Change::Nothing, dry_run: true, no_admin: true })
        }
        AclAction::Set(args) => update(Change::Set(entries(&args)?), args),
        AclAction::Add(args) => update(Change::Add(entries(&args)?), args),
        AclAction::Remove(args) => update(Change::Remove(split_entries(&args.entries)), args),
    };
    update_all(context, nodes, update).await
}

async fn update_all(context: &mut Context, nodes: AclNodes, update: Update) -> Result<(), Stop> {
    let targets = resolve_nodes(context, &nodes).await;
    let shows_paths = nodes.recursive || targets.len() > 1;
    let (conn, update) = (context.conn.clone(), &update);
    let lists = targets.into_iter().map(|target| {
        let conn = conn.clone();
        async move {
            let list = update.apply(&*conn, &target.path).await;
            (target, list)
        }
    });
    let progress = Progress::new("access lists");
    progress.add_total(lists.len());
    let mut lists = stream::iter(lists).buffered(MAX_CONCURRENT_UPDATES);
    while let Some((target, list)) = lists.next().await {
        progress.add(1);
        let Some(list) = context.check(target.missing, list) else { continue };
        context.out.item(|| Item::new(&target.path).with("acl", &list))?;
        if update.dry_run {
            let list: Vec<String> = list.iter().map(Acl::notation).collect();
            // Servers may allow control characters in user names.
            let list = list.join(",").replace(char::is_control, "\u{fffd}");
            match shows_paths {
                true => context.out.line(format_args!("{}  {list}", display_name(&target.path)))?,
                false => context.out.line(list)?,
            }
        }
    }
    Ok(())
}

/// Returns why a change is refused, if it is for all nodes of a cell.
fn refused_top(args: &AclNodes) -> Option<Error> {
    if !args.recursive {
        return None;
    }
    let is_top = |path: &&String| target::depth(path) <= names::cell_depth();
    let path = args.nodes.paths.iter().find(is_top)?;
    let err = Error::new("", path.escape_debug().to_string(), ErrorKind::BadArguments);
    Some(err.with_detail("refusing to change a whole cell; use --force-top to allow it"))
}

fn update(change: Change, args: AclChange) -> (AclNodes, Update) {
    (args.nodes, Update { change, dry_run: args.dry_run, no_admin: args.no_admin })
}

/// Returns the nodes that `args` names, with their descendants if wanted.
async fn resolve_nodes(context: &mut Context, args: &AclNodes) -> Vec<Target> {
    let mut nodes = Vec::new();
    let conn = ObservedConn::listing(context.conn.clone());
    for target in target::resolve(context, &args.nodes).await {
        if args.recursive {
            let walked = tree::walk_partial(&conn, &target.path).await;
            // An unlistable node is still changed, because the change may make it listable.
            let walked = walked.or_else(|err| match err.kind() {
                ErrorKind::NoAuth => Ok(tree::Walked { failed: vec![err], paths: Vec::new() }),
                _ => Err(err),
            });
            let Some(walked) = context.check(target.missing, walked) else { continue };
            walked.failed.into_iter().for_each(|err| context.report(err));
            nodes.push(target);
            nodes.extend(walked.paths.into_iter().map(Target::found));
        } else {
            nodes.push(target);
        }
    }
    nodes
}

impl Update {
    /// Changes the list of one node, and returns the new list. With `dry_run`, writes nothing.
    async fn apply(&self, conn: &dyn Conn, path: &ZkPath) -> Result<Vec<Acl>, Error> {
        for _ in 0..MAX_ATTEMPTS {
            let (list, version) = match &self.change {
                // Works without the permission to read the old list.
                Change::Set(list) if !self.dry_run => (list.clone(), Version::Any),
                change => {
                    let (list, stat) = conn.acl(path).await?;
                    (change.apply_to(path, list)?, Version::Exact(stat.aversion))
                }
            };
            if !self.no_admin && !list.iter().any(|entry| entry.perms.has(Perms::ADMIN)) {
                return Err(Error::new("", path, ErrorKind::BadArguments).with_detail(
                    "no entry would have the permission `a`, so no client could change the list \
                     again; --no-admin allows that",
                ));
            }
            if self.dry_run {
                return Ok(list);
            }
            match conn.set_acl(path, list.clone(), version).await {
                Err(err) if err.kind() == ErrorKind::BadVersion => {}
                set => return set.map(|_| list),
            }
        }
        Err(Error::new("", path, ErrorKind::BadVersion).with_detail("other clients change it, too"))
    }
}

impl Change {
    /// Returns `list` with the change applied.
    fn apply_to(&self, path: &ZkPath, mut list: Vec<Acl>) -> Result<Vec<Acl>, Error> {
        match self {
            Change::Nothing => return Ok(list),
            Change::Set(new) => return Ok(new.clone()),
            Change::Add(_) | Change::Remove(_) | Change::Perms(_) => {}
        }
        // Writing back an entry without its hash would lock that user out.
        if let Some(hidden) = list.iter().find(|entry| entry.is_hidden()) {
            return Err(Error::new("", path, ErrorKind::NoAuth).with_detail(format!(
                "the permission `a` is missing, so the server hides the password hash of {}; give \
                 the credentials of a user who has it with --auth",
                hidden.notation()
            )));
        }
        match self {
            Change::Add(new) => {
                let is_same =
                    |old: &Acl, new: &Acl| (&new.scheme, &new.id) == (&old.scheme, &old.id);
                list.retain(|old| !new.iter().any(|new| is_same(old, new)));
                list.extend(new.iter().cloned());
            }
            Change::Remove(users) => {
                let before = list.len();
                list.retain(|entry| {
                    !users.iter().any(|user| is_for_user(entry, user) || entry.notation() == *user)
                });
                if list.len() == before {
                    let err = Error::new("", path, ErrorKind::BadArguments);
                    return Err(err.with_detail("no entry is of these users"));
                }
            }
            Change::Perms(change) => {
                let is_found = change.apply(&mut list);
                if !is_found {
                    let err = Error::new("", path, ErrorKind::BadArguments);
                    return Err(err.with_detail("no entry is of this user; zk acl add adds one"));
                }
            }
            _ => {}
        }
        Ok(list)
    }
}

/// Whether `entry` names `user`, such as `world:anyone`, or `digest:alice` without the hash.
fn is_for_user(entry: &Acl, user: &str) -> bool {
    let id = match entry.scheme.as_str() {
        "digest" if user.matches(':').count() == 1 => {
            entry.id.split(':').next().unwrap_or_default()
        }
        _ => &entry.id,
    };
    user == format!("{}:{id}", entry.scheme)
}

/// Splits `entries` at each comma before a scheme. Other commas are part of an id, as in X.509 names.
fn split_entries(entries: &str) -> Vec<String> {
    let is_scheme =
        |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    let mut list: Vec<String> = Vec::new();
    for part in entries.split(',') {
        let has_scheme =
            part.trim_start().split_once(':').is_some_and(|(start, _)| is_scheme(start));
        match list.last_mut() {
            Some(last) if !has_scheme || last.ends_with('\\') => last.extend([",", part]),
            _ => list.push(part.trim_start().into()),
        }
    }
    list
}

/// Parses entries. Reads a password for each digest entry without a hash.
pub(crate) fn parse(entries: &str, password_file: Option<&Path>) -> Result<Vec<Acl>, Stop> {
    let list: Result<Vec<Acl>, Error> =
        split_entries(entries).iter().map(|entry| entry.parse()).collect();
    let mut list = list.map_err(Stop::Usage)?;
    let mut has_read_file = false;
    for entry in list.iter_mut().filter(|entry| entry.scheme == "digest") {
        let failed = |why: String| {
            let err = Error::new("", entry.notation(), ErrorKind::BadArguments);
            Stop::Usage(err.with_detail(why))
        };
        if entry.id.contains(':') {
            continue;
        }
        let password = match password_file {
            Some(_) if has_read_file => {
                return Err(failed("--password-file has the password of one user only".into()));
            }
            Some(file) => Secret::from_file(file).map_err(failed)?,
            None => prompt_password(&entry.id).map_err(|err| {
                failed(format!("the password cannot be read: {err}; use --password-file"))
            })?,
        };
        has_read_file = true;
        // Also accepts `user:password`, the format of the files for --auth.
        let text = password.expose();
        let text = text.strip_prefix(&format!("{}:", entry.id)).unwrap_or(text);
        *entry = Acl::digest(entry.perms, &entry.id, text);
    }
    Ok(list)
}

/// Reads a password twice from the terminal, without showing it.
fn prompt_password(user: &str) -> io::Result<Secret> {
    let mut terminal = File::options().read(true).write(true).open("/dev/tty")?;
    let before = tcgetattr(&terminal)?;
    let mut silent = before.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    // Disables Ctrl-\ and Ctrl-Z, which would leave the terminal without echo.
    silent.special_codes[SpecialCodeIndex::VQUIT] = 0;
    silent.special_codes[SpecialCodeIndex::VSUSP] = 0;
    tcsetattr(&terminal, OptionalActions::Flush, &silent)?;
    *SAVED_TERMINAL.lock() = Some((terminal.try_clone()?, before));
    let mut lines = BufReader::new(terminal.try_clone()?).lines();
    let mut read = |prompt: String| {
        write!(terminal, "{prompt}: ")?;
        let line = lines.next().transpose()?.unwrap_or_default();
        writeln!(terminal)?;
        Ok::<_, io::Error>(line)
    };
    let typed =
        read(format!("Password of {user}")).and_then(|one| Ok((one, read("Again".into())?)));
    restore_terminal();
    match typed? {
        (one, _) if one.is_empty() => Err(io::Error::other("it is empty")),
        (one, two) if one != two => Err(io::Error::other("the two are not equal")),
        (one, _) => Ok(Secret::new(one)),
    }
}

/// The terminal whose echo is off for a password prompt, and its previous settings.
static SAVED_TERMINAL: Mutex<Option<(File, Termios)>> = Mutex::new(None);

/// Turns terminal echo back on, in case a signal interrupted a password prompt.
pub(crate) fn restore_terminal() {
    let silent = SAVED_TERMINAL.lock().take();
    if let Some((terminal, before)) = silent {
        // Without the terminal, there is nothing to restore.
        let _ = tcsetattr(&terminal, OptionalActions::Flush, &before);
    }
}
