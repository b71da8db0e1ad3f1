//! `Arguments`: what the rules for changes need to know about the command line, whichever subcommand it has.

use clap::{ArgMatches, Command};
use zkcells_change::journal::Header;
use zkcells_change::slashes::{FinalSlash, Slashed};

use super::address::{self, node_path};

/// What an argument names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Node,
    /// A node, a local file or a directory.
    Source,
    /// The destination of `cp` or `mv`, where one final slash means "into".
    Destination,
}

/// The ids of the arguments that name nodes or directories.
const ROLES: [(&str, Role); 8] = [
    ("path", Role::Node),
    ("paths", Role::Node),
    ("only", Role::Node),
    ("source", Role::Source),
    ("sources", Role::Source),
    ("file", Role::Source),
    ("target", Role::Node),
    ("destination", Role::Destination),
];

/// The arguments of this run, as they were typed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Arguments {
    /// Those that end with a slash.
    slashed: Vec<(Role, String)>,
    /// The hash of the subcommand and of its positional arguments.
    pub(crate) hash: [u8; 20],
}

impl Arguments {
    /// Returns the arguments in `matches`, which `command` has parsed.
    pub(crate) fn of(mut command: &Command, mut matches: &ArgMatches) -> Arguments {
        let mut words = Vec::new();
        while let Some((name, inner)) = matches.subcommand()
            && let Some(subcommand) = command.find_subcommand(name)
        {
            words.push(name.as_bytes());
            command = subcommand;
            matches = inner;
        }
        let values = |id: &str| matches.try_get_raw(id).ok().flatten().into_iter().flatten();
        for argument in command.get_positionals() {
            words.extend(values(argument.get_id().as_str()).map(|word| word.as_encoded_bytes()));
        }
        let mut arguments = Arguments { slashed: Vec::new(), hash: Header::hash_arguments(words) };
        for (id, role) in ROLES {
            let texts = values(id).filter_map(|text| text.to_str());
            arguments
                .slashed
                .extend(texts.filter(|text| text.ends_with('/')).map(|text| (role, text.into())));
        }
        arguments
    }

    /// Adds a path from a file of operations.
    pub(crate) fn add_path(&mut self, text: &str) {
        self.slashed.extend(text.ends_with('/').then(|| (Role::Node, text.into())));
    }

    /// Returns the arguments whose final slash may come from an empty variable, given whether the subcommand
    /// `selects_subtrees`.
    pub(crate) fn final_slashes(&self, selects_subtrees: bool) -> Vec<FinalSlash> {
        let classify = |(role, text): &(Role, String)| {
            let path = address::path(text);
            let is_local = *role != Role::Node && node_path(text).is_none() && text != "/";
            let names = match role {
                Role::Destination if is_local || !text.ends_with("//") => return None,
                Role::Destination => Slashed::Subtree,
                _ if is_local => Slashed::Directory,
                _ if text == "/" => Slashed::Root,
                _ if path == "/" => Slashed::Ensemble,
                _ if selects_subtrees => Slashed::Subtree,
                _ => Slashed::Node,
            };
            Some(FinalSlash { text: path.into(), names })
        };
        self.slashed.iter().filter_map(classify).collect()
    }
}
