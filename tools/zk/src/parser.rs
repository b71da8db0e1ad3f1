//! Parses the command line, groups the subcommands in `--help`, and recognizes other tools' flags and commands.

use std::ffi::{OsStr, OsString};

use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory as _, FromArgMatches as _};
use zkcells::{Cells, Error};
use zkcells_data::offline::OfflineOptions;

use super::child::cells::check_inherited_server;
use super::commands::Subcommand;
use super::context::RunMode;
use super::help;
use super::input::address;
use super::input::arguments::Arguments;
use super::options::{CellNeeds, CommonOptions, program};
use super::term::output::{OutputFormat, with_causes};
use super::variables;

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

/// The commands of zkCli that work here, too, and the words that replace them.
const ALIASES: [(&str, &str); 3] = [("deleteall", "rm -r"), ("get", "cat"), ("getAcl", "acl get")];

/// Hints for users who type a zkCli or shell command.
const FOREIGN_COMMANDS: [(&str, &str); 9] = [
    ("addauth", "--auth"),
    ("delete", "rm"),
    ("delquota", "quota remove"),
    ("listquota", "quota get"),
    ("mkdir", "touch -p"),
    ("rmr", "rm -r"),
    ("rollback", "undo"),
    ("setacl", "acl set ACL PATH"),
    ("setquota", "quota set"),
];

/// Hints for users who type another tool's flag or word: the subcommand, that word, and the equivalent.
const FOREIGN_FLAGS: [(&str, &str, &str); 9] = [
    ("cat", "-s", "stat"),
    ("cat", "-w", "wait --change"),
    ("cells", "list", "cells"),
    ("cells", "ls", "cells"),
    ("find", "-n", "find --name"),
    ("ls", "-s", "stat"),
    ("ls", "-w", "wait --children"),
    ("set", "-v", "set --version"),
    ("stat", "-w", "wait --change"),
];

/// Subcommands whose namesakes have another `-v`: grep inverts the match, and zkCli checks a version. If they
/// took it for `--verbose`, they would silently do something else than the user expects.
const WITHOUT_SHORT_VERBOSE: [&str; 3] = ["grep", "rm", "set"];

/// The options whose values are data, and so may be empty.
const MAY_BE_EMPTY: [&str; 2] = ["info", "value"];

/// Read and write many ZooKeeper ensembles as one tree.
#[derive(Debug, clap::Parser)]
#[command(name = "zk", version, after_help = help::PATHS_AND_EXIT_CODES, arg_required_else_help = true)]
pub(super) struct Args {
    #[command(flatten)]
    pub(super) options: CommonOptions,
    #[command(subcommand)]
    pub(super) subcommand: Subcommand,
}

impl Args {
    /// Builds the configuration of the cells.
    pub(super) fn cells(&self) -> Result<Cells, Error> {
        self.options.cells(CellNeeds {
            configuration: !self.subcommand.needs_no_cells(),
            null_data: self.subcommand.needs_null_data(&self.options),
            tunnel: self.subcommand.needs_tunnel(),
        })
    }

    /// Rejects options for data directories that would have no effect.
    fn check_offline(&self) -> Result<(), &'static str> {
        let files = &self.options.files;
        if files.offline.is_none() {
            let is_used = self.subcommand.names_data_directory();
            return if is_used || files.options() == OfflineOptions::default() {
                Ok(())
            } else {
                Err("--at and --log-dir need a data directory, such as --offline DIR")
            };
        }
        if self.options.path_servers.is_some() {
            return Err("--offline takes plain paths, not zk:// addresses");
        }
        self.subcommand.works_offline().then_some(()).ok_or(
            "--offline only works with subcommands that read nodes; restore, sync, log and \
             test-server --tree take the directory as an argument",
        )
    }

    pub(super) fn run_mode(&self) -> RunMode {
        let Args { options, subcommand } = self;
        let waits = subcommand.waits();
        let uses_whole_timeout = options.operation_timeout.is_some()
            || waits
            || matches!(subcommand, Subcommand::Watch(_));
        let format = match (options.json, options.print0) {
            (true, _) => subcommand.json_format(),
            (false, true) => OutputFormat::NullTerminated,
            (false, false) => OutputFormat::Text,
        };
        RunMode {
            format,
            closed_pipe: subcommand.closed_pipe(),
            give_up_after: (!uses_whole_timeout).then_some(zkcells::internal::GIVE_UP_AFTER),
            is_single_ensemble: options.only_server().is_some(),
            waits,
        }
    }
}

