//! `zk member`: gates for restarts, and rolling restarts.
//!
//! A *gate* checks that the ensemble can spare a member, or that the member has rejoined. Its approval is a [`Permit`].
//! Between the two checks the member is *reserved*, so that no other member gets an approval to stop.

use std::ffi::OsString;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::{Child, Command};
use zkcells_data::inspect::item::Item;
use zkcells_ops::{
    Check, GateOptions, MemberError, MemberStatus, Permit, RollingRestart, Target, release,
    reserve_stop, wait_for,
};

use crate::child::cells::give_cells;
use crate::context::Context;
use crate::exit::{FAILED, NOT_ACQUIRED, Stop};
use crate::input::ensembles::{ProbeArgs, cells_named, check_names, target_of};
use crate::sys::command::resolve;
use crate::term::health::by_reason;
use crate::term::names::shell_quoted;
use crate::term::output::print_message;
use crate::term::prompt;

/// How long a member may take to restart and catch up, without `--timeout`.
const DEFAULT_WAIT: Duration = Duration::from_secs(300);

/// The subcommands of `zk member`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum MemberCommand {
    /// Reserve a member for a stop, if the others can spare it
    #[command(after_help = "\
Exits with 0, and reserves the member, only if all other voters are caught up and voting, and no
member is reserved yet. Every further can-stop then fails, until \"zk member wait\" or
\"zk member release\" clears the reservation. Exits with 5 if the member cannot be spared.
To keep trying, pass --timeout.

Like wait and restart, can-stop needs mntr in 4lw.commands.whitelist, or --admin-port.
If the members show no digests, zk compares their trees. Pass credentials that can read every
node, because an unreadable node fails the check unless digests are known to be on.

zk prints what it could not check. For the leader, that always includes next-election and
disk-full.

Limits:
  - A member that is already down may be stopped.
  - zk refuses to stop a member after frequent elections.
  - With leaderServes=no, only the leader may stop.
  - zk must reach each other voter at an address of its own, not through a load balancer.
  - Servers show digests only through hash or the admin server, and only for every 128th
    transaction.

Example:
  zk member can-stop --cell nyc 2 &&
    ssh zk2 systemctl restart zookeeper &&
    zk member wait --cell nyc 2")]
    CanStop {
        /// The member: its id, its address, or its host
        member: String,
        #[command(flatten)]
        gate: GateArgs,
    },
    /// Wait until a member has restarted, is caught up and votes; then clear its reservation
    #[command(after_help = "\
Exits with 5 if that takes longer than --timeout, by default 5m. The reservation then stays.
If the member is not reserved, zk does not check that it has restarted.

Example:
  zk member wait --cell nyc --timeout 10m 2")]
    Wait {
        /// The member: its id, its address, or its host
        member: String,
        #[command(flatten)]
        gate: GateArgs,
    },
    /// Clear the reservation of a member that will not be stopped after all
    #[command(after_help = "\
Example:
  zk member release --cell nyc 2")]
    Release {
        /// The member: its id, its address, or its host
        member: String,
        #[command(flatten)]
        ensemble: EnsembleArgs,
    },
    /// Restart the members one at a time, the leader last
    #[command(after_help = "\
COMMAND must stop and start one member. In its arguments, {id}, {host} and {address} stand for
that member; they are also in $ZK_MEMBER_ID, $ZK_MEMBER_HOST and $ZK_MEMBER_ADDRESS.

Each member must pass the checks of \"can-stop\" and \"wait\". The restart stops at the first problem,
with the exit code 5, or with 1 if COMMAND fails. --timeout, by default 5m, limits COMMAND
and the wait after it.

Example:
  zk member restart --cell nyc -- ssh {host} sudo systemctl restart zookeeper")]
    Restart(RestartArgs),
}

/// The ensemble that a subcommand is about.
#[derive(Debug, clap::Args)]
pub(crate) struct EnsembleArgs {
    /// The cell; required if there are several
    #[arg(long, value_name = "CELL")]
    cell: Option<String>,
}

/// The options of the gate.
#[derive(Debug, clap::Args)]
pub(crate) struct GateArgs {
    #[command(flatten)]
    ensemble: EnsembleArgs,
    /// Proceed as long as a majority remains, even if the ensemble could not survive another failure
    #[arg(long)]
    allow_degraded: bool,
    /// Refuse if anything cannot be checked, unless --skip names that check
    #[arg(long)]
    strict: bool,
    /// Leave out these checks of zk doctor, such as next-election; their findings are ignored, too
    #[arg(long, value_name = "CHECK", value_delimiter = ',', value_parser = check_names(), hide_possible_values = true)]
    skip: Vec<Check>,
    #[command(flatten)]
    probe: ProbeArgs,
}

