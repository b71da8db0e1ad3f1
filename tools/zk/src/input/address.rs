//! Node addresses of the form `zk://SERVERS/PATH` or `dns-srv://NAME/PATH`, which need no configuration.
//!
//! Subcommands with PATH arguments work on one ensemble, so the servers of these addresses replace `--server`,
//! and the subcommands get plain paths. `cp`, `sync`, `diff` and `restore` connect to each side themselves.

use std::convert::Infallible;

use clap::{ArgMatches, Command};
use zkcells::{Error, ErrorKind, Hosts};

use crate::term::names::is_node;

/// The ids of the PATH arguments of all subcommands.
const PATH_IDS: [&str; 2] = ["path", "paths"];

/// The ids of the other arguments that can name nodes.
const NODE_IDS: [&str; 6] = ["source", "sources", "target", "destination", "places", "curator"];

pub(crate) fn is_address(text: &str) -> bool {
    parts(text).is_some()
}

/// Returns a file name for a message. An address in place of a file may contain a password.
pub(crate) fn safe_file_name(name: &str) -> String {
    if is_address(name) { Hosts::without_credentials(name) } else { name.into() }
}

/// Returns the servers and the path of an address, or `None` for other text.
pub(crate) fn split(text: &str) -> Result<Option<(&str, &str)>, Error> {
    let Some((servers, path)) = parts(text) else { return Ok(None) };
    if !servers.starts_with("memory:") && servers.parse::<Hosts>().is_err() {
        // A password may contain a slash, so only the error about the whole text is sure to hide it.
        text.parse::<Hosts>()?;
    }
    Ok(Some((servers, path)))
}

/// Returns the path of an address, and other text unchanged.
pub(crate) fn path(text: &str) -> &str {
    parts(text).map_or(text, |(_, path)| path)
}

/// Returns the path or pattern in `text`, unless `text` names a file.
pub(crate) fn node_path(text: &str) -> Option<&str> {
    (is_node(text) || is_address(text)).then(|| path(text))
}

fn parts(text: &str) -> Option<(&str, &str)> {
    let srv = text.strip_prefix(Hosts::SRV_SCHEME);
    let rest = srv.or(Hosts::after_scheme(text))?;
    let path = rest.find('/').map_or("", |slash| &rest[slash..]);
    // `dns-srv://` is part of the connect string.
    let servers = if srv.is_some() { text } else { rest }.strip_suffix(path)?;
    Some((servers, if path.is_empty() { "/" } else { path }))
}

/// Returns the servers that all of `texts` name, or `None` if none of them is an address.
pub(crate) fn common_servers<'a>(
    texts: impl IntoIterator<Item = &'a str>,
) -> Result<Option<&'a str>, Error> {
    let mut all = Vec::new();
    for text in texts {
        all.push(split(text)?.map(|(servers, _)| servers));
    }
    all.dedup();
    match all[..] {
        [] => Ok(None),
        [servers] => Ok(servers),
        _ => Err(Error::new("address", "", ErrorKind::BadArguments).with_detail(
            "all paths must begin with the same zk://SERVERS; run one command for each",
        )),
    }
}

/// Lets the PATH arguments of `command` and its subcommands accept addresses, keeping only the path.
pub(crate) fn accept_in_paths(command: Command) -> Command {
    command.mut_subcommands(accept_in_paths).mut_args(|arg| {
        if !PATH_IDS.contains(&arg.get_id().as_str()) {
            return arg;
        }
        arg.value_parser(|text: &str| Ok::<_, Infallible>(path(text).to_string()))
    })
}

/// Returns all arguments in `matches` that can name nodes, as they were typed.
pub(crate) fn node_arguments(matches: &ArgMatches) -> Vec<&str> {
    if let Some((_, subcommand)) = matches.subcommand() {
        return node_arguments(subcommand);
    }
    let typed = PATH_IDS.iter().chain(&NODE_IDS).filter_map(|id| matches.try_get_raw(id).ok()?);
    typed.flatten().filter_map(|text| text.to_str()).collect()
}

/// Returns the servers and the path of the target of a copy in `matches`, if that is an address.
pub(crate) fn target_of_copy(matches: &ArgMatches) -> Option<(&str, &str)> {
    if let Some((_, subcommand)) = matches.subcommand() {
        return target_of_copy(subcommand);
    }
    let typed = ["target", "destination"].iter().filter_map(|id| matches.try_get_raw(id).ok()?);
    parts(typed.flatten().next()?.to_str()?)
}

/// Returns the servers of the PATH arguments in `matches`, if they are addresses.
pub(crate) fn servers_of_paths(matches: &ArgMatches) -> Result<Option<String>, Error> {
    if let Some((_, subcommand)) = matches.subcommand() {
        return servers_of_paths(subcommand);
    }
    let typed = PATH_IDS.iter().filter_map(|id| matches.try_get_raw(id).ok()?).flatten();
    Ok(common_servers(typed.filter_map(|text| text.to_str()))?.map(String::from))
}
