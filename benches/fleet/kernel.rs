//! Network namespaces, and the counters of Linux for connections and threads.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs;

use tokio::process::Command;

use crate::side::Failure;

/// Returns a command that runs `program` in a new network namespace, which has only a loopback interface.
pub(crate) fn in_network_namespace(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("unshare");
    // With a user namespace, it needs no privileges.
    command.args(["--net", "--map-current-user", "--keep-caps"]);
    command.args(["sh", "-c", r#"PATH=$PATH:/usr/sbin ip link set lo up && exec "$@""#, "sh"]);
    command.arg(program);
    command
}

/// Fails if [`in_network_namespace`] does not work on this machine.
pub(crate) async fn check_namespaces() -> Result<(), Failure> {
    if !in_network_namespace("true").status().await.is_ok_and(|status| status.success()) {
        let advice = "use Linux with util-linux and iproute2, and allow user namespaces";
        return Err(format!("cannot create a network namespace; {advice}").into());
    }
    Ok(())
}

/// Returns how many TCP connection attempts have failed in this network namespace.
pub(crate) fn failed_connects() -> Result<u64, Failure> {
    let snmp = fs::read_to_string("/proc/net/snmp")?;
    let mut lines = snmp.lines().filter(|line| line.starts_with("Tcp:"));
    let names = lines.next().unwrap_or_default().split(' ');
    let values = lines.next().unwrap_or_default().split(' ');
    let counter = names.zip(values).find(|(name, _)| *name == "AttemptFails");
    let (_, value) = counter.ok_or("/proc/net/snmp has no AttemptFails")?;
    Ok(value.parse()?)
}

/// The voluntary context switches of each thread of a process. Involuntary switches would depend on the machine's load.
pub(crate) struct WakeUps(HashMap<OsString, u64>);

impl WakeUps {
    /// Reads the counters of the process `pid`.
    pub(crate) fn read(pid: u64) -> Result<WakeUps, Failure> {
        let mut threads = HashMap::new();
        for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
            let thread = thread?;
            // The thread may have exited since the listing.
            let Ok(status) = fs::read_to_string(thread.path().join("status")) else { continue };
            let count = status.lines().find_map(|it| it.strip_prefix("voluntary_ctxt_switches:"));
            let count = count.ok_or("the kernel does not count context switches")?;
            threads.insert(thread.file_name(), count.trim().parse()?);
        }
        Ok(WakeUps(threads))
    }

    /// Returns the wake-ups since `earlier` of the threads that still run.
    pub(crate) fn since(&self, earlier: &WakeUps) -> u64 {
        self.0.iter().map(|(thread, count)| count - earlier.0.get(thread).unwrap_or(&0)).sum()
    }
}
