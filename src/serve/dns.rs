//! Serves [zones](Zone) as DNS, by UDP and TCP.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_server::net::runtime::Time;
use hickory_server::proto::op::{Edns, Metadata, OpCode, ResponseCode};
use hickory_server::proto::rr::rdata::{A, AAAA, CNAME, NS, SOA, SRV, TXT};
use hickory_server::proto::rr::{DNSClass, Name, RData, Record as Row, RecordType};
use hickory_server::server::{
    Request, RequestHandler, ResponseHandler, ResponseInfo, Server as Responder,
};
use hickory_server::zone_handler::MessageResponseBuilder;
use rustix::net::sockopt::set_socket_reuseport;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use tokio::net::{ToSocketAddrs, UdpSocket};

use super::gateway::listen;
use super::not_bound;
use crate::error::Error;
use crate::naming::{Answer, Kind, Record, RecordData, Zone};

/// How long a TCP connection may be idle.
const IDLE: Duration = Duration::from_secs(30);

/// The replies that wait for a slow TCP client.
const BUFFERED: usize = 16;

/// The maximum number of names in a CNAME chain.
const MAX_NAMES: usize = 8;

/// A running DNS server. Dropping it ends it.
///
/// It answers for its zones only: any resolver can forward them. Names that lead out of a zone are left to the resolver.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
/// use std::sync::Arc;
/// use zkcells::naming::{Zone, ZoneOptions};
/// use zkcells::serve::Dns;
/// use zkcells::{Cells, MetaConn};
/// let cells = Cells::builder().cell("nyc", "memory:").build()?;
/// let conn = Arc::new(MetaConn::new(cells.clone()));
/// let zone = Zone::new(conn, &cells, "zk.example", "/zk/*/zkns", ZoneOptions::default())?;
/// let server = Dns::bind("127.0.0.1:0", [zone]).await?;
/// println!("dig -p {} @127.0.0.1 zk.example SOA", server.address().port());
/// # Ok(()) }
/// ```
#[must_use = "dropping it ends the server"]
pub struct Dns {
    address: SocketAddr,
    _responder: Responder<Zones>,
}

/// The request handler. It answers each query from the zone with the longest matching domain.
struct Zones(Arc<[Zone]>);

impl Dns {
    /// Answers questions for `zones` at `address`.
    ///
    /// # Errors
    ///
    /// `Input` if the address cannot be used.
    pub async fn bind(
        address: impl ToSocketAddrs,
        zones: impl IntoIterator<Item = Zone>,
    ) -> Result<Dns, Error> {
        Self::listen(address, zones, None).await
    }

    /// As [`bind`](Self::bind), while an earlier process of the same user still answers at `address`.
    ///
    /// # Errors
    ///
    /// `Input` if the address cannot be used.
    pub async fn take_over(
        address: impl ToSocketAddrs,
        zones: impl IntoIterator<Item = Zone>,
    ) -> Result<Dns, Error> {
        Self::listen(address, zones, Some(None)).await
    }

    async fn listen(
        address: impl ToSocketAddrs,
        zones: impl IntoIterator<Item = Zone>,
        before: Option<Option<u16>>,
    ) -> Result<Dns, Error> {
        let (listener, address) = listen(address, before).await.map_err(not_bound)?;
        let socket = udp(address).map_err(not_bound)?;
        let mut responder = Responder::new(Zones(zones.into_iter().collect()));
        responder.register_socket(socket);
        responder.register_listener(listener, IDLE, BUFFERED);
        Ok(Dns { address, _responder: responder })
    }

    /// The address at which it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl std::fmt::Debug for Dns {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Dns").field("address", &self.address).finish_non_exhaustive()
    }
}

/// Binds a UDP socket with `SO_REUSEPORT`, so that a successor process can bind the same address.
fn udp(address: SocketAddr) -> io::Result<UdpSocket> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(family, SocketType::DGRAM, flags, None)?;
    set_socket_reuseport(&socket, true)?;
    rustix::net::bind(&socket, &address)?;
    UdpSocket::from_std(socket.into())
}

/// The sections of a reply.
#[derive(Default)]
struct Sections {
    answers: Vec<Row>,
    authority: Vec<Row>,
}

fn kind(asked: RecordType) -> Kind {
    match asked {
        RecordType::A => Kind::A,
        RecordType::AAAA => Kind::Aaaa,
        RecordType::ANY => Kind::Any,
        RecordType::CNAME => Kind::Cname,
        RecordType::NS => Kind::Ns,
        RecordType::SOA => Kind::Soa,
        RecordType::SRV => Kind::Srv,
        RecordType::TXT => Kind::Txt,
        _ => Kind::Other,
    }
}

