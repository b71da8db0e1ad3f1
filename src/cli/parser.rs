//! Parses the command line, groups the verbs in `--help`, and recognizes flags and verbs of other tools.

use std::ffi::OsString;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue};
use clap::{Command, CommandFactory as _, FromArgMatches as _};

use super::commands::Subcommand;
use super::context::RunMode;
use super::input::address;
use super::options::{CellNeeds, GlobalOptions, ignore_empty_variables, program};
use super::term::output::OutputFormat;
use crate::cells::Cells;
use crate::model::Error;

const AFTER_HELP: &str = "\
Paths:
  /zk/nyc/app         the node `app` in the cell `nyc`
  /zk/local/app       the same node in the cell of this host
  /zk/global/app      the same node in the cell that spans all sites
  '/zk/*/app'         the same node in all cells
  zk://host:2181/app  the node `app` on these servers, without a configuration

Commands that read, and `rm`, accept the wildcards * ? [a-z] {a,b}. Quote them
for the shell.

Printed names can be given back to zk: special characters are escaped, such as
[*] for a star. With --literal or --json, names are plain text.

Cells are listed in the file that $ZK_CLIENT_CONFIG names, or in
/etc/zookeeper/zk_client.json. With --server, no file is needed:

  zk --server localhost:2181 ls /

Exit codes:
  0  done
  1  an error; stderr says which
  2  wrong usage; nothing was done
  3  some cells or subtrees could not be read, and the rest is complete; or
     compared trees differ
  4  a lock, a leadership or a node was lost
  5  a lock, a leadership or a node was not acquired within --timeout";

/// The titles and verbs of `zk --help`. All other verbs come last.
const GROUPS: [(&str, &str); 6] = [
    ("Read and search", "ls cat stat tree find grep du sessions orphans watch wait"),
    ("Write", "create touch set edit rm multi"),
    ("Copy, compare and back up", "cp diff sync backup restore zip unzip"),
    ("Access and limits", "acl chmod quota"),
    ("Locks, leaders and barriers", "lock elect who barrier shards elock qlock"),
    ("Cells and servers", "cells global serve dns pdns load"),
];

/// The flags of Vitess's `zk` that have other names here.
const VITESS_FLAGS: [(&str, &str); 8] = [
    ("-server", "--server"),
    ("-zk.addrs", "--server"),
    ("-zk.zkocc-addr", "--server"),
    ("-zk.local-cell", "--local-cell"),
    ("-zk.global-addrs", "--global-addrs"),
    ("-zk.base-timeout", "--session-timeout"),
    ("-zk.connect-timeout", "--timeout"),
    ("-lock-wait-timeout", "--timeout"),
];

/// Hints for users who type a command of zkCli or of a shell.
const FOREIGN_VERBS: [(&str, &str); 11] = [
    ("addauth", "--auth"),
    ("delete", "rm"),
    ("deleteall", "rm -r"),
    ("delquota", "quota remove"),
    ("get", "cat"),
    ("getacl", "acl get"),
    ("listquota", "quota get"),
    ("mkdir", "touch -p"),
    ("rmr", "rm -r"),
    ("setacl", "acl set"),
    ("setquota", "quota set"),
];

/// How long an interactive command waits for a cell that refuses connections. This is long enough for a
/// starting server, yet a wrong address fails fast.
const GIVE_UP_AFTER: Duration = Duration::from_secs(1);

/// Read and write one tree over many ZooKeeper quorums.
#[derive(Debug, clap::Parser)]
#[command(name = "zk", version, after_help = AFTER_HELP, arg_required_else_help = true)]
pub(super) struct Args {
    #[command(flatten)]
    pub(super) options: GlobalOptions,
    #[command(subcommand)]
    pub(super) subcommand: Subcommand,
}

impl Args {
    /// Builds the configuration of the cells.
    pub(super) fn cells(&self) -> Result<Cells, Error> {
        self.options.cells(CellNeeds {
            configuration: !self.subcommand.needs_no_cells(),
            null_data: self.subcommand.needs_null_data(&self.options),
        })
    }

