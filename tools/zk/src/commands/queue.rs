//! `zk queue`: adds items to a work queue, lists or requeues them, or runs a command for each.

use std::collections::HashSet;
use std::ffi::OsString;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::stream::{self, StreamExt as _};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::time::{Instant, sleep};
use zkcells::internal::QueueDirs;
use zkcells::recipes::{Claim, ItemState, Layout, NewItem, Queue, QueueItem};
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, ZkPath};
use zkcells_data::inspect::item::Item;
use zkcells_text::Mark;

use crate::change::NewAclArgs;
use crate::child::guarded::{Ended, JobSpec};
use crate::child::job::between_jobs;
use crate::child::signals::Signals;
use crate::child::supervisor::report_spawn_error;
use crate::child::{guarded, signals};
use crate::context::Context;
use crate::exit::{NOT_EXECUTABLE, NOT_FOUND, Stop};
use crate::input::args::{RunArgs, with_timeout};
use crate::input::endpoint::Endpoint;
use crate::input::target;
use crate::input::target::PathArgs;
use crate::sys::command::{find_program, input_file};
use crate::term::describe::{counted, time};
use crate::term::names::display_name;
use crate::term::output::{print_message, table_with_header};

/// How many lines one transaction stores.
const MAX_BATCH_LINES: usize = 500;
/// How much input is read at once. A transaction has no more than twice this, or a single line.
const READ_BYTES: usize = 64 << 10;
/// How many queues are listed at the same time.
const MAX_CONCURRENT_LISTS: usize = 32;
/// The pause after an error that servers may recover from.
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);
/// The exit code with which a command signals that its item is not to blame: `EX_TEMPFAIL` of `sysexits.h`.
const TEMPORARY_FAILURE: u8 = 75;
/// The delay of an item whose command could not be run. If the item is to blame, a restarted worker reaches the others.
const NOT_RUN_DELAY: Duration = Duration::from_secs(60);
/// The shortest `--retry-after`.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The subcommands of `zk queue`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum QueueCommand {
    /// Add items: the arguments, or standard input
    Put(PutArgs),
    /// List the items in the order in which workers take them
    Ls(LsArgs),
    /// Run a command for each item, one at a time
    Work(WorkArgs),
    /// Move items that are set aside back into the queue
    Requeue(RequeueArgs),
}

/// The options that select the nodes of another library.
#[derive(Debug, clap::Args)]
struct LayoutArgs {
    /// Share the queue with Kazoo's LockingQueue
    #[arg(long, conflicts_with = "curator")]
    kazoo: bool,
    /// Share the queue with Curator's DistributedQueue, whose consumers use this lock path
    #[arg(long, value_name = "LOCK_PATH")]
    curator: Option<String>,
}

/// The arguments of `zk queue put`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk queue put /zk/nyc/jobs/resize a.jpg b.jpg
  find . -name '*.jpg' | zk queue put --lines /zk/nyc/jobs/resize

An item has at most 1,000,000 bytes. Up to 1,000 arguments are stored in one
transaction: all of them or none. Lines are stored as they arrive. After an error or
a signal, zk reports the last line that the servers have confirmed. After a signal or an
unknown outcome, up to 500 more lines may have been stored.

Exit codes: 0 all items are stored; 5 there was no room within --timeout; 1 another
error.")]
pub(crate) struct PutArgs {
    /// The queue, without wildcards; created if missing
    #[arg(value_name = "PATH")]
    path: String,
    /// The data of the items; - or no ITEM makes all of standard input one item
    #[arg(value_name = "ITEM")]
    items: Vec<OsString>,
    /// Make each line of standard input an item, without its newline. Empty lines are skipped
    #[arg(long, conflicts_with = "items")]
    lines: bool,
    /// From 0 to 999; the lowest is taken first [default: 100; with --curator, no priority, which is taken before 0]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(..=999))]
    priority: Option<u16>,
    /// Hide the items from workers until this time has passed
    #[arg(long, value_name = "DURATION", value_parser = zkcells_text::parse_duration)]
    delay: Option<Duration>,
    /// Wait for room if the queue would have more items than this
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_len: Option<u32>,
    /// With --max-len, how long to wait for room; 0s tries once [default: no limit]. Otherwise the
    /// timeout for each operation [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = zkcells_text::parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    layout: LayoutArgs,
    #[command(flatten)]
    new_acl: NewAclArgs,
}

