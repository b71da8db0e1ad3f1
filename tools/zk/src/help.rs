//! The layout of the help: `zk -h` on one screen, `zk --help` by topic, and each subcommand's own options first.

use std::fmt::Write as _;

use clap::builder::{Resettable, StyledStr};
use clap::error::ErrorKind;
use clap::{Command, CommandFactory as _};

use super::options::{CommonOptions, program};
use super::parser::Args;

/// The subcommands of `zk -h`.
const EVERYDAY: &str = "cells ls cat find set rm diff patch undo backup restore status ui";

/// The subcommands that few users need. `zk --help` leaves them out, but the reference and the manual have them.
const UNLISTED: [&str; 9] =
    ["chmod", "elock", "qlock", "zip", "unzip", "pdns", "man", "load", "shards"];

/// The headings and subcommands of `zk --help` and of the reference.
const GROUPS: [(&str, &str); 9] = [
    ("Read and search", "ls cat stat tree find grep du sessions watch wait log"),
    ("Write", "create touch set patch edit rm multi apply undo"),
    ("Copy, compare and back up", "cp mv diff sync backup restore"),
    ("ACLs and quotas", "acl whoami quota"),
    ("Locks, leaders, barriers and queues", "lock elect who barrier queue shards"),
    ("Operate cells", "cells status doctor member load"),
    ("Serve", "ui gateway top dns test-server"),
    ("From Vitess's zk", "chmod elock qlock zip unzip pdns"),
    ("Set up the shell", "completion man"),
];

/// The end of `zk --help`.
pub(super) const PATHS_AND_EXIT_CODES: &str = "\
Paths:
  /zk/nyc/app         the node `app` in the cell `nyc`
  /zk/local/app       the same node in this host's cell
  /zk/global/app      the same node in the cell that spans all sites
  '/zk/*/app'         the same node in every cell
  zk://host:2181/app  the node `app` on these servers; needs no configuration
  dns-srv://name/app  the same, on the servers in the SRV records of `name`

Paths can have the wildcards * ? [a-z] {a,b}. Quote them so that the shell does
not expand them. If a change has a wildcard for the cell, zk shows its plan and
asks first. A script must pass --yes, or zk changes nothing and exits with 1.

You can pass printed names back to zk, because it escapes special characters:
a star is printed as [*]. With --literal or --json, names are plain text. Where
zk expects one node, a wildcard is a usage error, and not a part of the name.

A cell is a named ZooKeeper ensemble. Cells are listed in $ZK_CLIENT_CONFIG, or
in zk_client.json in /etc/zookeeper and ~/.config/zookeeper. With --server, or with
the JSON itself in $ZK_CLIENT_CONFIG_JSON, no file is needed:

  zk cells add prod zk1:2181,zk2:2181
  zk --server localhost:2181 ls /

Exit codes:
  0  success
  1  error, explained on stderr
  2  usage error; nothing was done
  3  the result needs attention, for example because some cells or subtrees could
     not be read, trees differ, a check has a warning, or a change is incomplete
  4  a lock, leadership or node was lost
  5  a lock, leadership or node was not acquired within --timeout; or a member
     cannot be spared; or zk grep found nothing
  6  zk lock --once-per skipped its command";

/// Whether `err` is a help text.
pub(super) fn is_requested(err: &clap::Error) -> bool {
    matches!(
        err.kind(),
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    )
}

/// Returns the command with the help as it is shown.
pub(super) fn described() -> Command {
    let command = Args::command().bin_name(program());
    let short = short_help(&command);
    let long = long_help(&command);
    command
        .help_template("{after-help}")
        .after_help(short)
        .after_long_help(long)
        // A variable would count as an argument, and could be invalid.
        .mut_args(|arg| arg.hide(true).env(Resettable::Reset))
        .mut_subcommands(with_global_options)
}

/// Adds one mention of the global options to the help of `command` and of its subcommands.
fn with_global_options(command: Command) -> Command {
    let zk = program();
    let own = command.get_after_help().map(|text| format!("{text}\n\n")).unwrap_or_default();
    let global = format!(
        "Global options, such as --server, --config, --auth, --timeout and --json: see \"{zk} --help\"."
    );
    command.after_help(own + &global).mut_subcommands(with_global_options)
}

/// Returns the line that describes `zk`, and its usage.
fn introduction(command: &Command) -> String {
    let title = command.get_styles().get_header();
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    format!("{about}\n\n{title}Usage:{title:#} {} [OPTIONS] <COMMAND>\n", program())
}

