//! `zk edit`: changes the data of a node in an editor. Edits that were not written stay in a file.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::process::Command;
use zkcells::internal::tree::read_entries;
use zkcells::tree::Entry;
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, Node, Read, ZkPath};
use zkcells_change::fields::{FieldEdit, MissingFields, edits_between, patch};
use zkcells_change::plans::{Secrets, differences};
use zkcells_change::rollout::Edit;
use zkcells_data::decode::{Compression, MAX_UNPACKED};
use zkcells_os::files;

use crate::change::targets::{self, LastName, Matches};
use crate::change::{self, JsonArgs, PlanArgs, Planner};
use crate::child::cells::give_cells;
use crate::child::signals::{self, Signals};
use crate::context::{Context, Missing};
use crate::exit::{FAILED, Stop};
use crate::input::endpoint::Endpoint;
use crate::input::new_file::file_error;
use crate::sys::command;
use crate::sys::signals::{Signal, forget_interrupt};
use crate::term::output::print_message;

/// How much of the node's name goes into the name of the temporary file.
const MAX_NAME_CHARS: usize = 100;

/// The arguments of `zk edit`.
#[derive(Debug, clap::Args)]
#[command(
    args_override_self = true,
    after_help = "\
zk runs $VISUAL, $EDITOR or vi. Unchanged data is not written. gzip, zlib and
zstd data is decompressed for editing, and compressed again. If the text had no
trailing newline, any that the editor adds is removed.

If another client changes the data in the meantime, nothing is written. zk shows
that change, keeps your edits in a file, and shows how to resume.

With wildcards, zk opens the first match. The JSON fields or KEY=VALUE lines that you
change are then changed in all matches. Other data must be equal in all of them. If you
change only values, another client's change of other fields is no conflict.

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
    /// Edit only if the node has this version
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    version: Option<i32>,
    #[command(flatten)]
    json_check: JsonArgs,
    /// An existing node; wildcards are allowed
    path: String,
    #[command(flatten)]
    plan: PlanArgs,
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
    let node = match &matches.paths[..] {
        [path] if !matches.is_pattern => conn.get(path).await.map(|node| (path.clone(), node)),
        _ => first_node(&*conn, &matches, &args).await,
    };
    let Some((path, node)) = context.check(missing, node) else { return Ok(()) };
    let mut draft = Draft::open(path, node, &args).await?;
    let mut signals = context.claim_signals().await?;
    let ended = match run_editor(&draft, &mut signals).await {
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
/// by field, so this fails unless all matches have the same data.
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
    let has_fields = edits_between(&first.data, &first.data).is_some();
    if let Some(other) = nodes.find(|other| !has_fields && other.data != first.data) {
        return Err(differs(&other.path, &first.path));
    }
    Ok((first.path, Node { data: first.data, stat: first.stat }))
}

fn differs(path: &ZkPath, edited: &ZkPath) -> Error {
    let why = format!(
        "it differs from {edited}, and a merge needs JSON objects or KEY=VALUE lines with at most 1,000 changed keys, none of them repeated; use zk set"
    );
    Error::new("", path, ErrorKind::BadData).with_detail(why)
}

fn replaces_list(path: &ZkPath, list: &FieldEdit, edited: &ZkPath) -> Error {
    let why = format!(
        "its {} would be replaced whole, but you have only seen {edited}; to review that, run it on a terminal without --yes",
        list.name()
    );
    Error::new("", path, ErrorKind::Cancelled).with_detail(why)
}

/// Returns `data`, a version of `node`, with `edits`.
fn patched(node: &Entry, data: &[u8], edits: &[FieldEdit]) -> Result<Vec<u8>, Error> {
    patch(&node.path, data, edits, MissingFields::ALLOWED)
}

fn unpacked(data: &[u8]) -> Vec<u8> {
    Compression::unpack(data).map_or_else(|| data.to_vec(), |(_, content)| content)
}

