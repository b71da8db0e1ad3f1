//! Runs the child command of `zk lock` and `zk elect` while the lock or leadership is held.
//!
//! If the lease is lost or about to expire, the command's process group gets TERM and then KILL. The module
//! `group` starts and signals the processes.

use std::io::IsTerminal as _;
use std::pin::pin;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::sleep;

use super::args::Run;
use super::context::{Context, LOST};
use super::group::{Group, Scope};
use super::names::shown;
use super::output::{Stop, print_message};
use super::signals::{Owner, Signals};
use super::who;
use crate::deadline::Deadline;
use crate::error::{Error, ErrorKind};
use crate::lease::Loss;
use crate::path::ZkPath;
use crate::recipes::{Guard, Released};

/// How long before the end of an unconfirmed lease the command gets TERM.
const GRACE: Duration = Duration::from_secs(2);

/// How long a command may continue after servers have reported the loss.
const GRACE_AFTER_LOSS: Duration = Duration::from_secs(1);

/// How long before the deadline the supervisor kills the group. It also gives the terminal back.
const SUPERVISOR_TIME: Duration = Duration::from_millis(200);

/// The longest time between two checks of the clock. Timers do not run while the machine is suspended.
const TICK: Duration = Duration::from_millis(250);
/// The shortest time between two checks of the clock.
const SHORTEST_TICK: Duration = Duration::from_millis(10);

/// How long to wait before the holder is shown on the terminal.
const SHOW_HOLDER_AFTER: Duration = Duration::from_millis(500);

/// Waits for `acquire`, the lock or leadership at `path`, and runs the command of `args` while it is held.
///
/// The guard is released when the whole process group has ended.
pub(super) async fn run(
    context: &mut Context,
    path: &ZkPath,
    args: &Run,
    acquire: impl Future<Output = Result<Guard, Error>>,
) -> Result<(), Stop> {
    let guard = match showing_holder(context, path, acquire).await {
        // With a timeout of zero, the error does not name the holder.
        Err(err) if err.kind() == ErrorKind::Timeout && err.detail().is_none() => {
            let holder = who::holder(&*context.conn, path).await;
            return Err(holder.map_or(err.clone(), |holder| err.with_detail(holder)).into());
        }
        acquired => acquired?,
    };
    let failed = |err| {
        let err = Error::new("", path, ErrorKind::Unexpected).with_cause(err);
        err.with_detail("the command cannot be started")
    };
    let mut signals = Signals::new().map_err(failed)?;
    if !context.signal_owner.claim(Owner::Verb) {
        // The process is already ending, and drops this future.
        std::future::pending().await
    }
    let environment = [
        ("ZK_TOKEN", guard.token().to_string()),
        ("ZK_TOKEN_ZXID", guard.token().zxid().to_string()),
        ("ZK_LOCK_PATH", shown(path)),
    ];
    let until = guard.valid_until();
    let group =
        Group::start(&args.command, &environment, until, args.kill_after).map_err(failed)?;
    let end = Deadline::after(Duration::MAX);
    let mut watch = Watch { context, path, guard: &guard, group, until, end, lost: None };
    watch.supervise(&mut signals, args.kill_after).await;
    // The lock may have been lost at the moment at which the command ended.
    if watch.lost.is_none() && !guard.is_valid() {
        watch.lose(guard.lost().await);
    }
    let Watch { group, lost, .. } = watch;
    // Daemons that left the group may continue, unless the lock is lost.
    let scope = if lost.is_some() { Scope::AllDescendants } else { Scope::Group };
    let (code, has_ended) = group.end(scope).await;
    if !has_ended {
        let err = Error::new("", path, ErrorKind::Unexpected);
        context.print(err.with_detail("not all processes of the command could be ended"));
    }
    let released = guard.release().await;
    if lost.is_none() && released == Released::WasLost {
        context.print(lost_error(path, Loss::Deleted, "the command had already ended"));
    }
    let is_held = lost.is_none() && released == Released::Released;
    context.exit_with(if is_held { code } else { LOST });
    Ok(())
}

/// Waits for `acquire`. If that takes long, the current holder is shown on the terminal.
async fn showing_holder<T>(
    context: &Context,
    path: &ZkPath,
    acquire: impl Future<Output = T>,
) -> T {
    let mut acquire = pin!(acquire);
    let holder = async {
        match std::io::stderr().is_terminal() {
            true => sleep(SHOW_HOLDER_AFTER).await,
            false => std::future::pending().await,
        }
        who::holder(&*context.conn, path).await
    };
    tokio::select! {
        biased;
        acquired = &mut acquire => return acquired,
        holder = holder => if let Some(holder) = holder {
            print_message(format_args!("{} {}: waiting, {holder}", context.verb(), shown(path)));
        }
    }
    acquire.await
}

/// Monitors the command's process group against the lease of `guard`. This is not a ZooKeeper watch.
struct Watch<'a> {
    context: &'a Context,
    path: &'a ZkPath,
    guard: &'a Guard,
    group: Group,
    /// The end of the last confirmed lease.
    until: Deadline,
    /// When the group is killed, if it has been asked to end.
    end: Deadline,
    lost: Option<Loss>,
}

impl Watch<'_> {
    /// Waits until the group has ended, and ends it if the lock is lost or a signal arrives.
    async fn supervise(&mut self, signals: &mut Signals, kill_after: Duration) {
        let late = GRACE.min(self.guard.session().timeout() / 6);
        let margin = SUPERVISOR_TIME.min(late / 2);
        // If servers do not confirm the lease, the loss is assumed. Servers may still report its real cause.
        let mut is_reported = false;
        loop {
            let until = self.guard.valid_until();
            if self.lost.is_none() && self.guard.is_valid() {
                self.until = until;
                if until.remaining() <= late {
                    self.lose(Loss::Unproven);
                }
            }
            self.group.may_run_until(self.until.min(self.end).minus(margin));
            let left = self.end.remaining();
            if left.is_zero() {
                self.group.kill();
            }
            let next = match self.lost {
                None => left.min(self.until.remaining().saturating_sub(late)),
                Some(_) => left,
            };
            tokio::select! {
                biased;
                () = self.group.ended() => return,
                loss = self.guard.lost(), if !is_reported => {
                    is_reported = true;
                    self.lose(loss);
                }
                received = signals.recv() => {
                    self.group.signal(received);
                    self.end = self.end.min(Deadline::after(kill_after));
                }
                () = sleep(next.clamp(SHORTEST_TICK, TICK)) => {}
            }
        }
    }

    /// Reports the loss, sends TERM to the group and sets the time of KILL.
    fn lose(&mut self, loss: Loss) {
        self.end = self.end.min(match loss {
            Loss::Unproven => self.until,
            Loss::Deleted | Loss::SessionEnded | Loss::Released => {
                self.until.min(Deadline::after(GRACE_AFTER_LOSS))
            }
        });
        if self.lost.is_none() {
            self.lost = Some(loss);
            self.group.signal(Signal::TERM);
            self.context.print(lost_error(self.path, loss, "ending the command"));
        }
    }
}

/// The error for a lost lock. `then` says what happens now.
pub(super) fn lost_error(path: &ZkPath, loss: Loss, then: &str) -> Error {
    let (kind, why) = match loss {
        Loss::Deleted | Loss::Released => (ErrorKind::Revoked, ""),
        Loss::SessionEnded => (ErrorKind::SessionExpired, ""),
        Loss::Unproven => (ErrorKind::SessionExpired, "no server confirms the session; "),
    };
    Error::new("", path, kind).with_detail(format!("{why}{then}"))
}