/// The arguments of `zk queue ls`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Columns: state, priority, attempts so far, bytes, time, node. The states are ready,
delayed, claimed and set-aside. The time is when a delayed item is due, when an item
was set aside, or else when it was stored. `zk cat` prints the data of a node, and
`zk who` shows the workers that hold the claims. For a node that does not have the
children of a queue, zk lists nothing, and says so on standard error.

The name of a set-aside item ends with -REASON.ID, and --json has the field reason:
  attempts     it has used up its attempts; the workers' logs have the errors
  undecodable  a worker could not decode its data
  rejected     a worker has set it aside before its last attempt

Examples:
  zk queue ls /zk/nyc/jobs/resize
  zk queue ls '/zk/*/jobs/*'")]
pub(crate) struct LsArgs {
    /// The queue; wildcards are allowed
    #[arg(value_name = "PATH")]
    path: String,
    #[command(flatten)]
    layout: LayoutArgs,
}

/// The arguments of `zk queue requeue`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  zk queue requeue --all /zk/nyc/jobs/resize

Each item gets a new name and a fresh count of attempts, and goes behind the other items
of its priority. zk prints the old path of each requeued item. To discard an item
instead, delete its node with zk rm.")]
#[command(group = clap::ArgGroup::new("selection").args(["items", "all"]).required(true))]
#[command(override_usage = "zk queue requeue [OPTIONS] <PATH> <ITEM...|--all>")]
pub(crate) struct RequeueArgs {
    /// The queue, without wildcards
    #[arg(value_name = "PATH")]
    path: String,
    /// The items: their nodes from `zk queue ls`, or their names from `zk queue work`
    #[arg(value_name = "ITEM")]
    items: Vec<String>,
    /// Requeue all items that are set aside
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    layout: LayoutArgs,
    #[command(flatten)]
    new_acl: NewAclArgs,
}

/// The arguments of `zk queue work`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  zk queue work --max-attempts 3 /zk/nyc/jobs/resize -- ./resize.sh

The queue is created if it is missing.

The command reads the item from standard input. Its environment:
  ZK_QUEUE_PATH    the path of the queue
  ZK_ITEM          the name of the item
  ZK_ATTEMPT       1 for the first attempt; empty with --kazoo or --curator
  ZK_TOKEN         the fencing token of this claim
  ZK_TOKEN_NUMBER  that token as a number

What happens to the item depends on the command's exit code:
  0          it is removed
  75         a temporary failure, such as an outage elsewhere: the attempt does not
             count, and the item is delayed by --retry-after while others continue.
             With --kazoo or --curator, it is like any other code
  126, 127   the command could not be run, so zk exits. The attempt does not count,
             and the item is delayed by a minute, so that other items run. With
             --kazoo or --curator, it is released at once
  any other  it is released after --retry-after, or set aside at --max-attempts

An item that is released keeps its position. So without --max-attempts, an item
that always fails keeps one worker busy. `zk queue requeue` retries the items
that are set aside.

With --until-empty, zk runs an item again after the exit code 75 only if it has removed
or set aside another item since. So it also exits if all items keep failing with 75.

If the claim is lost, zk terminates the command as `zk lock` does, and continues.
The item is then delivered again, and so is the item of a zk that is killed. So the
command can run more than once for an item, even after it has succeeded.

As under `zk lock`, the claim is held until all processes of the command have exited,
and signals are forwarded.

For a graceful stop, send TERM to zk alone (with systemd, set KillMode=mixed). The
command then gets TERM, and has --kill-after to exit. After HUP, INT or TERM, zk waits
for the job, gives the item back, and exits. So even a graceful stop repeats the item,
because the exit code 0 from a trap does not show that the work is done.
The attempt does not count, whatever the exit code.

