//! `zk edit`: changes the data of a node in an editor. Edits that were not written stay in a file.

mod base;
mod merge;

use std::collections::HashSet;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::process::Command;
use zkcells::internal::tree::read_entries;
use zkcells::tree::Entry;
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, Node, Read, Stat, ZkPath};
use zkcells_change::executor::Consent;
use zkcells_change::fields::edits_between;
use zkcells_change::plans::{Secrets, differences};
use zkcells_change::rollout::{Edit, read_with_acl};
use zkcells_data::decode::{Compression, MAX_UNPACKED};
use zkcells_os::files;

use self::base::{Base, DRAFT_PREFIX, PLAIN_PREFIX};
use self::merge::{Merge, differs};
use crate::change::targets::{self, LastName, Matches};
use crate::change::{self, ChangeKind, JsonArgs, PlanArgs, Planner};
use crate::child::cells::give_cells;
use crate::child::signals::{self, Signals};
use crate::context::{Context, Missing};
use crate::exit::{FAILED, Stop};
use crate::input::endpoint::Endpoint;
use crate::input::location::resolve_local;
use crate::input::new_file::file_error;
use crate::sys::command;
use crate::sys::signals::{Signal, forget_interrupt};
use crate::term::names::display_name;
use crate::term::output::print_message;

/// How much of the node's name goes into the name of the temporary file.
const MAX_NAME_CHARS: usize = 100;

/// The arguments of `zk edit`.
#[derive(Debug, clap::Args)]
#[command(
    args_override_self = true,
    after_help = "\
zk opens the data in $VISUAL, $EDITOR or vi, and writes it back if you have changed it.
gzip, zlib and zstd data is decompressed for editing, and compressed again. If the text
had no trailing newline, zk removes the newline that the editor adds.

If another client changes the node while you edit, zk writes nothing. It shows you that
change, keeps your edits in a file, and prints the options with which to resume.
Resuming overwrites the other client's change.

With wildcards, zk opens the first match. It then applies the JSON fields or KEY=VALUE
lines that you have changed to all matches, whatever values they have there. All other
fields keep their values, even when you resume. If the data has no fields, it must be
the same in all matches.

Rare cases with wildcards:
  - If another client changes a different field of the opened node, both changes are
    kept, provided that you have changed only values, and not comments or formatting.
  - With --partial, a conflict on the opened node does not stop the other matches.
  - To resume, zk also needs the file zk-base-… next to your edits, because it has the
    data that you started from. Keep both files together.
  - To finish an interrupted edit, repeat it with --yes or as a rollout. If you leave
    a match unchanged, zk opens the next match that has different data. --check runs
    even if nothing has changed.

Examples:
  zk edit /zk/nyc/app/config
  EDITOR='sed -i s/db1/db2/' zk edit /zk/nyc/app/config"
)]
pub(crate) struct EditArgs {
    /// Ignore a missing node
    #[arg(short)]
    force: bool,
    /// Allow binary data
    #[arg(long)]
    binary: bool,
    /// Start with the content of this file instead of the node's data
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// Edit only if the opened node has this version
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    version: Option<i32>,
    #[command(flatten)]
    json_check: JsonArgs,
    /// An existing node; wildcards are allowed
    path: String,
    #[command(flatten)]
    plan: PlanArgs,
}

impl EditArgs {
    /// Whether it is a script or a rollout, which is repeated after an interruption.
    fn may_be_repeat(&self) -> bool {
        self.plan.confirm.yes || self.plan.is_rollout()
    }
}

/// Why editing has ended early.
enum Abort {
    Signal(Signal),
    Error(Stop),
}

