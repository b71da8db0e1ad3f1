//! `zk lock`: runs a command while holding a lock.

use std::sync::Arc;
use std::time::Duration;

use zkcells::recipes::{Guard, Layout, Lock, RwLock, Semaphore};
use zkcells::{Conn, Error, ErrorKind, ScopedConn, ZkPath};

use crate::change::NewAclArgs;
use crate::child::{guarded, once_per};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::args::{RunArgs, lock_names, with_timeout};
use crate::input::target;

/// The arguments of `zk lock`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  zk lock --timeout 1m /zk/nyc/jobs/backup -- ./backup.sh

The command's environment:
  ZK_LOCK_PATH     the path of the lock
  ZK_TOKEN         the fencing token of this grant
  ZK_TOKEN_NUMBER  that token as a number of up to 63 bits. It increases with each
                   grant, except after a restore from a backup

zk holds the lock until the command and all its descendants have exited, even processes
in another Unix session or of another user. If they outlive the command by 5s, zk names
them on stderr. The lock is not reentrant.

If the lock is lost, zk terminates the command and all its descendants:
  no server responds          TERM 2s before the lease expires, and KILL when it does.
                              By default, a job survives an outage of 8s; for longer
                              ones, such as a frozen leader, raise --session-timeout
  node or session is deleted  TERM immediately, and KILL within a second
  zk is killed or stopped     KILL, before another client can get the lock

zk forwards the signals that it receives:
  TERM              to the command, so a script that traps TERM must pass it on. If any
                    processes are left when the command has exited, they get TERM too,
                    and the job has failed
  HUP, INT          to the command and all its descendants
  QUIT, USR1, USR2  to the command
After TERM, HUP or INT, zk sends KILL when --kill-after has passed. The command can use
the terminal. It may continue after Ctrl-C, which causes no KILL while the command runs.
Ctrl-Z also stops zk, so the lock is lost unless you resume it soon.

With --once-per, zk skips the command if it was already started in this period, by the
servers' clock. A run may start up to a tenth of the period early, so the clocks of hourly
cron jobs may differ by 6 minutes. A run uses up its period even if it fails or is killed.
To allow another run, delete the node PATH/once-per, which records the last run.

With --permits, PATH is a semaphore. The first client stores its N in PATH, and each
client uses the stored limit or its own N, whichever is lower. To set one limit for all
clients, even if their N is lower, run:
  zk set PATH '{\"permits\":5,\"override\":true}'
Lowering the limit does not stop running commands. With --names curator or kazoo, all
clients need the same N.

To share the lock with another library, pass its name in --names. Only clients of that
library are then guaranteed to wait for zk.
  Curator  for its read-write lock, also pass --write or --shared
  Kazoo    always pass --names kazoo, which also keeps the directory that Kazoo needs. If
           zk uses --shared, Kazoo must use WriteLock, because its Lock ignores readers
  Vitess   current versions need --names vitess-topo, and the child `locks` of a keyspace,
           a shard or a named lock as PATH. On that child, zk refuses other --names,
           --shared, --write, --permits and --once-per
Without --names, the locks and elections of Kazoo and Curator wait for zk, but their
semaphores, such as InterProcessSemaphoreMutex, do not. If one of those locks or elections,
or any other ephemeral child whose name ends in ten digits, is ahead in the queue, zk fails
instead of waiting. The error says which --names to use.

Limits:
  - A process keeps running without the lock if zk may not signal it, or if both zk and
    its child `job supervise` are killed. On macOS, zk can also miss a process whose
    parent has exited. On Windows, zk lock is not supported.
  - If no server confirms the release, zk warns, but exits with the command's exit code.
  - A zk lock that runs under another zk lock prints the holder that it waits for, even
    without a terminal, because that holder may be its own ancestor.
  - If zk has created PATH, a persistent node, it removes PATH when it exits, but not the
    parents. PATH stays if it still has children, such as other clients' lock nodes, or
    if its data or ACL was set. It also stays with --permits, and with --names kazoo,
    because Kazoo does not create it again.
  - --once-per fails instead of skipping if its record is from the future or from another
    tree, or if the recorded command may not have started. The record can block other
    libraries, so the only --names that work with --once-per are vitess and kazoo.

