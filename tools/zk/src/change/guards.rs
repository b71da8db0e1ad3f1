//! The options that allow a copy whose source is inconsistent, whose counters take many writes, or that opens data.
//!
//! A copy keeps sequence counters and some data versions, because applications rely on them never going back. ZooKeeper
//! cannot set them, so the copy raises them with repeated writes, called *steps*.
//!
//! A [`Cut`] is a tree as it was at one zxid in each cell, although it was read while clients wrote to it.

use std::time::Duration;

use indicatif::DecimalBytes;
use zkcells::{Error, ErrorKind, ZkPath};
use zkcells_change::SyncOptions;
use zkcells_change::access::{Exposure, Opened};
use zkcells_change::copy::needs_source_acls;
use zkcells_change::new_acls::ADVICE;
use zkcells_change::rules::AclOrigin;
use zkcells_data::archive::{Cut, CutOptions};
use zkcells_data::sources::{Consistency, Source};

use crate::input::location::Location;
use crate::term::names::display_name;
use crate::term::output::print_message;
use crate::term::progress::Progress;

/// The most steps of counters and versions that a copy writes, unless the user allows more.
const DEFAULT_MAX_STEPS: u64 = 1_000_000;
/// What one step of a sequence counter cost a ZooKeeper server, as measured over 200,000 steps.
const STEP_CPU: Duration = Duration::from_micros(28);
const STEP_LOG_BYTES: u64 = 95;
/// The most cells whose zxids a message lists.
const MAX_NAMED_ZXIDS: usize = 5;

/// The options that allow a copy that would otherwise be refused.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct GuardArgs {
    /// Copy a tree even if it could not be read consistently, as of one zxid
    #[arg(long)]
    allow_inconsistent: bool,
    #[command(flatten)]
    pub(super) steps: StepArgs,
    #[command(flatten)]
    pub(crate) public: PublicArgs,
}

/// The option that lets a copy open data to other clients.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct PublicArgs {
    /// Allow other clients to gain access: to a protected node, to protected data, or below a protected parent
    #[arg(long)]
    allow_public: bool,
}

impl PublicArgs {
    /// Returns where the ACLs of the copy come from.
    pub(crate) fn origin(self) -> AclOrigin {
        if self.allow_public { AclOrigin::Requested } else { AclOrigin::Copied }
    }
}

/// What a change copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CopyKind {
    #[default]
    Nothing,
    /// Nodes without their descendants.
    Nodes,
    Trees,
    /// Deleted nodes from a server's logs, which can have only their old ACLs.
    Deleted,
    /// Whatever a saved plan has.
    Saved,
}

impl CopyKind {
    /// Returns how to go on after the refusal of `exposure`. No way leads through an ACL that is more open.
    pub(crate) fn advice(self, exposure: &Exposure) -> &'static str {
        match (self, exposure.opened) {
            (CopyKind::Nothing, _) => ADVICE,
            (CopyKind::Saved, _) => "make the plan again",
            (CopyKind::Deleted, _) => {
                "to give the nodes another ACL, restore them with --at, --only, --keep, --no-acl and --acl; \
                 or accept that with --allow-public"
            }
            (_, Opened::ExistingNode) => {
                "leave it out with --exclude, keep its ACL with --no-acl, or accept that with --allow-public"
            }
            (_, Opened::CopiedData) => {
                "state the ACL of new nodes with --acl, restrict an existing one with zk acl set, \
                 or accept that with --allow-public"
            }
            (CopyKind::Nodes, Opened::NewCopy) => {
                "add --allow-public to accept that, or --no-acl to let it inherit an ACL"
            }
            // With `--no-acl` alone, the private nodes of a tree would get the ACL of the parent, too.
            (_, Opened::NewCopy | Opened::NewNode) => {
                "state the ACL of the new nodes with --no-acl --acl ENTRIES, or accept that with --allow-public"
            }
        }
    }
}