/// Parses a command line, whose first word is the program.
pub(super) fn parse(words: impl IntoIterator<Item = OsString>) -> Result<Args, clap::Error> {
    let mut words: Vec<OsString> = words.into_iter().collect();
    translate_vitess_flags(&mut words);
    let command = Args::command().mut_subcommands(without_short_verbose);
    expand_alias(&command, &mut words);
    let usage = format!("{} [OPTIONS] <COMMAND>", program());
    let command = address::accept_in_paths(command).override_usage(usage);
    let matches = match variables::parse(&command, &words) {
        // Only now, because laying the help out takes longer than some subcommands.
        Err(err) if help::is_requested(&err) => help::described().try_get_matches_from(words)?,
        matches => matches.map_err(|err| suggest(err, &words))?,
    };
    if let Some(long) = empty_option(&command, &matches) {
        let why = format!(
            "--{long} is empty, perhaps from an unset variable; give it a value, or leave it out\n"
        );
        return Err(clap::Error::raw(clap::error::ErrorKind::InvalidValue, why));
    }
    let path_servers = address::servers_of_paths(&matches).map_err(|err| {
        clap::Error::raw(clap::error::ErrorKind::InvalidValue, with_causes(&err) + "\n")
    })?;
    let mut args = Args::from_arg_matches(&matches)?;
    args.options.path_servers = path_servers;
    args.options.arguments = Arguments::of(&command, &matches);
    args.options.starts_job = starts_job(&matches);
    if let Subcommand::Cells(cells) = &mut args.subcommand {
        cells.take_options(&args.options);
    }
    let conflict =
        |why: &str| clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, format!("{why}\n"));
    if let Some((system, name)) = crate::sys::LIMITED_SYSTEM.zip(args.subcommand.needs_unix()) {
        return Err(conflict(&format!("{name} is not supported on {system}; run it in WSL")));
    }
    args.check_offline().map_err(conflict)?;
    if let Some(server) = args.options.typed_server().filter(|_| args.options.starts_job) {
        check_inherited_server(&server).map_err(conflict)?;
    }
    args.options.operation_timeout = match args.options.timeout {
        Some(timeout) if !args.subcommand.waits() => Some(timeout),
        _ => variables::timeout(&matches)?,
    };
    let style = args.options.name_style();
    for path in address::node_arguments(&matches) {
        style.check_meaning(path).map_err(|why| conflict(&why))?;
        args.options.names_cell |= path.starts_with("/zk/");
    }
    if let Some((servers, path)) = address::target_of_copy(&matches) {
        args.options.target_servers = Some(servers.into());
        args.options.names_cell = path.starts_with("/zk/");
    }
    #[cfg(feature = "servers")]
    if let Subcommand::Server(server) = &args.subcommand {
        server.validate().map_err(|why| conflict(&why))?;
    }
    Ok(args)
}

/// Whether the command line has a COMMAND that is a job or a handler.
fn starts_job(matches: &ArgMatches) -> bool {
    match matches.subcommand() {
        // Their commands are meant for the servers that they start or restart.
        Some(("gateway" | "member" | "supervise" | "test-server", _)) => false,
        Some((_, subcommand)) => starts_job(subcommand),
        None => matches.try_get_raw("command").is_ok_and(|words| words.is_some()),
    }
}

/// Returns an option that was typed with an empty value. That could otherwise select everything, or skip a check.
fn empty_option<'a>(command: &'a Command, matches: &ArgMatches) -> Option<&'a str> {
    let is_empty = |arg: &&Arg| {
        let id = arg.get_id().as_str();
        let mut values = matches.try_get_raw(id).ok().flatten().into_iter().flatten();
        // A space can be a pattern or a name, but not a command.
        let is_blank =
            |value: &OsStr| id == "check" && value.as_encoded_bytes().trim_ascii().is_empty();
        values.any(|value| value.is_empty() || is_blank(value))
            && matches.value_source(id) == Some(ValueSource::CommandLine)
    };
    let mut empty = command.get_arguments().filter(is_empty).filter_map(Arg::get_long);
    empty.find(|long| !MAY_BE_EMPTY.contains(long)).or_else(|| {
        let (name, matches) = matches.subcommand()?;
        empty_option(command.find_subcommand(name)?, matches)
    })
}

