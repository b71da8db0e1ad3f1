//! Parses the command line, groups the verbs in `--help`, and recognizes flags and verbs of other tools.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue};
use clap::{Command, CommandFactory as _, FromArgMatches as _};

use super::args::Args;
use super::input::address;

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

/// The name under which this program was started: `zk` or `zkcells`.
pub(super) fn program() -> &'static str {
    let path = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    if path.ends_with("zkcells") { "zkcells" } else { "zk" }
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
    // An empty variable counts as unset.
    let command = Args::command().mut_args(|arg| match arg.get_env().and_then(std::env::var_os) {
        Some(value) if value.is_empty() => arg.env(Resettable::Reset),
        _ => arg,
    });
    let command = grouped(address::accept_in_paths(command));
    let matches = command.try_get_matches_from(words).map_err(suggest)?;
    let path_servers = address::servers_of_paths(&matches).map_err(|err| {
        clap::Error::raw(clap::error::ErrorKind::InvalidValue, format!("{err}\n"))
    })?;
    Ok(Args { path_servers, ..Args::from_arg_matches(&matches)? })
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