/// Returns `heading`, and a line for each listed subcommand among `names`. Without any, it returns nothing.
fn section(command: &Command, heading: &str, names: &str) -> String {
    let title = command.get_styles().get_header();
    let bold = command.get_styles().get_literal();
    let mut text = String::new();
    for name in names.split(' ').filter(|name| !UNLISTED.contains(name)) {
        if let Some(about) = command.find_subcommand(name).and_then(Command::get_about) {
            // Writing to a string cannot fail.
            let _ = writeln!(text, "  {bold}{name:11}{bold:#}  {about}");
        }
    }
    if text.is_empty() { text } else { format!("\n{title}{heading}:{title:#}\n{text}") }
}

fn short_help(command: &Command) -> StyledStr {
    let zk = program();
    let start = format!(
        "\n  {zk} --server localhost:2181 ls /    one ensemble, without a configuration\n  \
         {zk} ls '/zk/*/app'                  a node in each cell of \"{zk} cells add\"\n\n\
         \"{zk} --help\" lists more subcommands and options; \"{zk} ls --help\" explains one."
    );
    [introduction(command), section(command, "Everyday subcommands", EVERYDAY), start]
        .concat()
        .into()
}

fn long_help(command: &Command) -> StyledStr {
    let groups: String =
        GROUPS.iter().map(|(heading, names)| section(command, heading, names)).collect();
    let options = CommonOptions::command()
        .version(env!("CARGO_PKG_VERSION"))
        .help_template("{all-args}")
        .render_help();
    format!("{}{groups}\n{}\n{PATHS_AND_EXIT_CODES}", introduction(command), options.ansi()).into()
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::path::Path;

    use clap::Arg;

    use super::*;

    fn help(words: &str) -> String {
        let err = described().term_width(100).try_get_matches_from(words.split(' ')).unwrap_err();
        assert!(is_requested(&err), "{words}: {err}");
        err.render().to_string().trim().to_string()
    }

    /// Returns each subcommand below `command` with its full name, parents first.
    fn subcommands(command: &Command, name: &str) -> Vec<(String, Command)> {
        let mut all = Vec::new();
        for subcommand in command.get_subcommands().filter(|it| !it.is_hide_set()) {
            let name = format!("{name} {}", subcommand.get_name()).trim().to_string();
            all.push((name.clone(), subcommand.clone()));
            all.extend(subcommands(subcommand, &name));
        }
        all
    }

    fn all() -> Vec<(String, Command)> {
        subcommands(&Args::command(), "")
    }

    #[test]
    fn the_short_help_fits_one_screen() {
        let text = help("zk -h");
        assert!(
            text.lines().count() <= 23 && text.lines().all(|line| line.chars().count() <= 80),
            "{text}"
        );
        assert_eq!(help("zk"), text);
    }

    #[test]
    fn the_long_help_leaves_out_only_the_unlisted_subcommands() {
        let text = help("zk --help");
        for name in GROUPS.iter().flat_map(|(_, names)| names.split(' ')) {
            assert_eq!(
                text.contains(&format!("\n  {name:11}  ")),
                !UNLISTED.contains(&name),
                "{name}"
            );
        }
        assert!(!text.contains("From Vitess"), "{text}");
    }

    #[test]
    fn each_subcommand_is_in_one_group() {
        let mut listed: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        let mut known: Vec<_> =
            all().into_iter().map(|(name, _)| name).filter(|name| !name.contains(' ')).collect();
        listed.sort_unstable();
        known.sort_unstable();
        assert_eq!(listed, known);
    }

    #[test]
    fn each_subcommand_has_an_example_and_one_line_about_global_options() {
        for (name, command) in all() {
            let text = help(&format!("zk {name} --help"));
            assert!(text.contains("Example") || command.has_subcommands(), "{text}");
            assert!(
                !text.contains("--local-cell <") && text.ends_with("see \"zk --help\"."),
                "{text}"
            );
        }
    }

    /// Each short flag with its one meaning, and the subcommands that follow another convention.
    const SHORT_FLAGS: [(char, &str, &str); 15] = [
        ('n', "dry_run", ""),
        ('y', "yes", ""),
        ('f', "force", ""),
        ('R', "recursive", ""),
        ('r', "recursive", ""),
        ('o', "output", ""),
        ('p', "parents", "cat"),         // Vitess
        ('l', "long", "grep undo"),      // grep; a list
        ('d', "max_depth", "ls who"),    // ls
        ('c', "create", "touch create"), // touch; zkCli
        ('e', "ephemeral", "wait"),      // Vitess
        ('s', "sequential", ""),
        ('t', "ttl", ""),
        ('w', "watch", ""),
        ('q', "brief", ""),
    ];

    /// The long flags whose value depends on the subcommand, because each use is the usual word there.
    const HOMONYMS: [&str; 9] =
        ["container", "data", "from", "only", "pause", "port", "to", "version", "names"];

    #[test]
    fn a_flag_means_the_same_in_all_subcommands() {
        let mut forms = BTreeMap::<String, BTreeSet<String>>::new();
        let mut wrong = Vec::new();
        for (name, command) in all() {
            for arg in command.get_arguments() {
                let meaning =
                    SHORT_FLAGS.iter().find(|(short, ..)| Some(*short) == arg.get_short());
                if let Some((short, id, exceptions)) = meaning
                    && arg.get_id().as_str().trim_start_matches('_') != *id
                    && !exceptions.split(' ').any(|it| it == name)
                {
                    wrong.push(format!("{name} -{short}: expected {id}, found {}", arg.get_id()));
                }
                if let Some(long) = arg.get_long().filter(|long| !HOMONYMS.contains(long)) {
                    let value = arg.get_value_names().filter(|_| arg.get_action().takes_values());
                    let has_short = matches!(long, "dry-run" | "yes") && arg.get_short().is_some();
                    forms.entry(long.into()).or_default().insert(format!("{value:?} {has_short}"));
                }
            }
        }
        wrong.extend(
            forms
                .iter()
                .filter(|(_, all)| all.len() > 1)
                .map(|(long, all)| format!("--{long}: {all:?}")),
        );
        assert!(wrong.is_empty(), "{wrong:#?}");
    }

    #[test]
    fn a_subcommand_that_asks_can_also_only_show_its_plan() {
        for (name, command) in all() {
            let has = |long| command.get_arguments().map(Arg::get_long).any(|it| it == Some(long));
            assert!(has("dry-run") || !has("yes"), "{name}");
        }
    }

    /// The groups of options that the reference shows only once.
    const SHARED_BLOCKS: [&str; 4] = [
        "Plans and rollouts",
        "TLS and authentication of one side",
        "TLS for clients",
        "Access over HTTP",
    ];

    /// Returns the group of options with `heading` in `help`, including that heading.
    fn block_of(help: &str, heading: &str) -> Option<String> {
        let heading = format!("{heading}:\n");
        let lines = help.split_once(&format!("\n\n{heading}"))?.1.lines();
        let lines: Vec<_> = lines.take_while(|it| it.is_empty() || it.starts_with(' ')).collect();
        Some(heading + lines.join("\n").trim_end())
    }

    /// `BLESS=1` rewrites the page.
    #[test]
    fn the_reference_is_the_help() {
        let mut page = String::from(
            "# Command reference\n\nThis page is generated from the parser of `zk`. \
             It also has the subcommands that `zk --help` does not list.\n",
        );
        page += &format!("\n```text\n{}\n```\n", help("zk --help"));
        let all = all();
        let mut shared = SHARED_BLOCKS.map(|heading| (heading, None::<String>));
        for (heading, names) in GROUPS {
            page += &format!("\n## {heading}\n");
            for top in names.split(' ') {
                for (name, _) in all.iter().filter(|(name, _)| name.split(' ').next() == Some(top))
                {
                    let text = help(&format!("zk {name} --help"));
                    let mut own = text.rsplit_once("\n\n").unwrap().0.to_owned();
                    let mut links = Vec::new();
                    for (heading, first) in &mut shared {
                        // A long help has the same words in another layout.
                        if let Some(block) = block_of(&own, heading)
                            && (first.get_or_insert(block.clone()).split_whitespace())
                                .eq(block.split_whitespace())
                        {
                            own = own.replace(&format!("\n\n{block}"), "");
                            links.push(format!(
                                "[{heading}](#{})",
                                heading.to_lowercase().replace(' ', "-")
                            ));
                        }
                    }
                    page += &format!("\n### zk {name}\n\n```text\n{own}\n```\n");
                    if !links.is_empty() {
                        page += &format!("\nMore options: {}.\n", links.join(", "));
                    }
                }
            }
        }
        page += "\n## Shared options\n";
        for (heading, block) in shared {
            let block = block.unwrap();
            page += &format!(
                "\n### {heading}\n\n```text\n{}\n```\n",
                block.split_once('\n').unwrap().1
            );
        }
        assert_eq!(page.matches("  --target-tls-key <").count(), 1);
        let page: String = page.lines().map(|line| line.trim_end().to_string() + "\n").collect();
        let file = Path::new(env!("ZKCELLS_REPOSITORY")).join("etc/docs/reference.md");
        if std::env::var_os("BLESS").is_some() {
            std::fs::write(&file, &page).unwrap();
        }
        assert!(
            std::fs::read_to_string(file).unwrap() == page,
            "etc/docs/reference.md is out of date; set BLESS=1"
        );
    }
}
