//! `zk pdns`: a PowerDNS pipe backend for service names.
//!
//! It reads DNS queries from stdin, one per line, and writes the answers of `Zone` to stdout.

use std::io;
use std::io::{BufRead, Read as _, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use zkcells::{Error, MetaConn};
use zkcells_server::dns::{Answer, Kind, RecordData, Zone, ZoneOptions};

use crate::context::Context;
use crate::exit::Stop;
use crate::input::args::parse_zone;

/// The maximum length of an input line in bytes. PowerDNS sends shorter ones.
const MAX_LINE: u64 = 4096;

/// How long the first query waits for the zones. PowerDNS waits 2 s for a reply by default.
const MAX_START: Duration = Duration::from_secs(1);

/// How often the configuration is checked for changes.
const RELOAD_PERIOD: Duration = Duration::from_secs(1);

/// The refresh, retry and expire times of an SOA record, in seconds.
const SOA_TIMERS: &str = "1800 600 3600";

/// The arguments of `zk pdns`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
PowerDNS starts this command as its pipe backend. In pdns.conf:

  launch=pipe
  pipe-command=/usr/local/bin/zk pdns --zone zk.example=/zk/*/zkns
  zone-cache-refresh-interval=0

tools/deploy/pdns.conf lists all settings. `zk gateway --dns` works without PowerDNS.

Example:
  zk pdns --zone 'zk.example=/zk/*/zkns'")]
pub(crate) struct PdnsArgs {
    /// A domain and the path that holds its names: zk.example=/zk/nyc/zkns, or /zk/*/zkns for all cells
    #[arg(long, value_name = "DOMAIN=PATH", required = true, value_parser = parse_zone)]
    zone: Vec<(String, String)>,
}

pub(super) async fn run(context: &mut Context, args: PdnsArgs) -> Result<(), Stop> {
    let tree = reloading_tree(context)?;
    let conn = match &tree {
        Some(tree) => context.close_at_end("--zone", Arc::new(tree.clone())),
        None => context.conn.clone(),
    };
    let zones = args.zone.iter().map(|(domain, root)| {
        Zone::new(conn.clone(), &context.cells, domain, root, ZoneOptions::default())
    });
    let zones: Vec<Zone> = zones.collect::<Result<_, _>>()?;
    // After the timeout, queries fail for the cells that have not been read yet.
    let _ = tokio::time::timeout(MAX_START, join_all(zones.iter().map(Zone::ready))).await;
    let served = zones.clone();
    let mut serving = tokio::task::spawn_blocking(move || serve_stdin(&served));
    loop {
        if let Ok(ended) = tokio::time::timeout(RELOAD_PERIOD, &mut serving).await {
            return ended.unwrap_or_else(|err| Err(io::Error::other(err))).map_err(Stop::Output);
        }
        if let Some(cells) = tree.as_ref().map(MetaConn::cells) {
            zones.iter().try_for_each(|zone| zone.set_cells(&cells))?;
        }
    }
}

/// Returns a tree that follows the configuration, if that is a regular file. A second read of a pipe would block.
fn reloading_tree(context: &Context) -> Result<Option<MetaConn>, Error> {
    let has_cells = !context.is_single_ensemble && context.offline.is_none();
    if !has_cells || !context.cells.file().is_some_and(Path::is_file) {
        return Ok(None);
    }
    let tree = MetaConn::new(context.cells.clone());
    tree.reload_when_changed(RELOAD_PERIOD)?;
    Ok(Some(tree))
}

/// Replies to each line until the end of the input.
fn serve_stdin(zones: &[Zone]) -> io::Result<()> {
    let mut input = io::stdin().lock();
    let mut output = io::stdout().lock();
    let mut version = None;
    let mut line = Vec::new();
    loop {
        line.clear();
        if input.by_ref().take(MAX_LINE).read_until(b'\n', &mut line)? == 0 {
            return Ok(());
        }
        let reply = if line.len() as u64 == MAX_LINE && !line.ends_with(b"\n") {
            input.skip_until(b'\n')?;
            "FAIL\n".to_string()
        } else {
            reply(
                zones,
                &mut version,
                String::from_utf8_lossy(&line).trim_end_matches(['\r', '\n']),
            )
        };
        output.write_all(reply.as_bytes())?;
        output.flush()?;
    }
}

/// Returns the reply to one input line. The first line sets the protocol `version`.
fn reply(zones: &[Zone], version: &mut Option<u8>, line: &str) -> String {
    let fields: Vec<&str> = line.split('\t').collect();
    match (&fields[..], *version) {
        (["HELO", number], _) => match number.parse() {
            Ok(number @ 1..=3) => {
                *version = Some(number);
                "OK\tzk pdns\n".into()
            }
            _ => "FAIL\n".into(),
        },
        (["PING"], Some(_)) => "END\n".into(),
        (["Q", name, _class, kind, _id, _remote, ..], Some(version)) => {
            answer(zones, version, name, kind)
        }
        _ => "FAIL\n".into(),
    }
}

fn answer(zones: &[Zone], version: u8, name: &str, kind: &str) -> String {
    let kind = match kind {
        "A" => Kind::A,
        "AAAA" => Kind::Aaaa,
        "ANY" => Kind::Any,
        "CNAME" => Kind::Cname,
        "NS" => Kind::Ns,
        "SOA" => Kind::Soa,
        "SRV" => Kind::Srv,
        "TXT" => Kind::Txt,
        _ => Kind::Other,
    };
    let answers = zones.iter().map(|zone| (zone, zone.answer(name, kind)));
    let responsible = answers.filter(|(_, answer)| *answer != Answer::OtherZone);
    // Of nested zones, the innermost one answers.
    let records = match responsible.max_by_key(|(zone, _)| zone.domain().len()) {
        Some((_, Answer::Records(records))) => records,
        // SOA queries never fail: PowerDNS would treat that as a failure of the whole backend.
        Some((_, Answer::Unknown)) if kind != Kind::Soa => return "FAIL\n".into(),
        _ => return "END\n".into(),
    };
    // Version 3 adds two fields: the answer depends on 0 bits of the client's subnet, and it is authoritative.
    let scope = if version >= 3 { "0\t1\t" } else { "" };
    let mut reply = String::new();
    for record in records {
        let (kind, content) = match record.data {
            RecordData::A(ip) => ("A", ip.to_string()),
            RecordData::Aaaa(ip) => ("AAAA", ip.to_string()),
            RecordData::Cname(target) => ("CNAME", target),
            RecordData::Ns(server) => ("NS", server),
            RecordData::Soa { server, contact, serial, negative_ttl } => {
                ("SOA", format!("{server} {contact} {serial} {SOA_TIMERS} {negative_ttl}"))
            }
            RecordData::Srv { priority, weight, port, target } => {
                ("SRV", format!("{priority}\t{weight} {port} {target}"))
            }
            RecordData::Txt(text) => ("TXT", quoted(&text)),
            _ => continue,
        };
        // The 1 is the id of the zone, which this backend ignores in queries.
        reply += &format!("DATA\t{scope}{name}\tIN\t{kind}\t{}\t1\t{content}\n", record.ttl);
    }
    reply + "END\n"
}

/// Quotes `text` in the syntax of DNS zone files.
fn quoted(text: &str) -> String {
    let bytes = text.bytes().map(|byte| match byte {
        b'"' | b'\\' => format!("\\{}", char::from(byte)),
        b' '..=b'~' => char::from(byte).to_string(),
        _ => format!("\\{byte:03}"),
    });
    format!("\"{}\"", bytes.collect::<String>())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use fastrand::Rng;
    use zkcells::{Cells, ConnExt as _, MetaConn, Mode};

    use super::*;

    /// Pieces of node data and queries: ordinary text, and text that could break a line.
    const PIECES: [&str; 24] = [
        "{\"entries\":[{",
        "\"host\":\"",
        "\"ipv4\":\"10.0.0.1\"",
        "\"named_port_map\":{\"_http\":80}",
        "\"txt\":\"",
        "\",",
        "\"}]}",
        "}]}",
        "a.zk.example",
        "\\n",
        "\\t",
        "\\u0000",
        "é",
        "\n",
        "\t",
        "\0",
        "_http.",
        "DATA",
        "\"",
        "\\",
        ".",
        "n1",
        "*",
        "\u{7f}",
    ];

    fn some(random: &mut Rng, most: usize) -> String {
        (0..random.usize(..=most)).map(|_| PIECES[random.usize(..PIECES.len())]).collect()
    }

    #[tokio::test]
    async fn no_node_data_or_query_breaks_a_reply() {
        let seed = fastrand::u64(..);
        println!("seed {seed}");
        let mut random = Rng::with_seed(seed);
        let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
        let conn = Arc::new(MetaConn::new(cells.clone()));
        conn.create("/zk/nyc/ns", "", Mode::Persistent).await.unwrap();
        for n in 0..300 {
            let content = if random.bool() {
                some(&mut random, 9)
            } else {
                let text = some(&mut random, 3).replace(['"', '\\', '\n', '\t', '\0'], "");
                format!(
                    "{{\"entries\":[{{\"host\":\"h\",\"txt\":\"{text}\"}},{{\"host\":\"{text}\"}}]}}"
                )
            };
            conn.create(format!("/zk/nyc/ns/n{n}"), content, Mode::Persistent).await.unwrap();
        }
        let options = ZoneOptions::default();
        let zones = [Zone::new(conn, &cells, "zk.example", "/zk/*/ns", options).unwrap()];
        zones[0].ready().await;
        let mut data = 0;
        for _ in 0..30_000 {
            let name = match random.u8(..4) {
                0 => some(&mut random, 4),
                1 => format!("_http.n{}.zk.example", random.u16(..310)),
                _ => format!("N{}.zk.example", random.u16(..310)),
            };
            let kind = ["ANY", "A", "SRV", "TXT", "SOA", "?"][random.usize(..6)];
            let line = format!("Q\t{name}\tIN\t{kind}\t-1\t127.0.0.1");
            let reply = reply(&zones, &mut Some(1), &line);
            let mut lines: Vec<&str> = reply.strip_suffix('\n').unwrap().split('\n').collect();
            let last = lines.pop().unwrap();
            assert!(last == "END" || last == "FAIL" && lines.is_empty(), "{line:?}: {reply:?}");
            for one in lines {
                let fields: Vec<&str> = one.split('\t').collect();
                let is_whole = fields.len() == if fields[3] == "SRV" { 8 } else { 7 };
                let is_plain = !one.replace('\t', "").contains(char::is_control) && one.is_ascii();
                assert!(
                    fields[..3] == ["DATA", &name, "IN"] && is_whole && is_plain,
                    "{line:?}: {one:?}"
                );
                data += 1;
            }
        }
        assert!(data > 1000, "{data}");
    }
}