Exit codes:
  0    --until-empty or --count was reached
  3    like 0, but an item was set aside because its command had failed
  1    an error that waiting cannot fix
  126  the command cannot be run
  127  the command was not found
  128 plus the number of the signal that stopped zk")]
pub(crate) struct WorkArgs {
    #[command(flatten)]
    run: RunArgs,
    /// Exit when no item is ready. Delayed items and other workers' claims are not waited for
    #[arg(long)]
    until_empty: bool,
    /// Exit after this many items were removed or set aside
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Set an item aside after this many attempts by any worker, including attempts that a crash ended [default: no limit]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_attempts: Option<u32>,
    /// How long a failed item waits before any worker retries it; at least 10ms. This worker waits, too
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_retry_pause)]
    retry_after: Duration,
    #[command(flatten)]
    layout: LayoutArgs,
    #[command(flatten)]
    new_acl: NewAclArgs,
}

fn parse_retry_pause(text: &str) -> Result<Duration, String> {
    let pause = zkcells_text::parse_duration(text)?;
    if pause < MIN_RETRY_PAUSE { Err("it must be at least 10ms".into()) } else { Ok(pause) }
}

impl QueueCommand {
    /// Whether `--timeout` limits the wait for room.
    pub(super) fn waits(&self) -> bool {
        matches!(self, QueueCommand::Put(args) if args.max_len.is_some())
    }

    pub(crate) fn is_worker(&self) -> bool {
        matches!(self, QueueCommand::Work(_))
    }

    pub(super) fn only_reads(&self) -> bool {
        matches!(self, QueueCommand::Ls(_))
    }
}

impl LayoutArgs {
    fn selected(&self) -> Layout {
        match self.curator {
            Some(_) => Layout::Curator,
            None if self.kazoo => Layout::Kazoo,
            None => Layout::Native,
        }
    }

    fn open(&self, conn: Arc<dyn Conn>, path: &ZkPath) -> Result<Queue, Stop> {
        let queue = Queue::new(conn, path).with_layout(self.selected());
        Ok(match &self.curator {
            Some(lock_path) => queue.with_lock_path(target::literal(lock_path)?),
            None => queue,
        })
    }
}

pub(super) async fn run(context: &mut Context, command: QueueCommand) -> Result<(), Stop> {
    match command {
        QueueCommand::Put(args) => put(context.named("queue put"), args).await,
        QueueCommand::Ls(args) => ls(context.named("queue ls"), args).await,
        QueueCommand::Requeue(args) => requeue(context.named("queue requeue"), args).await,
        QueueCommand::Work(args) => work(context.named("queue work"), args).await,
    }
}

// --- put

async fn put(context: &mut Context, mut args: PutArgs) -> Result<(), Stop> {
    let path = target::literal(&args.path)?;
    let conn = match args.max_len {
        Some(_) => args.new_acl.wait_for_conn_below(context, &path, &mut args.timeout).await?,
        None => args.new_acl.conn_below(context, &path).await?,
    };
    let mut queue = args.layout.open(conn, &path)?;
    if let Some(max_len) = args.max_len {
        queue = queue.with_max_len(max_len as usize);
    }
    let max_bytes = context.max_node_size();
    if args.lines {
        let mut stored = Stored { path: &path, lines: 0, sent: 0 };
        put_lines(&queue, &args, max_bytes, &mut stored).await?;
        // All input is stored, so dropping `stored` must report nothing.
        stored.lines = 0;
        stored.sent = 0;
        return context.out.item(|| Item::new(&path));
    }
    let mut items: Vec<_> = args.items.drain(..).map(OsString::into_encoded_bytes).collect();
    if items.is_empty() {
        items.push("-".into());
    }
    for item in items.iter_mut().filter(|item| *item == b"-") {
        let data = Endpoint::Stream.read(max_bytes).await?;
        // The producer in a pipeline has probably failed.
        if data.is_empty() {
            let why = "standard input is empty; for an empty item, pass '' as an argument";
            return Err(Error::new("", &path, ErrorKind::BadData).with_detail(why).into());
        }
        *item = data.into();
    }
    args.store(&queue, items).await?;
    context.out.item(|| Item::new(&path))
}