/// The option that limits the writes for counters and versions.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct StepArgs {
    /// The maximum number of writes for raising sequence counters and versions, which rise by one per write
    #[arg(long, value_name = "N", default_value_t = DEFAULT_MAX_STEPS)]
    max_steps: u64,
}

impl GuardArgs {
    /// Reads `source` as a cut, and counts its nodes in `progress`.
    ///
    /// Without `--allow-inconsistent`, it fails if each read was interrupted, or if the cut is inconsistent and this is
    /// not a dry run.
    pub(crate) async fn cut<'a>(
        self,
        source: &'a Location,
        options: &SyncOptions,
        progress: Progress,
    ) -> Result<Cut<'a>, Error> {
        let cut_options = CutOptions { no_acl: !needs_source_acls(options), base: None };
        let cut = Cut::take(source, cut_options, || progress.add(1)).await?;
        drop(progress);
        if cut.is_interrupted() && !self.allow_inconsistent {
            let err = Error::new("", cut.scope().top(), ErrorKind::ConnectionLoss);
            return Err(err.with_detail(
                "each read of the source was interrupted; nothing was changed; run the command again",
            ));
        }
        self.check_consistency(&cut, options).map(|()| cut)
    }

    /// Fails if `source` is inconsistent, unless this is a dry run or the user allows it.
    pub(crate) fn check_consistency(
        self,
        source: &dyn Source,
        options: &SyncOptions,
    ) -> Result<(), Error> {
        let Consistency::Inconsistent(why) = source.consistency() else { return Ok(()) };
        if self.allow_inconsistent {
            print_message(format!("the source is inconsistent: {why}"));
        } else if options.dry_run {
            print_message(format!(
                "the source is inconsistent: {why}; a copy needs --allow-inconsistent"
            ));
        } else {
            let err = Error::new("", source.scope().top(), ErrorKind::BadData);
            return Err(err.with_detail(format!(
                "the source is inconsistent: {why}; nothing was changed; add --allow-inconsistent to copy it anyway"
            )));
        }
        Ok(())
    }
}

impl StepArgs {
    /// Fails if the copy to `target` has too many `steps`. A dry run states their cost instead.
    pub(crate) fn check(
        self,
        steps: u64,
        target: &ZkPath,
        options: &SyncOptions,
    ) -> Result<(), Error> {
        if steps > self.max_steps {
            if !options.dry_run {
                let why = format!("{}; nothing was changed; {}", cost(steps), advice_for(steps));
                return Err(Error::new("", target, ErrorKind::TooLarge).with_detail(why));
            }
            print_message(format!("{}; {}", cost(steps), advice_for(steps)));
        } else if options.dry_run && steps > 0 {
            print_message(cost(steps));
        }
        Ok(())
    }
}

fn cost(steps: u64) -> String {
    let cpu = Duration::from_micros((STEP_CPU.as_micros() as u64).saturating_mul(steps));
    let cpu = match cpu.as_secs() {
        0 => "less than 1s".into(),
        seconds => format!("about {}", humantime::format_duration(Duration::from_secs(seconds))),
    };
    let log = DecimalBytes(steps.saturating_mul(STEP_LOG_BYTES));
    format!(
        "steps of counters and versions: {steps}, which cost each server {cpu} of CPU time and about {log} of log"
    )
}

fn advice_for(steps: u64) -> String {
    format!(
        "zk restore --data-dir sets them at no cost on new servers; or allow the steps with --max-steps {steps}"
    )
}

/// Returns the zxids of a cut for a message, with their roots if there are several.
pub(crate) fn zxids_text(zxids: &[(ZkPath, i64)]) -> String {
    if zxids.len() > MAX_NAMED_ZXIDS {
        return format!("one zxid in each of {} cells", zxids.len());
    }
    let texts = zxids.iter().map(|(root, zxid)| match zxids.len() {
        1 => format!("{zxid:#x}"),
        _ => format!("{zxid:#x} in {}", display_name(root)),
    });
    format!("zxid {}", texts.collect::<Vec<_>>().join(", "))
}