    pub(super) fn run_mode(&self) -> RunMode {
        let Args { options, subcommand } = self;
        let waits = subcommand.waits();
        let uses_whole_timeout =
            options.timeout.is_some() || waits || matches!(subcommand, Subcommand::Watch(_));
        let format = match (options.json, options.print0) {
            (true, _) => subcommand.json_format(),
            (false, true) => OutputFormat::NullTerminated,
            (false, false) => OutputFormat::Text,
        };
        RunMode {
            format,
            give_up_after: (!uses_whole_timeout).then_some(GIVE_UP_AFTER),
            is_single_ensemble: options.only_server().is_some(),
            waits,
        }
    }
}

/// Parses a command line, whose first word is the program.
pub(super) fn parse(words: impl IntoIterator<Item = OsString>) -> Result<Args, clap::Error> {
    let mut words: Vec<OsString> = words.into_iter().collect();
    for word in words.iter_mut().take_while(|word| *word != "--") {
        let Some(text) = word.to_str() else { continue };
        let (flag, value) = text.split_at(text.find('=').unwrap_or(text.len()));
        if let Some((_, ours)) = VITESS_FLAGS.iter().find(|(vitess, _)| *vitess == flag) {
            *word = format!("{ours}{value}").into();
        }
    }
    let command = ignore_empty_variables(Args::command());
    let command = grouped(address::accept_in_paths(command));
    let matches = command.try_get_matches_from(words).map_err(suggest)?;
    let path_servers = address::servers_of_paths(&matches).map_err(|err| {
        clap::Error::raw(clap::error::ErrorKind::InvalidValue, format!("{err}\n"))
    })?;
    let mut args = Args::from_arg_matches(&matches)?;
    args.options.path_servers = path_servers;
    Ok(args)
}

/// Replaces the list of verbs in the help by `GROUPS`.
fn grouped(command: Command) -> Command {
    let (title, bold) = (*command.get_styles().get_header(), *command.get_styles().get_literal());
    let order =
        GROUPS.iter().flat_map(|(group, verbs)| verbs.split(' ').map(|verb| (*group, verb)));
    let mut verbs: Vec<_> = order.collect();
    let visible = command.get_subcommands().filter(|verb| !verb.is_hide_set());
    for name in visible.map(Command::get_name) {
        if !verbs.iter().any(|(_, verb)| *verb == name) {
            verbs.push(("Other", name));
        }
    }
    let (mut list, mut last) = (String::new(), "");
    for (group, name) in verbs {
        let Some(about) = command.find_subcommand(name).and_then(Command::get_about) else {
            continue;
        };
        if std::mem::replace(&mut last, group) != group {
            list += &format!("\n{title}{group}:{title:#}\n");
        }
        list += &format!("  {bold}{name:10}{bold:#}  {about}\n");
    }
    let template = ["{about}\n\n{usage-heading} {usage}\n", &list, "\n{all-args}{after-help}"];
    command
        .override_usage(format!("{bold}{}{bold:#} [OPTIONS] <COMMAND>", program()))
        .help_template(template.concat())
        .mut_subcommands(|verb| verb.hide(true))
}

/// Adds a tip to `err` if the unknown verb is in `FOREIGN_VERBS`.
fn suggest(mut err: clap::Error) -> clap::Error {
    let text = |kind| err.get(kind).map(ToString::to_string).unwrap_or_default();
    let is_verb = text(ContextKind::Usage).contains(&format!("{} [OPTIONS]", program()));
    let typed = text(ContextKind::InvalidSubcommand).to_lowercase();
    if let Some((_, ours)) = FOREIGN_VERBS.iter().find(|(verb, _)| is_verb && *verb == typed) {
        err.remove(ContextKind::SuggestedSubcommand);
        let tip = format!("use '{} {ours}'", program());
        err.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    err
}
