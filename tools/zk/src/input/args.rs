//! Argument groups and value parsers that several subcommands share.

use std::ffi::OsString;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use zkcells::recipes::{Layout, Wait};
use zkcells_change::executor::Consent;
use zkcells_change::plans::Secrets;

/// Accepts `-r` and `-R` in subcommands that are always recursive, since their Unix namesakes take them.
#[derive(Debug, clap::Args)]
pub(crate) struct AlwaysRecursive {
    #[arg(id = "recursive", short = 'r', short_alias = 'R', long, hide = true)]
    pub(crate) is_given: bool,
}

/// The option of the copies for which `/` may be an empty variable.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct RootArgs {
    /// If a path is only /: allow deleting or overwriting nodes below it
    #[arg(long)]
    force_top: bool,
}

impl RootArgs {
    pub(crate) fn consent(self) -> Consent {
        Consent { accepts_tops: self.force_top, ..Consent::default() }
    }
}

/// The option of the subcommands that print values which the user has not asked for by name.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct SecretArgs {
    /// Print values that look like secrets or have a private ACL, instead of ***
    #[arg(long)]
    show_secrets: bool,
}

impl SecretArgs {
    pub(crate) fn secrets(self) -> Secrets {
        if self.show_secrets { Secrets::Shown } else { Secrets::Masked }
    }
}

/// The arguments that `zk lock`, `zk elect` and `zk queue work` have in common.
#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// The node to use, without wildcards; created if missing
    #[arg(value_name = "PATH")]
    pub(crate) path: String,
    /// How long the command has to exit after a signal, before it is killed. If the lock, leadership or
    /// claim is lost, it is killed sooner
    #[arg(
        long, value_name = "DURATION", default_value = "10s",
        value_parser = zkcells_text::parse_duration
    )]
    pub(crate) kill_after: Duration,
    /// Wait only for the command, and leave its remaining processes running
    #[arg(long)]
    pub(crate) leave_daemons: bool,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
    /// This client's limit of a semaphore, for messages.
    #[arg(skip)]
    pub(crate) own_limit: Option<u32>,
}

/// Returns the parser of `--names`.
pub(crate) fn lock_names() -> impl TypedValueParser<Value = Layout> {
    use Layout::{Curator, CuratorLatch, Kazoo, Vitess, VitessTopo, Zksync};
    const ALL: [Layout; 6] = [Vitess, VitessTopo, Curator, CuratorLatch, Kazoo, Zksync];
    PossibleValuesParser::new(ALL.map(Layout::name))
        .try_map(|name| ALL.into_iter().find(|names| names.name() == name).ok_or("unknown names"))
}

/// Limits `wait` to `--timeout`, if it was given.
pub(crate) fn with_timeout<'a, T: Send + 'a>(
    wait: Wait<'a, T>,
    limit: Option<Duration>,
) -> Wait<'a, T> {
    match limit {
        Some(limit) => wait.within(limit),
        None => wait,
    }
}

/// Splits `DOMAIN=PATH`.
#[cfg(feature = "servers")]
pub(crate) fn parse_zone(text: &str) -> Result<(String, String), String> {
    let (domain, path) = text.split_once('=').ok_or("expected DOMAIN=PATH")?;
    // `Zone` expands only this star.
    let escaped = path.strip_prefix("/zk/*").map(|rest| format!("/zk/[*]{rest}"));
    let path = super::target::literal(escaped.as_deref().unwrap_or(path))
        .map_err(|_| "expected a path without wildcards, except for /zk/* at its start")?;
    Ok((domain.to_string(), path.to_string()))
}
