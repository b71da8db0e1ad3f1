//! Starts `zk supervise`, and connects it to its parent by a pipe.

use std::io::{self, PipeReader, PipeWriter};
use std::process::Command;

/// Returns the command `zk supervise`, whose argument `--feed` is a file name of the pipe `reader`.
///
/// Makes `writer` non-blocking, because a stopped supervisor must not block its parent.
#[cfg(unix)]
pub(crate) fn command(reader: &PipeReader, writer: &PipeWriter) -> io::Result<Command> {
    use std::os::fd::AsRawFd as _;
    use std::os::unix::process::CommandExt as _;
    rustix::io::ioctl_fionbio(writer, true)?;
    let (mut command, descriptors) = if cfg!(target_os = "linux") {
        // Works even if an update has replaced the file.
        (Command::new("/proc/self/exe"), format!("/proc/{}/fd", std::process::id()))
    } else {
        // The supervisor inherits the descriptor.
        rustix::io::fcntl_setfd(reader, rustix::io::FdFlags::empty())?;
        let mut command = Command::new(std::env::current_exe()?);
        // Only a process group shows orphans here, but it would keep the job from using the terminal.
        if std::fs::File::open("/dev/tty").is_err() {
            command.process_group(0);
        }
        (command, "/dev/fd".to_owned())
    };
    // It has another name, so that it is left to kill the job if `zk` is killed by name.
    command.arg0("job").arg("supervise");
    command.arg(format!("--feed={descriptors}/{}", reader.as_raw_fd()));
    Ok(command)
}

#[cfg(windows)]
pub(crate) fn command(_reader: &PipeReader, _writer: &PipeWriter) -> io::Result<Command> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Whether the process `pid` is the parent of this one.
#[cfg_attr(windows, expect(unused_variables))]
pub(crate) fn is_parent(pid: u32) -> bool {
    #[cfg(unix)]
    return std::os::unix::process::parent_id() == pid;
    #[cfg(windows)]
    return false;
}