/// Reports how far `--lines` has come, when an error or a signal stops it.
struct Stored<'a> {
    path: &'a ZkPath,
    /// The number of the last line that is confirmed.
    lines: usize,
    /// The number of the last line that may be stored.
    sent: usize,
}

impl Stored<'_> {
    /// Stores `batch`, which ends with line `last`.
    async fn store(
        &mut self,
        queue: &Queue,
        args: &PutArgs,
        batch: &mut Vec<Vec<u8>>,
        last: usize,
    ) -> Result<(), Error> {
        self.sent = last;
        let stored = args.store(queue, std::mem::take(batch)).await;
        match stored.as_ref().map_err(Error::kind) {
            Ok(()) => self.lines = last,
            Err(ErrorKind::OutcomeUnknown) => {}
            Err(_) => self.sent = self.lines,
        }
        stored
    }
}

impl Drop for Stored<'_> {
    fn drop(&mut self) {
        let path = display_name(self.path);
        let lines = self.lines;
        let sent = self.sent;
        if lines > 0 {
            print_message(format_args!("queue put {path}: the input is stored up to line {lines}"));
        }
        if sent > lines {
            let unknown =
                format!("of lines {} to {sent}, either all or none are stored", lines + 1);
            print_message(format_args!("queue put {path}: {unknown}"));
        }
    }
}

/// Stores the lines of standard input.
async fn put_lines(
    queue: &Queue,
    args: &PutArgs,
    max_bytes: usize,
    stored: &mut Stored<'_>,
) -> Result<(), Error> {
    let failed = |kind| Error::new("", "standard input", kind);
    // A batch would wait until there is room for all of it, while workers run out of items.
    let max_lines = if args.max_len.is_some() { 1 } else { MAX_BATCH_LINES };
    let mut input = BufReader::with_capacity(READ_BYTES, tokio::io::stdin());
    let mut batch = Vec::new();
    for number in 1.. {
        let mut line = Vec::new();
        // The room beyond the limit is for a mark and a line end.
        let mut limited = (&mut input).take(max_bytes as u64 + 5);
        let read = limited.read_until(b'\n', &mut line).await;
        if read.map_err(|err| failed(ErrorKind::Io).with_cause(err))? == 0 {
            break;
        }
        if number == 1 {
            let (mark, rest) = zkcells_text::split_mark(&line);
            if mark == Some(Mark::Utf16) {
                return Err(
                    failed(ErrorKind::BadData).with_detail("it is UTF-16; save it as UTF-8")
                );
            }
            line = rest.to_vec();
        }
        if line.pop_if(|last| *last == b'\n').is_some() {
            line.pop_if(|last| *last == b'\r');
        }
        if line.len() > max_bytes {
            let why = format!("line {number} has more than {max_bytes} bytes");
            return Err(failed(ErrorKind::TooLarge).with_detail(why));
        }
        // A long line gets a transaction of its own.
        let is_long = line.len() > READ_BYTES;
        if is_long {
            stored.store(queue, args, &mut batch, number - 1).await?;
        }
        batch.extend((!line.is_empty()).then_some(line));
        // The batch is also stored if no complete line is buffered, because the next one may take long, or never come.
        if is_long || batch.len() >= max_lines || !input.buffer().contains(&b'\n') {
            stored.store(queue, args, &mut batch, number).await?;
        }
    }
    Ok(())
}

impl PutArgs {
    /// Stores `items` in one transaction.
    async fn store(&self, queue: &Queue, items: Vec<Vec<u8>>) -> Result<(), Error> {
        if items.is_empty() {
            return Ok(());
        }
        let with_options = |data: Vec<u8>| {
            let item = self.priority.into_iter().fold(NewItem::new(data), NewItem::with_priority);
            self.delay.into_iter().fold(item, NewItem::with_delay)
        };
        let items: Vec<NewItem> = items.into_iter().map(with_options).collect();
        with_timeout(queue.put_all(items), self.max_len.and(self.timeout)).await
    }
}

// --- ls