/// Returns the test whether an edit changes a field of `others`, a part of one, or an object around one.
fn overlaps(others: &[FieldEdit]) -> impl Fn(&FieldEdit) -> bool + use<> {
    let pointer = |edit: &FieldEdit| edit.name().pointer() + "/";
    let others: Vec<_> = others.iter().map(pointer).collect();
    move |edit| {
        let own = pointer(edit);
        others.iter().any(|other| other.starts_with(&own) || own.starts_with(other))
    }
}

/// Runs the editor on the file of `draft`, unless HUP or TERM arrives first. INT is meant for the editor.
async fn run_editor(draft: &Draft, signals: &mut Signals) -> Result<(), Abort> {
    let from_env = |name| std::env::var(name).ok().filter(|editor| !editor.trim().is_empty());
    let editor =
        from_env("VISUAL").or_else(|| from_env("EDITOR")).unwrap_or(command::DEFAULT_EDITOR.into());
    let failed = |why: String| {
        let why = format!("the editor `{editor}` failed ({why}), so nothing was written");
        Abort::Error(Error::new("", &draft.path, ErrorKind::Cancelled).with_detail(why).into())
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
    path: ZkPath,
    /// The node at the start, with the `stat` of the last change that the user has seen.
    node: Node,
    compression: Option<Compression>,
    /// The decompressed data at the start.
    content: Vec<u8>,
    is_binary: bool,
    is_saved: bool,
}

impl Draft {
    async fn open(path: ZkPath, node: Node, args: &EditArgs) -> Result<Self, Error> {
        let version = node.stat.version;
        if args.version.is_some_and(|expected| expected != version) {
            let why = format!("it has version {version} now; zk cat shows its data");
            return Err(Error::new("", &path, ErrorKind::BadVersion).with_detail(why));
        }
        let (compression, content) = Compression::unpack(&node.data).unzip();
        let content = content.unwrap_or_else(|| node.data.to_vec());
        let is_binary_char = |c: char| c.is_control() && !matches!(c, '\n' | '\r' | '\t');
        if !args.binary
            && !str::from_utf8(&content).is_ok_and(|text| !text.contains(is_binary_char))
        {
            let why = "its data is not text, and an editor may damage it; --binary allows that";
            return Err(Error::new("", &path, ErrorKind::BadArguments).with_detail(why));
        }
        let initial = match &args.from {
            Some(file) => Endpoint::File(file.clone()).read(MAX_UNPACKED).await?,
            None => content.clone().into(),
        };
        // The file name ends with the node's name, because editors choose the syntax by extension.
        let is_plain = |c: &char| c.is_ascii_alphanumeric() || "._-".contains(*c);
        let name: String = path.name().chars().filter(is_plain).take(MAX_NAME_CHARS).collect();
        let file = std::env::temp_dir().join(format!("zk-edit-{:08x}-{name}", fastrand::u32(..)));
        let created = files::options_with_mode(0o600).write(true).create_new(true).open(&file);
        created.and_then(|mut to| to.write_all(&initial)).map_err(|err| file_error(&file, err))?;
        Ok(Draft {
            file,
            path,
            node,
            compression,
            content,
            is_binary: args.binary,
            is_saved: false,
        })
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
        let before = Entry::new(self.path.clone(), self.node.data.clone(), self.node.stat);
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
        let Some(data) = self.edited(args.json_check).await? else {
            print_message(
                "edit: the file is unchanged; if your editor is still open, it needs an option such as --wait",
            );
            return Ok(true);
        };
        let is_pattern = matches.is_pattern;
        let edits = edits_between(&self.node.data, &data).filter(|_| is_pattern);
        let edits = edits.as_deref();
        // `compute` can return only an `Error`, but the report of a conflict needs the other client's data.
        let conflict = Mutex::new(None);
        // It compares data, because a node that was created again may have the same version.
        let compute = |node: &Entry| {
            if node.data == self.node.data {
                return Ok(data.clone());
            }
            let merged = edits.map(|edits| patched(node, &node.data, edits)).transpose();
            let overwritten = || self.overwritten(node, merged.as_ref().ok()?.as_ref()?);
            if node.path == self.path || !is_pattern {
                // A merge by field would drop the user's comments.
                let only_fields = |edits| {
                    patched(node, &self.node.data, edits)
                        .is_ok_and(|it| unpacked(&it) == unpacked(&data))
                };
                if !edits.is_some_and(only_fields) || overwritten().is_none_or(|it| !it.is_empty())
                {
                    *conflict.lock() = Some(node.clone());
                    return Err(ErrorKind::BadVersion.into());
                }
            } else if args.plan.confirm.yes {
                let overwritten = overwritten();
                let is_list = |edit: &&FieldEdit| matches!(edit, FieldEdit::Replace(_, json) if json.starts_with('['));
                if let Some(list) =
                    overwritten.as_deref().or(edits).into_iter().flatten().find(is_list)
                {
                    return Err(replaces_list(&node.path, list, &self.path));
                }
            }
            merged?.map(Bytes::from).ok_or_else(|| differs(&node.path, &self.path))
        };
        let mut planner = Planner::new(context.conn.clone(), &args.plan, &args.path);
        // The user has seen only one of the nodes, and that before the editor opened.
        planner.consent.always_asks |= is_pattern;
        let saved =
            change::data::update(context, planner, matches, args.json_check, &compute).await;
        match conflict.into_inner() {
            Some(current) => {
                // Otherwise the old values of the other client's fields would count as edits when the user continues.
                if let Some(rebased) = edits.and_then(|edits| self.rebased(&data, edits, &current))
                {
                    fs::write(&self.file, unpacked(&rebased))
                        .map_err(|err| file_error(&self.file, err))?;
                }
                Err(self.report_conflict(&current, args.plan.confirm.shown.secrets()).into())
            }
            // A saved plan has the edits.
            None if saved.as_ref().is_ok_and(|is_saved| *is_saved || args.plan.save.is_some()) => {
                Ok(true)
            }
            None => {
                // A rollback restores the data, but not the version with which the user is to continue.
                if let Ok(node) = context.conn.get(&self.path).await
                    && node.data == self.node.data
                {
                    self.node.stat = node.stat;
                }
                saved
            }
        }
    }

    /// Returns the edits from `node` to `merged` that replace a value which the user has not seen, if that can be told.
    fn overwritten(&self, node: &Entry, merged: &[u8]) -> Option<Vec<FieldEdit>> {
        let mut unseen = edits_between(&self.node.data, &node.data)?;
        // Another cell may lack a field, but in the opened node, that is a change.
        unseen.retain(|it| node.path == self.path || !matches!(it, FieldEdit::Remove(_)));
        let mut edits = edits_between(&node.data, merged)?;
        edits.retain(overlaps(&unseen));
        Some(edits)
    }

    /// Returns `data`, which has the user's `edits`, with the other fields that have changed in `current`.
    fn rebased(&self, data: &[u8], edits: &[FieldEdit], current: &Entry) -> Option<Vec<u8>> {
        let mut others = edits_between(&self.node.data, &current.data)?;
        let is_edited = overlaps(edits);
        others.retain(|other| !is_edited(other));
        patched(current, data, &others).ok()
    }

    /// Shows another client's change, and returns the error for it.
    fn report_conflict(&mut self, current: &Entry, secrets: Secrets) -> Error {
        let secrets = secrets.under(&current.acl);
        for line in differences(&self.path, &self.node.data, &current.data, secrets) {
            print_message(format_args!("edit: version {}: {line}", current.stat.version));
        }
        self.node.stat = current.stat;
        let why = "another client has changed the data, so nothing was written";
        Error::new("", &self.path, ErrorKind::BadVersion).with_detail(why)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        let Ok(file) = fs::metadata(&self.file) else { return };
        let is_unchanged = file.len() == self.content.len() as u64
            && fs::read(&self.file).is_ok_and(|content| content == self.content);
        if self.is_saved || is_unchanged {
            // If this fails, the file only stays in the temporary directory.
            let _ = fs::remove_file(&self.file);
            return;
        }
        let file = self.file.to_string_lossy();
        print_message(format_args!(
            "edit: your edits are kept; to continue, repeat the command with --version {} --from {}",
            self.node.stat.version,
            shlex::try_quote(&file).unwrap_or_default(),
        ));
    }
}
