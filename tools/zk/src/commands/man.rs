//! `zk man`: writes the help texts as man pages.

use std::io;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use clap::Command;
use zkcells::{Error, ErrorKind};

use crate::input::local_name::check_local_name;
use crate::options;

/// The arguments of `zk man`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  zk man ~/.local/share/man/man1 && man zk-ls")]
pub(crate) struct ManArgs {
    /// The directory to write the pages to; created if missing
    directory: PathBuf,
}

pub(crate) fn run(ManArgs { directory }: &ManArgs, command: Command) -> Result<(), Error> {
    let mut command = command.name(options::program()).disable_help_subcommand(true);
    command.build();
    check_local_name(directory)?;
    std::fs::create_dir_all(directory).and_then(|()| write(&command, directory)).map_err(|err| {
        Error::new("man", directory.display().to_string(), ErrorKind::Io).with_cause(err)
    })
}

/// Writes the pages of `command` and of its subcommands.
fn write(command: &Command, directory: &Path) -> io::Result<()> {
    let program = options::program();
    let is_subcommand = command.get_name() != program;
    let own = command.clone().after_help(None::<&str>);
    let own =
        own.mut_args(|arg| if is_subcommand && arg.is_global_set() { arg.hide(true) } else { arg });
    let man = clap_mangen::Man::new(own).source(concat!("zkcells ", env!("CARGO_PKG_VERSION")));
    let mut page = Vec::new();
    man.render(&mut page)?;
    // The generator would join the lines of tables and examples.
    if let Some(notes) = command.get_after_help() {
        writeln!(page, ".SH NOTES\n.nf")?;
        for line in notes.to_string().lines() {
            let line = line.replace('\\', r"\e").replace('-', r"\-").replace('\'', r"\(aq");
            writeln!(page, r"\&{line}")?;
        }
        writeln!(page, ".fi")?;
    }
    if is_subcommand {
        writeln!(page, ".SH SEE ALSO\n.BR {program} (1)\nfor global options and exit codes.")?;
    }
    let name = directory.join(man.get_filename());
    std::fs::write(name, page)?;
    let mut subcommands = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    subcommands.try_for_each(|subcommand| write(subcommand, directory))
}