async fn ls(context: &mut Context, args: LsArgs) -> Result<(), Stop> {
    let layout = args.layout.selected();
    let mut lists = Vec::new();
    for target in target::resolve(context, &PathArgs { force: false, paths: vec![args.path] }).await
    {
        let conn = context.conn.clone();
        let queue = args.layout.open(conn.clone(), &target.path)?;
        lists.push(async move {
            let listed = list(&*conn, &queue, &target.path, layout).await;
            (target, listed)
        });
    }
    let mut lists = stream::iter(lists).buffered(MAX_CONCURRENT_LISTS);
    let mut items = Vec::new();
    while let Some((target, listed)) = lists.next().await {
        match context.check(target.missing, listed) {
            Some(Listing::Items(listed)) => items.extend(listed),
            Some(Listing::NoQueue) => report_no_queue("queue ls", &target.path),
            None => {}
        }
    }
    for item in &items {
        context.out.item(|| json(item))?;
    }
    let rows: Vec<_> = items.iter().map(row).collect();
    let header = ["STATE", "PRIORITY", "ATTEMPTS", "BYTES", "TIME", "NODE"];
    table_with_header(&mut context.out, &header, &rows)
}

/// What an existing node holds.
enum Listing {
    Items(Vec<QueueItem>),
    /// It lacks the children of a queue. That is no error, because a queue gets them only when it is first used.
    NoQueue,
}

/// Lists the items of `queue`, whose node at `path` must exist.
async fn list(
    conn: &dyn Conn,
    queue: &Queue,
    path: &ZkPath,
    layout: Layout,
) -> Result<Listing, Error> {
    let items = queue.list().await?;
    if !items.is_empty() {
        return Ok(Listing::Items(items));
    }
    let names = conn.children(path).await?.names;
    let dirs = QueueDirs::new(path, layout, path);
    let is_queue = match layout {
        Layout::Curator => names.iter().all(|name| dirs.is_item(path, name)),
        _ => names.iter().any(|name| name == dirs.items.name()),
    };
    Ok(if is_queue { Listing::Items(items) } else { Listing::NoQueue })
}

fn report_no_queue(subcommand: &str, path: &ZkPath) {
    let path = display_name(path);
    print_message(format_args!(
        "{subcommand} {path}: this node is not a queue, or no client has used it as one yet"
    ));
}

/// Returns the name of the item's state, and when a delayed item is due, in milliseconds since 1970.
fn state(item: &QueueItem) -> (&'static str, Option<i64>) {
    match item.state {
        ItemState::Ready => ("ready", None),
        ItemState::Delayed(due) => {
            let due = due.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            ("delayed", Some(due.as_millis().try_into().unwrap_or(i64::MAX)))
        }
        ItemState::Claimed => ("claimed", None),
        ItemState::SetAside => ("set-aside", None),
        _ => ("unknown", None),
    }
}

fn json(item: &QueueItem) -> Item {
    let (state, due) = state(item);
    Item::new(&item.path)
        .with("name", &item.name)
        .with("state", state)
        .with("reason", item.reason.map(|reason| reason.to_string()))
        .with("due", due)
        .with("priority", item.priority)
        .with("attempts", item.attempts)
        .with("claim", item.claim.as_ref().map(ZkPath::as_str))
        .with("data_length", item.stat.data_length)
        .with("ctime", item.stat.ctime)
}

fn row(item: &QueueItem) -> Vec<String> {
    let (state, due) = state(item);
    let number = |number: Option<i64>| number.map_or("-".into(), |number| number.to_string());
    vec![
        state.to_owned(),
        number(item.priority),
        number(item.attempts.map(i64::from)),
        item.stat.data_length.to_string(),
        time(due.unwrap_or(item.stat.ctime), "%F %T"),
        display_name(&item.path),
    ]
}

// --- requeue