/// Converts `record` to hickory's type. Returns `None` if the record cannot be encoded.
fn row(owner: &Name, record: Record) -> Option<Row> {
    let name = |text: &str| Name::from_ascii(format!("{text}.")).ok();
    let data = match record.data {
        RecordData::A(ip) => RData::A(A(ip)),
        RecordData::Aaaa(ip) => RData::AAAA(AAAA(ip)),
        RecordData::Cname(target) => RData::CNAME(CNAME(name(&target)?)),
        RecordData::Ns(server) => RData::NS(NS(name(&server)?)),
        RecordData::Txt(text) => RData::TXT(TXT::try_new([text.into_bytes()].into_iter()).ok()?),
        RecordData::Srv { priority, weight, port, target } => {
            RData::SRV(SRV::new(priority, weight, port, name(&target)?))
        }
        RecordData::Soa { server, contact, serial, negative_ttl } => {
            let (server, contact) = (name(&server)?, name(&contact)?);
            RData::SOA(SOA::new(server, contact, serial, 1800, 600, 3600, negative_ttl))
        }
    };
    Some(Row::from_rdata(owner.clone(), record.ttl, data))
}

impl Zones {
    fn reply(&self, owner: &Name, asked: RecordType, sections: &mut Sections) -> ResponseCode {
        let (mut owner, kind) = (owner.clone(), kind(asked));
        let within = |name: &str| {
            let answers = self.0.iter().map(|zone| (zone, zone.answer(name, kind)));
            let here = answers.filter(|(_, answer)| *answer != Answer::NotHere);
            here.max_by_key(|(zone, _)| zone.domain().len())
        };
        let Some((mut zone, mut answer)) = within(&owner.to_ascii()) else {
            return ResponseCode::Refused;
        };
        for _ in 0..MAX_NAMES {
            let code = match answer {
                Answer::Records(records) => {
                    let alias = match &records[..] {
                        [Record { data: RecordData::Cname(target), .. }]
                            if !matches!(kind, Kind::Cname | Kind::Any) =>
                        {
                            Some(target.clone())
                        }
                        _ => None,
                    };
                    sections.answers.extend(records.into_iter().filter_map(|one| row(&owner, one)));
                    // The resolver finds names that are elsewhere.
                    let Some(next) = alias.and_then(|target| {
                        let found = within(&target)?;
                        Some((Name::from_ascii(format!("{target}.")).ok()?, found))
                    }) else {
                        return ResponseCode::NoError;
                    };
                    (owner, (zone, answer)) = next;
                    continue;
                }
                Answer::NoRecords => ResponseCode::NoError,
                Answer::NoName => ResponseCode::NXDomain,
                Answer::Unknown | Answer::NotHere => return ResponseCode::ServFail,
            };
            let top = Name::from_ascii(format!("{}.", zone.domain())).ok();
            sections.authority.extend(top.and_then(|top| row(&top, zone.soa())));
            return code;
        }
        ResponseCode::ServFail
    }
}

#[async_trait::async_trait]
impl RequestHandler for Zones {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut out: R,
    ) -> ResponseInfo {
        let (mut meta, mut sections) =
            (Metadata::response_from_request(&request.metadata), Sections::default());
        meta.response_code = match request.request_info() {
            _ if request.metadata.op_code != OpCode::Query => ResponseCode::NotImp,
            Err(_) => ResponseCode::FormErr,
            Ok(info) => {
                let query = info.query.original();
                match query.query_class() {
                    DNSClass::IN | DNSClass::ANY => {
                        self.reply(query.name(), query.query_type(), &mut sections)
                    }
                    _ => ResponseCode::Refused,
                }
            }
        };
        meta.authoritative =
            !matches!(meta.response_code, ResponseCode::Refused | ResponseCode::ServFail);
        let mut edns = Edns::new();
        let mut builder = MessageResponseBuilder::from_message_request(request);
        if let Some(asked) = &request.edns {
            edns.set_max_payload(asked.max_payload());
            builder.edns(&edns);
        }
        let (answers, soa) = (sections.answers.iter(), sections.authority.iter());
        match out.send_response(builder.build(meta, answers, [], soa, [])).await {
            Ok(info) => info,
            // The client has gone, or the reply cannot be encoded.
            Err(_) => {
                meta.response_code = ResponseCode::ServFail;
                hickory_server::proto::op::Header { metadata: meta, counts: Default::default() }
                    .into()
            }
        }
    }
}