Exit codes:
  the command's own, or 128 plus the number of the signal that killed it
  1    no server responded, or another error
  4    the lock was lost
  5    the lock was not acquired within --timeout
  6    the command was skipped because of --once-per
       (--conflict-exit-code replaces 5 and 6)
  126  the command cannot be run
  127  the command was not found")]
pub(crate) struct LockArgs {
    #[command(flatten)]
    run: RunArgs,
    /// How long to wait for the lock; 0s tries once [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = zkcells_text::parse_duration)]
    timeout: Option<Duration>,
    /// Take the read lock of a read-write lock, which several clients can hold at once
    #[arg(long, conflicts_with = "write")]
    shared: bool,
    /// Take the write lock of a read-write lock
    #[arg(long)]
    write: bool,
    /// Run the command only once per PERIOD, however many hosts try
    #[arg(
        long, value_name = "PERIOD", value_parser = once_per::parse_period,
        conflicts_with_all = ["shared", "write"]
    )]
    once_per: Option<Duration>,
    /// If --timeout or --once-per skips the command, print no error and exit with CODE
    #[arg(long, value_name = "CODE")]
    conflict_exit_code: Option<u8>,
    /// Take one of N permits of a semaphore, so that at most N commands run at once
    #[arg(long, value_name = "N", conflicts_with_all = ["shared", "write", "once_per"])]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    permits: Option<u32>,
    /// Name the lock nodes as SYSTEM does, to share the lock with its clients
    #[arg(long, value_parser = lock_names(), value_name = "SYSTEM")]
    names: Option<Layout>,
    #[command(flatten)]
    new_acl: NewAclArgs,
}

pub(super) async fn run(context: &mut Context, mut args: LockArgs) -> Result<(), Stop> {
    let path = target::literal(&args.run.path)?;
    let layout = args.names.unwrap_or_default();
    args.run.own_limit = args.permits;
    let conn = args.new_acl.wait_for_conn_below(context, &path, &mut args.timeout).await?;
    let recipe = Recipe::new(conn, &path, &args);
    let mut has_wait_timed_out = false;
    let acquire = async {
        let acquired = recipe.acquire(args.timeout).await;
        let guard =
            acquired.inspect_err(|err| has_wait_timed_out = err.kind() == ErrorKind::Timeout)?;
        if args.permits.is_some() && args.names.is_some() {
            guarded::check_unshared(&guard, &path, &path.child("candidates"), "an election")
                .await?;
        }
        Ok(guard)
    };
    let done = if let Some(period) = args.once_per {
        once_per::check_layout(&path, layout).map_err(Stop::Usage)?;
        once_per::run(context, &path, &args.run, period, args.conflict_exit_code, acquire).await
    } else {
        guarded::run(context, &path, &args.run, acquire).await
    };
    // --conflict-exit-code applies only to the wait for the lock, and not to a request that times out later.
    context.conflict_exit_code =
        args.conflict_exit_code.filter(|_| has_wait_timed_out && args.timeout.is_some());
    done
}

/// The recipe that the options choose.
enum Recipe {
    Lock(Lock),
    Read(RwLock),
    Write(RwLock),
    Permit(Semaphore),
}

impl Recipe {
    fn new(conn: Arc<dyn Conn>, path: &ZkPath, args: &LockArgs) -> Self {
        // --once-per awaits each write that it makes through the guard, so those need no order, like the lock's own.
        let conn = ScopedConn::new(conn).with_reordering();
        let layout = args.names.unwrap_or_default();
        match args.permits {
            Some(limit) => Recipe::Permit(Semaphore::new(conn, path, limit).with_layout(layout)),
            None if args.shared => Recipe::Read(RwLock::new(conn, path).with_layout(layout)),
            None if args.write => Recipe::Write(RwLock::new(conn, path).with_layout(layout)),
            None => Recipe::Lock(Lock::new(conn, path).with_layout(layout)),
        }
    }

    async fn acquire(&self, timeout: Option<Duration>) -> Result<Guard, Error> {
        match self {
            Recipe::Lock(lock) => with_timeout(lock.acquire(), timeout).await,
            Recipe::Read(lock) => with_timeout(lock.read(), timeout).await,
            Recipe::Write(lock) => with_timeout(lock.write(), timeout).await.map(Guard::from),
            Recipe::Permit(semaphore) => with_timeout(semaphore.acquire(), timeout).await,
        }
    }
}
