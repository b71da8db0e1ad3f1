//! `zk dns`: lists, edits, resolves and registers service records; see `naming`.

use std::ffi::OsString;
use std::process::Command;
use std::time::Duration;

use zkcells::naming::{self, Service, ServiceEntry};
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, ZkPath};
use zkcells_change::Depth;
use zkcells_change::executor::Consent;
use zkcells_change::rollout::{Edit, read_with_acl};
use zkcells_data::inspect::item::Item;

use crate::change::data::{self, PutRules};
use crate::change::targets::{self, LastName};
use crate::change::{ChangeKind, JsonArgs, NewAclArgs, PlanArgs, Planner};
use crate::child::cells::give_cells;
use crate::child::job::{Awaited, Job};
use crate::child::supervisor::report_spawn_error;
use crate::context::{Context, Missing};
use crate::exit::Stop;
use crate::input::target::{self, NodeTarget, PathArgs};
use crate::sys::command;
use crate::term::names::display_name;
use crate::term::output::{table, table_with_header};

/// The subcommands of `zk dns`.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "\
Each DNS name is a node whose data lists its entries. In a zone at /zk/nyc/zkns,
the name api.web is the node /zk/nyc/zkns/web/api.

An ENTRY is a host name or IP address, followed by comma-separated ports and other
properties:

  10.0.0.1
  web1.example,_http=8080,_admin=9090
  web2.example,_http=8080,priority=1,weight=5,ttl=60
  10.0.0.2,txt=spare

A host name may be served as a CNAME, so it cannot have txt.

`zk gateway --dns` and `zk pdns` answer DNS queries for these names.")]
pub(crate) enum DnsCommand {
    /// List the names below nodes, with their entries
    #[command(after_help = "\
Example:
  zk dns ls /zk/nyc/zkns")]
    Ls(PathArgs),
    /// Print the entries of names
    #[command(after_help = "\
Example:
  zk dns get /zk/nyc/zkns/api")]
    Get(PathArgs),
    /// Replace the entries of a name, creating it if necessary
    #[command(after_help = "\
Example:
  zk dns set /zk/nyc/zkns/api web1.example,_http=8080 web2.example,_http=8080")]
    Set {
        /// The name's node; wildcards are allowed
        #[arg(value_name = "PATH")]
        path: String,
        /// The new entries
        #[arg(value_name = "ENTRY", required = true, value_parser = parse_entry)]
        entries: Vec<ServiceEntry>,
        #[command(flatten)]
        new_acl: NewAclArgs,
        #[command(flatten)]
        plan: PlanArgs,
    },
    /// Delete names
    #[command(after_help = "\
Nodes that have children, or whose data is not a DNS name record, are refused.
zk undo restores deleted names.

Example:
  zk dns rm /zk/nyc/zkns/api")]
    Rm {
        #[command(flatten)]
        nodes: PathArgs,
        #[command(flatten)]
        plan: PlanArgs,
    },
    /// Print the addresses of a service, in the order in which a client tries them
    #[command(after_help = "\
Example:
  zk dns lookup /zk/nyc/zkns/api:_http")]
    Lookup {
        /// The name's node, optionally followed by a colon and a port name: /zk/nyc/zkns/api:_http
        #[arg(value_name = "PATH[:_PORT]")]
        path: String,
    },
    /// Register an entry under a name while a command runs
    #[command(after_help = "\
Example:
  zk dns register /zk/nyc/zkns/api web1.example,_http=8080 -- ./api")]
    Register(RegisterArgs),
}