/// The arguments of `zk member restart`.
#[derive(Debug, clap::Args)]
pub(crate) struct RestartArgs {
    /// Restart only these members: ids, addresses, or hosts
    #[arg(long, value_name = "MEMBER", value_delimiter = ',')]
    only: Vec<String>,
    /// Apply the plan without asking
    #[arg(short, long)]
    yes: bool,
    /// Only print the plan
    #[arg(short = 'n', long, conflicts_with = "yes")]
    dry_run: bool,
    #[command(flatten)]
    gate: GateArgs,
    /// The command that restarts one member
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl EnsembleArgs {
    fn target(&self, context: &Context) -> Result<Target, Stop> {
        let [cell] = &cells_named(context, self.cell.as_slice())?[..] else {
            let why = "name one cell with --cell, or one ensemble with --server";
            return Err(Stop::usage("", why));
        };
        Ok(target_of(context, cell)?)
    }
}

impl GateArgs {
    fn open(&self, context: &Context) -> Result<(Target, GateOptions), Stop> {
        let mut options = GateOptions::default();
        options.checks = self.probe.options(context);
        options.checks.skipped = self.skip.clone();
        options.allows_degraded = self.allow_degraded;
        options.is_strict = self.strict;
        options.on_message = |text| print_message(text);
        Ok((self.ensemble.target(context)?, options))
    }
}

impl RestartArgs {
    /// Returns whether the plan is to be applied.
    async fn confirm(&self, context: &mut Context) -> Result<bool, Stop> {
        context.out.flush()?;
        if self.dry_run || self.yes {
            return Ok(self.yes);
        }
        prompt::confirm_plan("apply this plan?", None).await?;
        Ok(true)
    }
}

/// Why a subcommand has stopped early.
enum Halt {
    Member(MemberError),
    Other(Stop),
}

impl From<MemberError> for Halt {
    fn from(err: MemberError) -> Self {
        Halt::Member(err)
    }
}

impl From<Stop> for Halt {
    fn from(stop: Stop) -> Self {
        Halt::Other(stop)
    }
}

pub(super) async fn run(context: &mut Context, command: MemberCommand) -> Result<(), Stop> {
    let (code, why) = match dispatch(context, command).await {
        Ok(()) => return Ok(()),
        Err(Halt::Other(stop)) => return Err(stop),
        Err(Halt::Member(MemberError::Failed(err))) => return Err(err.into()),
        Err(Halt::Member(MemberError::Unsafe(why))) => (NOT_ACQUIRED, format!("refused: {why}")),
        Err(Halt::Member(MemberError::NotReady(why))) => (NOT_ACQUIRED, why),
        Err(Halt::Member(err)) => (FAILED, err.to_string()),
    };
    context.exit_with(code);
    context.out.item(|| Item::default().with("event", "refused").with("reason", &why))?;
    context.out.flush()?;
    print_message(format!("{}: {why}", context.subcommand()));
    Ok(())
}

async fn dispatch(context: &mut Context, command: MemberCommand) -> Result<(), Halt> {
    let wait = context.wait_limit;
    match command {
        MemberCommand::CanStop { member, gate } => {
            let (target, options) = gate.open(context.named("member can-stop"))?;
            let permit = reserve_stop(&target, &member, wait.unwrap_or_default(), &options).await?;
            print_new_notes(&permit, &mut Vec::new());
            let others = if permit.is_degraded { "a majority is" } else { "the others are" };
            let state = if has_compared_trees(&permit, &options) {
                "in sync now"
            } else {
                "caught up, but not all trees were compared"
            };
            let text = format!("is reserved; {others} {state}");
            Ok(print_step(context, "reserved", &permit, &text)?)
        }
        MemberCommand::Wait { member, gate } => {
            let (target, options) = gate.open(context.named("member wait"))?;
            let permit = wait_for(&target, &member, wait.unwrap_or(DEFAULT_WAIT), &options).await?;
            print_new_notes(&permit, &mut Vec::new());
            Ok(print_step(context, "rejoined", &permit, "is caught up")?)
        }
        MemberCommand::Release { member, ensemble } => {
            let target = ensemble.target(context.named("member release"))?;
            let (id, was_reserved) = release(&target, &member, &GateOptions::default()).await?;
            context.out.item(|| {
                Item::default()
                    .with("event", "released")
                    .with("id", id)
                    .with("was_reserved", was_reserved)
            })?;
            Ok(context.out.line(format!(
                "member {id} {}",
                if was_reserved { "is no longer reserved" } else { "was not reserved" }
            ))?)
        }
        MemberCommand::Restart(args) => {
            restart(context.named("member restart"), &args, wait.unwrap_or(DEFAULT_WAIT)).await
        }
    }
}

fn has_compared_trees(permit: &Permit, options: &GateOptions) -> bool {
    !options.checks.skipped.contains(&Check::TreesDiffer)
        && permit.unchecked.iter().all(|it| it.check != Check::TreesDiffer)
}

fn print_step(context: &mut Context, event: &str, permit: &Permit, text: &str) -> Result<(), Stop> {
    context.out.item(|| {
        Item::default()
            .with("event", event)
            .with("member", &permit.member)
            .with("unchecked", &permit.unchecked)
            .with("notes", &permit.notes)
    })?;
    context.out.line(format!("{} {text}", permit.member))?;
    context.out.flush()
}

async fn restart(context: &mut Context, args: &RestartArgs, wait: Duration) -> Result<(), Halt> {
    let (target, options) = args.gate.open(context)?;
    let mut restart = RollingRestart::plan(&target, &args.only, &options).await?;
    context
        .out
        .item(|| Item::default().with("event", "plan").with("members", restart.remaining()))?;
    for member in restart.remaining() {
        let role = member.role.map(|role| format!(", {role}")).unwrap_or_default();
        let words = words_for(&args.command, member);
        let words: Vec<_> = words.iter().map(|word| shell_quoted(word.to_string_lossy())).collect();
        context.out.line(format!("plan: restart {member}{role}: {}", words.join(" ")))?;
    }
    if !args.confirm(context).await? {
        return Ok(());
    }
    let mut progress = RestartProgress { reserved: None, remaining: Vec::new() };
    let mut noted = Vec::new();
    loop {
        progress.remaining = restart.remaining().iter().filter_map(|it| it.id).collect();
        if let Some(member) = restart.remaining().first() {
            context.out.line(format!("checking that the others can spare {member}"))?;
            context.out.flush()?;
        }
        let Some(permit) = restart.next().await? else { return Ok(()) };
        progress.reserved = Some(permit.id);
        print_new_notes(&permit, &mut noted);
        print_step(context, "restarting", &permit, "is being restarted")?;
        let child = match spawn(&args.command, &permit.member) {
            Ok(child) => child,
            Err(why) => {
                release(&target, &permit.id.to_string(), &options).await?;
                progress.reserved = None;
                return Err(MemberError::Invalid(why).into());
            }
        };
        finish(child, wait).await.map_err(MemberError::Invalid)?;
        let rejoined = restart.rejoined(&permit, wait).await?;
        progress.reserved = None;
        print_new_notes(&rejoined, &mut noted);
        print_step(context, "rejoined", &rejoined, "is caught up")?;
    }
}

/// Prints how to continue if it is dropped before the last member has rejoined, as after an error or a signal.
struct RestartProgress {
    reserved: Option<u64>,
    remaining: Vec<u64>,
}

impl Drop for RestartProgress {
    fn drop(&mut self) {
        if self.remaining.is_empty() {
            return;
        }
        let ids: Vec<_> = self.remaining.iter().map(u64::to_string).collect();
        let reserved = self.reserved.map(|id| {
            format!("member {id} stays reserved until \"zk member wait {id}\" or \"zk member release {id}\"; after that, ")
        });
        print_message(format!(
            "the restart is incomplete; {}continue with --only {}",
            reserved.unwrap_or_default(),
            ids.join(",")
        ));
    }
}

fn print_new_notes(permit: &Permit, noted: &mut Vec<String>) {
    let groups = by_reason(&permit.unchecked).into_iter();
    let unchecked = groups.map(|(checks, reason)| format!("unchecked: {checks}: {reason}"));
    for note in unchecked.chain(permit.notes.clone()) {
        if !noted.contains(&note) {
            print_message(&note);
            noted.push(note);
        }
    }
}

/// Returns the placeholder, the variable and the value of each thing that a command learns about `member`.
fn values_of(member: &MemberStatus) -> [(&'static str, &'static str, String); 3] {
    [
        ("{id}", "ZK_MEMBER_ID", member.id.unwrap_or_default().to_string()),
        ("{host}", "ZK_MEMBER_HOST", member.host().unwrap_or_default().into()),
        ("{address}", "ZK_MEMBER_ADDRESS", member.address.clone().unwrap_or_default()),
    ]
}

fn words_for(command: &[OsString], member: &MemberStatus) -> Vec<OsString> {
    let values = values_of(member);
    let fill = |text: &str| {
        values.iter().fold(text.to_string(), |text, (mark, _, value)| text.replace(mark, value))
    };
    command
        .iter()
        .map(|word| word.to_str().map_or_else(|| word.clone(), |text| fill(text).into()))
        .collect()
}

/// Starts the operator's command for `member`. Its output goes to stderr.
fn spawn(command: &[OsString], member: &MemberStatus) -> Result<Child, String> {
    let mut words = words_for(command, member).into_iter();
    let program = words.next().unwrap_or_default();
    let mut child = Command::new(resolve(&program));
    give_cells(child.as_std_mut());
    child.args(words).envs(values_of(member).map(|(_, variable, value)| (variable, value)));
    child.stdout(Stdio::from(std::io::stderr()));
    child.spawn().map_err(|err| format!("{} cannot be run: {err}", program.to_string_lossy()))
}

async fn finish(mut child: Child, wait: Duration) -> Result<(), String> {
    match tokio::time::timeout(wait, child.wait()).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(format!("the command failed with {status}")),
        Ok(Err(err)) => Err(format!("cannot wait for the command: {err}")),
        // Killing it could leave the member stopped.
        Err(_) => Err(format!(
            "the command has not exited after {}, and was left running",
            humantime::format_duration(wait)
        )),
    }
}