pub(super) async fn run(context: &mut Context, args: EditArgs) -> Result<(), Stop> {
    let conn = context.conn.clone();
    let mut matches = match targets::nodes_of(context, &*conn, &args.path, LastName::MayMatch).await
    {
        Err(err) if args.force && err.kind() == ErrorKind::NoNode => return Ok(()),
        matches => matches?,
    };
    if args.force && matches.is_pattern {
        // With -f, even the nodes that braces spell out may be missing.
        matches.named.clear();
        matches.pattern = None;
        matches.failures.retain(|err| err.kind() != ErrorKind::NoNode);
    }
    let missing = if args.force { Missing::Ignore } else { Missing::Report };
    let mut draft = if let Some(file) = args.from.as_deref().and_then(Base::file_of) {
        if !matches.is_pattern {
            let why = "this edit has started with wildcards; name its nodes with wildcards or braces again";
            return Err(Stop::usage("--from", why));
        }
        let mut base = Base::read(&file)?;
        let opened = resolve_local(context, &base.path);
        let mut node = None;
        if let Some(path) = matches.paths.iter().find(|it| resolve_local(context, it) == opened) {
            base.path = path.clone();
            // The edits do not depend on this node any more, and the plan reports its error.
            node = conn.get(path).await.ok();
        }
        Draft::open(base, node, &matches, &args).await?
    } else {
        // Its differences from the first match would include the other fields of its own node.
        let name = args.from.as_deref().and_then(|file| file.file_name()?.to_str());
        if matches.is_pattern && name.is_some_and(|name| name.starts_with(PLAIN_PREFIX)) {
            let why = "this edit has started without wildcards; name its node again, and use zk patch for the others";
            return Err(Stop::usage("--from", why));
        }
        let node = match &matches.paths[..] {
            [path] if !matches.is_pattern => conn.get(path).await.map(|node| (path.clone(), node)),
            _ => first_node(&*conn, &matches, &args).await,
        };
        let Some((path, node)) = context.check(missing, node) else { return Ok(()) };
        Draft::open(Base { path, data: node.data.clone() }, Some(node), &matches, &args).await?
    };
    let mut signals = context.claim_signals().await?;
    let ended = match edit_first_outdated(&*conn, &mut draft, &matches, &args, &mut signals).await {
        Ok(()) => tokio::select! {
            saved = draft.save(context, matches, &args) => saved.map_err(Abort::Error),
            signal = signals.recv() => Err(Abort::Signal(signal)),
        },
        Err(abort) => Err(abort),
    };
    match ended {
        Ok(is_saved) => draft.is_saved = is_saved,
        // Printed here, so that it precedes the hint that dropping `draft` prints.
        Err(Abort::Error(Stop::Failed(err))) => {
            context.print(err);
            context.exit_with(FAILED);
        }
        Err(Abort::Error(stop)) => return Err(stop),
        Err(Abort::Signal(signal)) => context.exit_with(signals::exit_code(signal)),
    }
    Ok(())
}

/// Returns the first of `matches` that exists. If it is not a JSON object or `KEY=VALUE` lines, edits cannot be merged
/// by field, so this fails unless all matches have the same data, or an earlier run may have changed some.
async fn first_node(
    conn: &dyn Conn,
    matches: &Matches,
    args: &EditArgs,
) -> Result<(ZkPath, Node), Error> {
    let replies = read_entries(conn, matches.paths.iter().cloned().map(Read::Get).collect()).await;
    for (path, reply) in matches.paths.iter().zip(&replies) {
        // The plan would fail, so the editor is not even opened.
        if let Err(err) = reply
            && matches.named.contains(path)
            && !args.plan.partial
        {
            return Err(err.clone());
        }
    }
    let errors = replies.iter().filter_map(|reply| reply.as_ref().err());
    let failure =
        errors.chain(&matches.failures).find(|err| err.kind() != ErrorKind::NoNode).cloned();
    let mut nodes = replies.into_iter().flatten();
    let first =
        nodes.next().ok_or_else(|| failure.unwrap_or(targets::nothing_matches(&args.path)))?;
    let must_be_equal = edits_between(&first.data, &first.data).is_none() && !args.may_be_repeat();
    if let Some(other) = nodes.find(|other| must_be_equal && other.data != first.data) {
        return Err(differs(&other.path, &first.path));
    }
    Ok((first.path, Node { data: first.data, stat: first.stat }))
}

