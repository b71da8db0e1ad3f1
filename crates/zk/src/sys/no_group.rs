//! Stands in for `group` and `supervisor` on Windows, where `zk` rejects the subcommands that need them.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::time::Duration;

use super::signals::Signal;

#[derive(Debug)]
pub(crate) enum ProcessGroup {}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KillScope {
    Group,
    AllDescendants,
}

impl ProcessGroup {
    pub(crate) fn start(
        _command: &[OsString],
        _environment: &[(&str, String)],
        _input: Option<File>,
        _until: Duration,
        _flags: &[String],
    ) -> io::Result<ProcessGroup> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn set_deadline(&self, _until: Duration) {}

    pub(crate) fn signal(&self, _signal: Signal) {}

    pub(crate) fn kill(&self) {}

    pub(crate) async fn exited(&mut self) {}

    pub(crate) async fn finish(self, _scope: KillScope) -> (Option<u8>, bool) {
        match self {}
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct SuperviseArgs {}

pub(crate) async fn supervise(
    _args: SuperviseArgs,
    _report_spawn_error: fn(&OsStr, io::Error) -> u8,
) -> io::Result<Option<u8>> {
    Err(io::ErrorKind::Unsupported.into())
}