/// Replaces the `VITESS_FLAGS` in `words`, except in a child command after `--`.
fn translate_vitess_flags(words: &mut [OsString]) {
    for word in words.iter_mut().take_while(|word| *word != "--") {
        let Some(text) = word.to_str() else { continue };
        let (flag, value) = text.split_at(text.find('=').unwrap_or(text.len()));
        if let Some((_, ours)) = VITESS_FLAGS.iter().find(|(vitess, _)| *vitess == flag) {
            *word = format!("{ours}{value}").into();
        }
    }
}

/// Replaces the subcommand in `words` if it is one of `ALIASES`. An alias of clap can only stand for one word.
fn expand_alias(command: &Command, words: &mut Vec<OsString>) {
    let takes_value = |long: &str| {
        command
            .get_arguments()
            .any(|it| it.get_long() == Some(long) && it.get_action().takes_values())
    };
    let word = |index: usize| words.get(index).and_then(|it| it.to_str()).unwrap_or_default();
    // The subcommand is the first word after the program that is neither an option nor its value.
    let mut index = 1;
    while word(index).starts_with('-') {
        index += if word(index).strip_prefix("--").is_some_and(takes_value) { 2 } else { 1 };
    }
    let alias = ALIASES.into_iter().find(|(alias, _)| alias.eq_ignore_ascii_case(word(index)));
    if let Some((_, ours)) = alias {
        words.splice(index..=index, ours.split(' ').map(OsString::from));
    }
}

/// Replaces the global `-v` by a long option in the subcommands of `WITHOUT_SHORT_VERBOSE`.
fn without_short_verbose(subcommand: Command) -> Command {
    if !WITHOUT_SHORT_VERBOSE.contains(&subcommand.get_name()) {
        return subcommand;
    }
    let verbose = Arg::new("verbose").long("verbose").action(ArgAction::Count);
    let help = "Log on stderr; may be repeated. The short form goes before the subcommand: zk -v";
    subcommand.arg(verbose.help(help))
}

/// Adds a tip to `err` for what is in `FOREIGN_COMMANDS` or `FOREIGN_FLAGS`, and removes tips for what is hidden.
fn suggest(mut err: clap::Error, words: &[OsString]) -> clap::Error {
    remove_hidden_suggestions(&mut err, words);
    let text = |kind| err.get(kind).map(ToString::to_string).unwrap_or_default();
    // The usage line in the error shows which subcommand clap was parsing.
    let usage = text(ContextKind::Usage);
    let is_top_level = usage.contains(&format!("{} [OPTIONS]", program()));
    let typed_flag = text(ContextKind::InvalidArg);
    let typed_subcommand = text(ContextKind::InvalidSubcommand).to_lowercase();
    let zk = program();
    let foreign = FOREIGN_COMMANDS.iter().find(|(subcommand, _)| *subcommand == typed_subcommand);
    let subcommand_tip = foreign.map(|(_, ours)| format!("use '{zk} {ours}'"));
    let foreign_flag = FOREIGN_FLAGS.iter().find(|(subcommand, flag, _)| {
        (*flag == typed_flag || *flag == typed_subcommand)
            && usage.contains(&format!("{zk} {subcommand} "))
    });
    let flag_tip = foreign_flag.map(|(.., ours)| format!("use '{zk} {ours}'"));
    if let Some(tip) = subcommand_tip.filter(|_| is_top_level).or(flag_tip) {
        err.remove(ContextKind::SuggestedSubcommand);
        err.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    err
}

fn remove_hidden_suggestions(err: &mut clap::Error, words: &[OsString]) {
    if let Some(ContextValue::String(flag)) = err.get(ContextKind::SuggestedArg)
        && is_hidden_flag(words, flag.trim_start_matches('-'))
    {
        err.remove(ContextKind::SuggestedArg);
    }
    if let Some(ContextValue::Strings(mut names)) = err.remove(ContextKind::SuggestedSubcommand) {
        let command = Args::command();
        names.retain(|name| !command.find_subcommand(name).is_some_and(Command::is_hide_set));
        if !names.is_empty() {
            err.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(names));
        }
    }
}