/// Runs the editor on `draft`. If a script or a rollout leaves it unchanged, the next match with other data replaces it.
///
/// An earlier run may have changed only the first matches.
async fn edit_first_outdated(
    conn: &dyn Conn,
    draft: &mut Draft,
    matches: &Matches,
    args: &EditArgs,
    signals: &mut Signals,
) -> Result<(), Abort> {
    let failed = |err: Error| Abort::Error(err.into());
    run_editor(draft, signals).await?;
    let names_draft = args.from.is_some() || args.version.is_some();
    if !matches.is_pattern
        || !args.may_be_repeat()
        || names_draft
        || !draft.is_unchanged(args).await
    {
        return Ok(());
    }
    // The plan reports the nodes that cannot be read.
    let replies = read_entries(conn, matches.paths.iter().cloned().map(Read::Get).collect()).await;
    for Entry { path, data, stat, .. } in replies.into_iter().flatten() {
        if data == draft.base.data || draft.finished.contains(&data) {
            continue;
        }
        print_message(format!(
            "edit: {} is unchanged; opening {}, which differs",
            display_name(&draft.base.path),
            display_name(&path)
        ));
        let mut finished = std::mem::take(&mut draft.finished);
        finished.insert(draft.base.data.clone());
        let base = Base { path, data: data.clone() };
        *draft =
            Draft::open(base, Some(Node { data, stat }), matches, args).await.map_err(failed)?;
        draft.finished = finished;
        run_editor(draft, signals).await?;
        if !draft.is_unchanged(args).await {
            break;
        }
    }
    Ok(())
}

/// Runs the editor on the file of `draft`, unless HUP or TERM arrives first. INT is meant for the editor.
async fn run_editor(draft: &Draft, signals: &mut Signals) -> Result<(), Abort> {
    let from_env = |name| std::env::var(name).ok().filter(|editor| !editor.trim().is_empty());
    let editor =
        from_env("VISUAL").or_else(|| from_env("EDITOR")).unwrap_or(command::DEFAULT_EDITOR.into());
    let failed = |why: String| {
        let why = format!("the editor `{editor}` failed ({why}), so nothing was written");
        Abort::Error(Error::new("", &draft.base.path, ErrorKind::Cancelled).with_detail(why).into())
    };
    let mut shell = command::editor(&editor, &draft.file);
    give_cells(&mut shell);
    let child = Command::from(shell).spawn();
    let mut child = child.map_err(|err| failed(err.to_string()))?;
    let status = loop {
        tokio::select! {
            biased;
            signal = signals.recv() => if signal != Signal::Interrupt {
                return Err(Abort::Signal(signal));
            },
            status = child.wait() => break status.map_err(|err| failed(err.to_string()))?,
        }
    };
    if !status.success() {
        return Err(failed(status.to_string()));
    }
    forget_interrupt();
    Ok(())
}

/// The file in the editor. Dropping it deletes the file, unless it has edits that were not written.
struct Draft {
    file: PathBuf,
    base: Base,
    /// The data of the opened node that the user has seen or accepted with `--version`.
    seen: Bytes,
    /// The version of the last change that the user has seen, if that is known.
    version: Option<i32>,
    compression: Option<Compression>,
    /// The decompressed data of the base.
    content: Vec<u8>,
    /// The data of other matches that the editor has left unchanged. These stay as they are.
    finished: HashSet<Bytes>,
    is_binary: bool,
    is_saved: bool,
}