/// The arguments of `zk dns register`.
#[derive(Debug, clap::Args)]
pub(crate) struct RegisterArgs {
    /// The name's node
    path: String,
    /// The entry to register
    #[arg(value_parser = parse_entry)]
    entry: ServiceEntry,
    #[command(flatten)]
    new_acl: NewAclArgs,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Parses an ENTRY argument.
fn parse_entry(text: &str) -> Result<ServiceEntry, String> {
    let mut parts = text.split(',');
    let host = parts.next().unwrap_or_default();
    let mut entry = match host.parse() {
        Ok(ip) => ServiceEntry::address(ip),
        Err(_) => ServiceEntry::host(host),
    };
    for part in parts {
        let (key, value) = part.split_once('=').ok_or("expected NAME=VALUE after the comma")?;
        let number =
            || value.parse::<u16>().map_err(|_| format!("{key}: expected a number up to 65535"));
        match key {
            "priority" => entry.priority = number()?,
            "weight" => entry.weight = number()?,
            "ttl" => entry.ttl = Some(value.parse().map_err(|_| "ttl: expected seconds")?),
            "txt" => entry.txt.push(value.into()),
            port if port.starts_with('_') => drop(entry.ports.insert(port.into(), number()?)),
            _ => {
                return Err(format!("unknown property {key:?}; ports begin with _, such as _http"));
            }
        }
    }
    check_servable(std::slice::from_ref(&entry))?;
    Ok(entry)
}

/// Fails if DNS cannot serve the `entries` of one node as they are written.
fn check_servable(entries: &[ServiceEntry]) -> Result<(), &'static str> {
    let priority = entries.iter().map(|it| it.priority).min();
    let mut preferred = entries.iter().filter(|it| Some(it.priority) == priority);
    let is_alias = preferred.clone().all(|it| it.ipv4.is_none() && it.ipv6.is_none())
        && preferred.any(|it| !it.host.is_empty());
    if is_alias && entries.iter().any(|it| !it.txt.is_empty()) {
        return Err(
            "a host name is served as a CNAME, which cannot have a txt record; use an IP address",
        );
    }
    Ok(())
}

pub(super) async fn run(context: &mut Context, subcommand: DnsCommand) -> Result<(), Stop> {
    match subcommand {
        DnsCommand::Ls(nodes) => {
            for target in target::resolve(context, &nodes).await {
                let below = zkcells::tree::walk(&*context.conn, &target.path).await;
                let Some(below) = context.check(target.missing, below) else { continue };
                for path in below {
                    // A registration may have ended since the walk.
                    print_entries(context, &path, Missing::Ignore, PathColumn::Shown).await?;
                }
            }
            Ok(())
        }
        DnsCommand::Get(nodes) => {
            for target in target::resolve(context, &nodes).await {
                print_entries(context, &target.path, target.missing, PathColumn::Hidden).await?;
            }
            Ok(())
        }
        DnsCommand::Set { path, entries, new_acl, plan } => {
            set(context, &path, entries, &new_acl, &plan).await
        }
        DnsCommand::Rm { nodes, plan } => remove(context, &nodes, &plan).await,
        DnsCommand::Lookup { path } => lookup(context, &path).await,
        DnsCommand::Register(args) => register(context, args).await,
    }
}

async fn lookup(context: &mut Context, text: &str) -> Result<(), Stop> {
    let path = target::literal(text)?;
    let targets = naming::lookup(&*context.conn, path.as_str()).await?;
    let mut rows = Vec::new();
    for target in targets {
        context.out.item(|| {
            let port = (target.port > 0).then_some(target.port);
            Item::default()
                .with("host", &target.host)
                .with("port", port)
                .with("priority", target.priority)
                .with("weight", target.weight)
        })?;
        rows.push(vec![match target.port {
            0 => target.host,
            port if target.host.contains(':') => format!("[{}]:{port}", target.host),
            port => format!("{}:{port}", target.host),
        }]);
    }
    table(&mut context.out, &rows)
}

async fn set(
    context: &mut Context,
    path: &str,
    entries: Vec<ServiceEntry>,
    new_acl: &NewAclArgs,
    plan: &PlanArgs,
) -> Result<(), Stop> {
    check_servable(&entries)
        .map_err(|why| Error::new("", path, ErrorKind::BadData).with_detail(why))?;
    let text = Service::from(entries).to_json();
    let (_, bad) = Service::parse(text.as_bytes());
    if !bad.is_empty() {
        return Err(Error::new("", path, ErrorKind::BadData).with_detail(bad.join("; ")).into());
    }
    let conn = context.conn.clone();
    let matches = targets::nodes_of(context, &*conn, path, LastName::MayMatch).await?;
    let rules = PutRules::new(JsonArgs::default());
    // A wildcard easily matches nodes that are not names.
    let consent = Consent { always_asks: matches.is_pattern, ..Consent::default() };
    let kind = ChangeKind { stated_acl: new_acl.parse()?, consent, ..ChangeKind::of(path) };
    let planner = Planner::new(context, conn, plan, kind);
    data::put_to_matches(context, planner, matches, data::Value::Typed(text.into()), rules).await
}