async fn requeue(context: &mut Context, args: RequeueArgs) -> Result<(), Stop> {
    let path = target::literal(&args.path)?;
    let queue = args.layout.open(args.new_acl.conn_below(context, &path).await?, &path)?;
    let mut items = match list(&*context.conn, &queue, &path, args.layout.selected()).await? {
        Listing::Items(items) => items,
        Listing::NoQueue => {
            report_no_queue("queue requeue", &path);
            Vec::new()
        }
    };
    items.retain(|item| item.state == ItemState::SetAside);
    if let Some(unknown) =
        args.items.iter().find(|name| !items.iter().any(|item| is_named(item, name)))
    {
        let why = format!("{} is not set aside; see zk queue ls", display_name(unknown));
        return Err(Error::new("", &path, ErrorKind::NoNode).with_detail(why).into());
    }
    items.retain(|item| args.all || args.items.iter().any(|name| is_named(item, name)));
    if items.is_empty() {
        print_message(format_args!("queue requeue {}: no item is set aside", display_name(&path)));
    }
    items.sort_by_key(|item| item.stat.czxid);
    for item in &items {
        match queue.requeue(item).await {
            // Another client has requeued or discarded it.
            Err(err) if err.kind() == ErrorKind::NoNode && item.path == err.path() => continue,
            requeued => requeued?,
        }
        context.out.item(|| Item::new(&item.path))?;
        context.out.line(display_name(&item.path))?;
        context.out.flush()?;
    }
    Ok(())
}

/// Whether `name` is the path or the name of a node that is set aside, or the name that the item had before.
fn is_named(item: &QueueItem, name: &str) -> bool {
    item.path == name
        || display_name(&item.path) == name
        || item.name == name
        || display_name(&item.name) == name
        || item.name.rsplit_once('-').is_some_and(|(before, _)| before == name)
}

// --- work

/// What a worker does after an item.
enum Next {
    /// The item was removed or set aside.
    Finished,
    /// The item is delivered again.
    Again,
    /// The command has reported a temporary failure, so the item is delivered again after a delay.
    Postponed,
    Exit(u8),
}

/// The items that `--until-empty` does not run again. Otherwise two slow jobs that exit with 75 would take turns
/// forever, because each is due when the other ends.
#[derive(Default)]
struct PostponedItems {
    /// The names of the items that were postponed since this worker last finished an item.
    names: HashSet<String>,
    /// When this worker began to pass over these items, unless a command has run since.
    passing_since: Option<Instant>,
}

async fn work(context: &mut Context, args: WorkArgs) -> Result<(), Stop> {
    let path = target::literal(&args.run.path)?;
    let conn = args.new_acl.conn_below(context, &path).await?;
    let queue = args.layout.open(conn, &path)?;
    let queue = args.max_attempts.into_iter().fold(queue, Queue::with_max_attempts);
    // The program is looked up before any claim. Otherwise a worker that lacks it, and is restarted again and again,
    // would delay all items.
    if let Some(program) = args.run.command.first()
        && let Err(err) = find_program(program)
    {
        context.exit_with(report_spawn_error(program, err));
        return Ok(());
    }
    // A wrong address fails here. Later outages are waited out.
    context.conn.exists(&path).await?;
    let mut signals = context.claim_signals().await?;
    let mut finished = 0;
    let mut postponed = PostponedItems::default();
    while args.count.is_none_or(|count| finished < count) {
        let claim = match between_jobs(&mut signals, next_claim(context, &queue, &args)).await {
            Ok(claim) => claim?,
            Err(signal) => {
                context.exit_with(signals::exit_code(signal));
                break;
            }
        };
        let Some(claim) = claim else { break };
        let name = claim.name().to_owned();
        if postponed.names.contains(&name) {
            // The delay grows until all these items are delayed at once. Only then does a take reach the less urgent
            // retries, or find that no item is ready.
            let passing = postponed.passing_since.get_or_insert_with(Instant::now).elapsed();
            let delay = args.retry_after.saturating_add(passing);
            print_if_transient(context, claim.postpone(delay).await)?;
            continue;
        }
        postponed.passing_since = None;
        match process(context, &path, &args, claim, &mut signals).await? {
            Next::Finished => {
                finished += 1;
                postponed.names.clear();
            }
            Next::Postponed if args.until_empty => _ = postponed.names.insert(name),
            Next::Again | Next::Postponed => {}
            Next::Exit(code) => {
                context.exit_with(code);
                break;
            }
        }
    }
    Ok(())
}