impl Draft {
    /// Creates the draft of `base`, whose path has `node` now, if that could be read.
    async fn open(
        base: Base,
        node: Option<Node>,
        matches: &Matches,
        args: &EditArgs,
    ) -> Result<Self, Error> {
        let path = &base.path;
        // Without --version, a change since the base still counts as a conflict.
        let node = node.filter(|node| args.version.is_some() || node.data == base.data);
        let version = node.as_ref().map(|node| node.stat.version);
        if let Some((version, expected)) = version.zip(args.version)
            && version != expected
        {
            let why = format!("it has version {version} now; zk cat shows its data");
            return Err(Error::new("", path, ErrorKind::BadVersion).with_detail(why));
        }
        let (compression, content) = Compression::unpack(&base.data).unzip();
        let content = content.unwrap_or_else(|| base.data.to_vec());
        let is_binary_char = |c: char| c.is_control() && !matches!(c, '\n' | '\r' | '\t');
        if !args.binary
            && !str::from_utf8(&content).is_ok_and(|text| !text.contains(is_binary_char))
        {
            let why = "its data is not text, and an editor may damage it; --binary allows that";
            return Err(Error::new("", path, ErrorKind::BadArguments).with_detail(why));
        }
        let initial = match &args.from {
            Some(file) => Endpoint::File(file.clone()).read(MAX_UNPACKED).await?,
            None => content.clone().into(),
        };
        // The file name ends with the node's name, because editors choose the syntax by extension.
        let is_plain = |c: &char| c.is_ascii_alphanumeric() || "._-".contains(*c);
        let name: String = path.name().chars().filter(is_plain).take(MAX_NAME_CHARS).collect();
        let prefix = if matches.is_pattern { DRAFT_PREFIX } else { PLAIN_PREFIX };
        let file = format!("{prefix}{:08x}-{name}", fastrand::u32(..));
        let file = std::env::temp_dir().join(file);
        // This comes first, so that no other user can guess its name and create it.
        if let Some(file) = Base::file_of(&file) {
            create_private(&file, &base.to_bytes())?;
        }
        create_private(&file, &initial)?;
        Ok(Draft {
            file,
            seen: node.map_or_else(|| base.data.clone(), |node| node.data),
            version: version.or(args.version),
            base,
            compression,
            content,
            finished: HashSet::new(),
            is_binary: args.binary,
            is_saved: false,
        })
    }

    async fn is_unchanged(&self, args: &EditArgs) -> bool {
        matches!(self.edited(args.json_check).await, Ok(None))
    }

    /// Returns the new data of the node; `None` if the file is unchanged.
    async fn edited(&self, json: JsonArgs) -> Result<Option<Bytes>, Error> {
        let edited = Endpoint::File(self.file.clone()).read(MAX_UNPACKED).await?;
        let edited = if self.is_binary || self.content.ends_with(b"\n") {
            &edited
        } else {
            edited.strip_suffix(b"\r\n").or(edited.strip_suffix(b"\n")).unwrap_or(&edited)
        };
        if edited == self.content {
            return Ok(None);
        }
        let data = match self.compression {
            Some(format) => format.pack(edited).map_err(|err| file_error(&self.file, err))?,
            None => edited.to_vec(),
        };
        let data = Bytes::from(data);
        let before = Entry::new(self.base.path.clone(), self.base.data.clone(), Stat::default());
        json.check(&[Edit::Set { before, data: data.clone() }])?;
        Ok(Some(data))
    }