async fn remove(context: &mut Context, nodes: &PathArgs, plan: &PlanArgs) -> Result<(), Stop> {
    let (targets, failures) = target::resolve_all(context, nodes).await;
    let conn = context.conn.clone();
    let mut planner =
        Planner::new(context, conn.clone(), plan, ChangeKind::of(nodes.paths.join(" ")));
    failures.into_iter().for_each(|err| planner.fail(err));
    planner.set_deleted(nodes).await;
    while planner.needs_attempt() {
        let reads = targets.iter().map(|name| (name.path.clone(), plan_name_removal(&*conn, name)));
        planner.add_all(reads.collect(), Depth::Node).await;
        planner.execute(context).await?;
    }
    Ok(())
}

/// Returns the edit that deletes `name`. Fails if its node holds something else, which a wildcard easily matches.
async fn plan_name_removal(conn: &dyn Conn, name: &NodeTarget) -> Result<Vec<Edit>, Error> {
    let node = match read_with_acl(conn, &name.path).await {
        Err(err) if name.missing.ignores(&err) => return Ok(Vec::new()),
        node => node?,
    };
    let refusal = |kind, why| Err(Error::new("", &node.path, kind).with_detail(why));
    let (service, bad) = Service::parse(&node.data);
    if service.entries.is_empty() && !bad.is_empty() {
        return refusal(ErrorKind::BadData, "it is not a name; zk rm deletes any node");
    }
    if node.stat.num_children > 0 {
        return refusal(ErrorKind::NotEmpty, "it has names or registered entries below it");
    }
    Ok(vec![Edit::Delete(node)])
}

/// Whether each row starts with the path of its name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PathColumn {
    Shown,
    Hidden,
}

/// Prints the entries of a name.
async fn print_entries(
    context: &mut Context,
    path: &ZkPath,
    missing: Missing,
    column: PathColumn,
) -> Result<(), Stop> {
    let shows_path = column == PathColumn::Shown;
    let read = context.conn.get(path).await;
    let Some(node) = context.check(missing, read) else { return Ok(()) };
    let (service, bad) = Service::parse(&node.data);
    for why in bad {
        context.report(Error::new("", path, ErrorKind::BadData).with_detail(why));
    }
    let mut rows = Vec::new();
    for entry in &service.entries {
        let host = Some(&entry.host).filter(|host| !host.is_empty());
        context.out.item(|| {
            Item::new(path)
                .with("host", host)
                .with("ipv4", entry.ipv4)
                .with("ipv6", entry.ipv6)
                .with("ports", &entry.ports)
                .with("priority", entry.priority)
                .with("weight", entry.weight)
                .with("ttl", entry.ttl)
                .with("txt", &entry.txt)
        })?;
        let addresses = [
            host.cloned(),
            entry.ipv4.map(|ip| ip.to_string()),
            entry.ipv6.map(|ip| ip.to_string()),
        ];
        let addresses: Vec<String> = addresses.into_iter().flatten().collect();
        let ports = entry.ports.iter().map(|(name, port)| format!("{name}={port}"));
        let mut row = if shows_path { vec![display_name(path)] } else { Vec::new() };
        row.extend([addresses.join(" "), ports.collect::<Vec<_>>().join(" ")]);
        rows.push(row);
    }
    let header: &[_] =
        if shows_path { &["PATH", "ADDRESSES", "PORTS"] } else { &["ADDRESSES", "PORTS"] };
    table_with_header(&mut context.out, header, &rows)
}

async fn register(context: &mut Context, args: RegisterArgs) -> Result<(), Stop> {
    let path = target::literal(&args.path)?;
    let conn = args.new_acl.conn_below(context, &path).await?;
    let guard = naming::register(conn, &path, args.entry).await?;
    let mut signals = context.claim_signals().await?;
    // Invariant: clap requires at least one value.
    let Some((program, arguments)) = args.command.split_first() else { return Ok(()) };
    let mut child = Command::new(command::resolve(program));
    give_cells(&mut child).args(arguments);
    let code = match Job::spawn(&mut child, Awaited::Service, Duration::MAX) {
        Err(err) => report_spawn_error(program, err),
        Ok(mut job) => {
            let (status, _) = job.run(&mut signals).await;
            job.exit_code(status)
        }
    };
    guard.release().await;
    context.exit_with(code);
    Ok(())
}