/// Whether the subcommand in `words` hides its flag `long`.
fn is_hidden_flag(words: &[OsString], long: &str) -> bool {
    let top = Args::command();
    let typed =
        words.iter().fold(&top, |command, word| command.find_subcommand(word).unwrap_or(command));
    typed.get_arguments().any(|arg| arg.get_long() == Some(long) && arg.is_hide_set())
}

#[cfg(test)]
mod released;

#[cfg(test)]
mod tests {
    use super::*;

    fn check<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Result<(), String> {
        let words = ["zk"].into_iter().chain(arguments).map(OsString::from);
        parse(words).map(drop).map_err(|err| err.to_string())
    }

    /// Returns the text between the first `start` and the next `end`, with continued lines joined.
    fn between(text: &str, start: &str, end: char) -> String {
        let text = text.replace("\\\n", " ");
        text.split_once(start).unwrap().1.split_once(end).unwrap().0.into()
    }

    #[test]
    fn the_arguments_in_the_deployment_files_are_valid_and_secure() {
        let units = [
            include_str!("../../deploy/zk-gateway.service"),
            include_str!("../../../etc/docs/gateway.md"),
        ];
        let lines = units.map(|unit| between(unit, "ExecStart=/usr/bin/zkcells ", '\n'));
        let manifests = include_str!("../../deploy/kubernetes.yml");
        let lists = [
            between(include_str!("../../packaging/package"), "\nimage_arguments=(", ')'),
            between(manifests, " args: [", ']').replace(['"', ','], " "),
        ];
        for line in lines.iter().chain(&lists) {
            let line = line.replace("$(NAMESPACE)", "default");
            assert!(line.trim().starts_with("gateway ") && !line.contains("--insecure"), "{line}");
            assert_eq!(check(line.split_whitespace()), Ok(()), "{line}");
        }
    }

    #[test]
    fn a_misspelled_flag_suggests_no_hidden_one() {
        assert!(!check(["completion", "--lin"]).unwrap_err().contains("--line"));
        assert!(!check(["mv", "--recursiv"]).unwrap_err().contains("'--recursive'"));
        assert!(check(["queue", "put", "--lin"]).unwrap_err().contains("--lines"));
    }

    #[test]
    fn only_the_web_ui_writes_and_a_list_of_writers_needs_a_login() {
        assert!(check("gateway --http 127.0.0.1:80 --write".split(' ')).is_err());
        let line = "ui --write --writers ann";
        assert!(check(line.split(' ')).unwrap_err().contains("needs a login"));
        assert_eq!(check(format!("{line} --http-password-file a").split(' ')), Ok(()));
    }

    #[test]
    fn a_port_beyond_loopback_needs_protection_or_insecure() {
        let proxy = "--http-user-header X-User --trusted-proxy 10.0.0.1";
        for (options, is_protected) in [
            ("--address 127.0.0.2 --http [::1]:80", true),
            ("--address ::ffff:127.0.0.1", true),
            ("--metrics 0.0.0.0:9090", true),
            ("--address 10.0.0.2 --listen-cert a", true),
            ("--http [::]:80 --listen-cert a --http-token-file b", true),
            (&format!("--http [::]:80 {proxy}"), true),
            ("--address 10.0.0.2", false),
            ("--http [::]:80 --listen-cert a", false),
            ("--http [::]:80 --http-password-file b", false),
            (&format!("--http [::]:80 {proxy} --http-token-file b"), false),
            (&format!("--http [::]:80 {proxy} --address ::"), false),
        ] {
            assert_eq!(
                check(format!("gateway {options}").split(' ')).is_ok(),
                is_protected,
                "{options}"
            );
            assert_eq!(check(format!("gateway {options} --insecure").split(' ')), Ok(()));
        }
        for line in [
            "test-server --address 0.0.0.0",
            "test-server --control 0.0.0.0:80",
            "ui --http 0.0.0.0:80",
        ] {
            assert!(check(line.split(' ')).is_err(), "{line}");
            assert_eq!(check(format!("{line} --insecure").split(' ')), Ok(()));
        }
    }
}