    /// Applies the edits to all `matches`. Returns whether none of them is left unwritten.
    async fn save(
        &mut self,
        context: &mut Context,
        matches: Matches,
        args: &EditArgs,
    ) -> Result<bool, Stop> {
        let edited = self.edited(args.json_check).await?;
        let is_unchanged = edited.is_none();
        if is_unchanged {
            print_message(
                "edit: the file is unchanged; if your editor is still open, it needs an option such as --wait",
            );
            // An earlier run may have made the edits, and ended before its check.
            if !args.plan.has_check() {
                return Ok(true);
            }
        }
        let data = edited.unwrap_or_else(|| self.seen.clone());
        let is_pattern = matches.is_pattern;
        let mut merge = Merge::new(&self.base, &self.seen, &data);
        merge.is_unattended = args.plan.confirm.yes;
        // `compute` can return only an `Error`, but the report of a conflict needs the other client's data.
        let conflict = Mutex::new(None);
        // It compares data, because a node that was created again may have the same version.
        let compute = |node: &Entry| {
            let computed = if is_unchanged || self.finished.contains(&node.data) {
                Ok(node.data.clone())
            } else if is_pattern {
                merge.apply(node)
            } else if node.data == self.seen {
                Ok(data.clone())
            } else {
                Err(ErrorKind::BadVersion.into())
            };
            if computed.as_ref().is_err_and(|err| err.kind() == ErrorKind::BadVersion) {
                *conflict.lock() = Some(node.clone());
            }
            computed
        };
        // The user has seen only one of the nodes, and that before the editor opened.
        let consent = Consent { always_asks: is_pattern, ..Consent::default() };
        let kind = ChangeKind { consent, ..ChangeKind::of(&args.path) };
        let planner = Planner::new(context, context.conn.clone(), &args.plan, kind);
        let saved =
            change::data::update(context, planner, matches, args.json_check, &compute).await;
        let secrets = args.plan.confirm.shown.secrets();
        if let Some(current) = conflict.into_inner() {
            self.report_change(&current, secrets);
            // The plan has gone on without this node.
            if args.plan.partial && is_pattern {
                return saved.map(|_| false);
            }
            let why = "another client has changed the data, so nothing was written";
            let conflict = Error::new("", &self.base.path, ErrorKind::BadVersion);
            return Err(conflict.with_detail(why).into());
        }
        // A saved plan has the edits, except for the cells that were left out.
        let is_saved = saved
            .map(|is_saved| (is_saved || args.plan.save.is_some()) && !context.has_differences());
        // A rollback, a partial change and another client all raise the version with which the user is to resume.
        if !matches!(is_saved, Ok(true))
            && let Ok(current) = read_with_acl(&*context.conn, &self.base.path).await
        {
            if current.data == data {
                self.seen = data;
            }
            self.report_change(&current, secrets);
        }
        is_saved
    }

    /// Shows how the opened node has changed since the user has seen it, so that the user can resume from `current`.
    fn report_change(&mut self, current: &Entry, secrets: Secrets) {
        self.version = Some(current.stat.version);
        if current.data == self.seen {
            return;
        }
        let secrets = secrets.under(&current.acl);
        for line in differences(&self.base.path, &self.seen, &current.data, secrets) {
            print_message(format_args!("edit: version {}: {line}", current.stat.version));
        }
    }
}

/// Creates `file` with `content`, for this user only.
fn create_private(file: &Path, content: &[u8]) -> Result<(), Error> {
    let created = files::options_with_mode(0o600).write(true).create_new(true).open(file);
    created.and_then(|mut to| to.write_all(content)).map_err(|err| file_error(file, err))
}

impl Drop for Draft {
    fn drop(&mut self) {
        let is_unchanged = |file: fs::Metadata| {
            file.len() == self.content.len() as u64
                && fs::read(&self.file).is_ok_and(|content| content == self.content)
        };
        if self.is_saved || fs::metadata(&self.file).ok().is_none_or(is_unchanged) {
            for file in Base::file_of(&self.file).iter().chain([&self.file]) {
                // If this fails, the file only stays in the temporary directory.
                let _ = fs::remove_file(file);
            }
            return;
        }
        let file = self.file.to_string_lossy();
        let version = self.version.map(|version| format!("--version {version} "));
        print_message(format_args!(
            "edit: your edits are kept; to continue, repeat the command with {}--from {}",
            version.unwrap_or_default(),
            shlex::try_quote(&file).unwrap_or_default(),
        ));
        if Base::file_of(&self.file).is_some() {
            print_message(
                "edit: JSON fields and KEY=VALUE lines that you have not changed then keep their values, so do not \
                 copy them into the file; to revert what is already written, use zk undo",
            );
        }
    }
}