/// Claims the next item, however long servers are down. `None` if `--until-empty` is reached.
async fn next_claim(
    context: &Context,
    queue: &Queue,
    args: &WorkArgs,
) -> Result<Option<Claim>, Error> {
    loop {
        let taken =
            if args.until_empty { queue.try_take().await } else { queue.take().await.map(Some) };
        match taken {
            Err(err) if err.is_transient() => context.print(err),
            taken => return taken,
        }
        sleep(OUTAGE_PAUSE).await;
    }
}

/// Runs the command for the item of `claim`, and removes the item, sets it aside or gives it back.
async fn process(
    context: &mut Context,
    path: &ZkPath,
    args: &WorkArgs,
    claim: Claim,
    signals: &mut Signals,
) -> Result<Next, Error> {
    let environment = vec![
        ("ZK_QUEUE_PATH", display_name(path)),
        ("ZK_ITEM", display_name(claim.name())),
        ("ZK_ATTEMPT", claim.attempt().map(|attempt| attempt.to_string()).unwrap_or_default()),
    ];
    let input = input_file(claim.data()).map_err(|err| guarded::start_error(path, err))?;
    let job = JobSpec { args: &args.run, environment, input: Some(input) };
    let Ended { code, lost, mut signal } =
        guarded::supervise(context, claim.path(), &claim, job, signals).await?;
    // A signal to the process group can end the job before this process has noticed that signal.
    if signal.is_none() {
        signal = signals::arrived_stop_signal().await?;
    }
    let name = display_name(claim.name());
    let report = |consequence: &str| {
        let path = display_name(path);
        print_message(format_args!("queue work {path}: {name}: exit code {code}; {consequence}"));
    };
    let last_attempt = claim.attempt().filter(|n| args.max_attempts.is_some_and(|max| *n >= max));
    let done = if lost.is_some() {
        claim.release().await;
        Ok(Next::Again)
    } else if signal.is_some() {
        // Even the code 0 proves nothing, because a trap can exit with it halfway through the work.
        report("zk was asked to stop, so the item is given back");
        give_back_before_exit(context, claim, Duration::ZERO).await;
        Ok(Next::Again)
    } else if code == 0 {
        claim.ack().await.map(|()| Next::Finished)
    } else if code == NOT_EXECUTABLE || code == NOT_FOUND {
        report("the command could not be run, so this worker stops");
        give_back_before_exit(context, claim, NOT_RUN_DELAY).await;
        Ok(Next::Exit(code))
    } else if code == TEMPORARY_FAILURE && claim.attempt().is_some() {
        let postponed = claim.postpone(args.retry_after).await;
        if postponed.is_ok() {
            report(&format!("postponed by {}", humantime::format_duration(args.retry_after)));
        }
        postponed.map(|()| Next::Postponed)
    } else if let Some(attempts) = last_attempt {
        let set_aside = claim.set_aside().await;
        if set_aside.is_ok() {
            report(&format!("set aside after {}", counted(attempts as usize, "attempt")));
            context.count_difference();
        }
        set_aside.map(|()| Next::Finished)
    } else {
        report(&format!("retrying in {}", humantime::format_duration(args.retry_after)));
        tokio::select! {
            () = sleep(args.retry_after) => {}
            received = signals.recv() => signal = Some(received),
        }
        claim.release().await;
        Ok(Next::Again)
    };
    let next = print_if_transient(context, done)?.unwrap_or(Next::Again);
    Ok(signal.map_or(next, |signal| Next::Exit(signals::exit_code(signal))))
}

/// Gives the item back without using an attempt, if its layout counts them. An error does not change the exit code.
async fn give_back_before_exit(context: &Context, claim: Claim, delay: Duration) {
    if claim.attempt().is_none() {
        claim.release().await;
    } else if let Err(err) = claim.postpone(delay).await {
        context.print(err);
    }
}

/// Prints a transient error, and returns `None` for it, so that the worker continues.
fn print_if_transient<T>(context: &Context, result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(err) if err.is_transient() => {
            context.print(err);
            Ok(None)
        }
        result => result.map(Some),
    }
}
