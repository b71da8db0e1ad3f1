//! Serves [zones](Zone) as DNS, over UDP and TCP. [`zkcells::naming`] describes their nodes.

mod index;
mod records;
mod zone;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_server::net::runtime::Time;
use hickory_server::proto::op::{Edns, Metadata, OpCode, ResponseCode};
use hickory_server::proto::rr::rdata::{A, AAAA, CNAME, NS, SOA, SRV, TXT};
use hickory_server::proto::rr::{DNSClass, Name, RData, Record as DnsRecord, RecordType};
use hickory_server::server::{
    Request, RequestHandler, ResponseHandler, ResponseInfo, Server as Responder,
};
use hickory_server::zone_handler::MessageResponseBuilder;
use tokio::net::{ToSocketAddrs, UdpSocket};
use zkcells::Error;
use zkcells_test_server::internal::socket::{self, listen_error};

pub use self::records::{Kind, Record, RecordData};
pub use self::zone::{Answer, Zone, ZoneOptions};

/// How long a TCP connection may be idle.
const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of replies that wait for a slow TCP client.
const MAX_BUFFERED_REPLIES: usize = 16;

/// The maximum number of names in a CNAME chain.
const MAX_CNAME_CHAIN: usize = 8;

/// A running DNS server. Dropping it stops the server.
///
/// The server answers only for its zones, so a resolver can forward those zones to it. The resolver itself
/// follows a CNAME that points outside the zones.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use std::sync::Arc;
/// use zkcells_server::dns::{Dns, Zone, ZoneOptions};
/// use zkcells::{Cells, MetaConn};
/// let cells = Cells::builder().cell("nyc", "memory:").build()?;
/// let conn = Arc::new(MetaConn::new(cells.clone()));
/// let zone = Zone::new(conn, &cells, "zk.example", "/zk/*/zkns", ZoneOptions::default())?;
/// let server = Dns::bind("127.0.0.1:0", [zone]).await?;
/// println!("dig -p {} @127.0.0.1 zk.example SOA", server.address().port());
/// # Ok(()) }
/// ```
#[must_use = "dropping it stops the server"]
pub struct Dns {
    address: SocketAddr,
    _responder: Responder<Zones>,
}

/// The request handler. It answers each query from the zone with the longest matching domain.
struct Zones(Arc<[Zone]>);

impl Dns {
    /// Starts a server that answers queries for `zones` at `address`.
    ///
    /// Do not use a wildcard address such as `0.0.0.0`, because UDP replies can then have the wrong sender.
    ///
    /// # Errors
    ///
    /// `AddressInUse` or `Io` if the address cannot be used.
    pub async fn bind(
        address: impl ToSocketAddrs,
        zones: impl IntoIterator<Item = Zone>,
    ) -> Result<Dns, Error> {
        let (listener, address) = socket::listen(address).await.map_err(listen_error)?;
        let socket = UdpSocket::bind(address).await.map_err(listen_error)?;
        let mut responder = Responder::new(Zones(zones.into_iter().collect()));
        responder.register_socket(socket);
        responder.register_listener(listener, TCP_IDLE_TIMEOUT, MAX_BUFFERED_REPLIES);
        Ok(Dns { address, _responder: responder })
    }

    /// Returns the address at which the server listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl std::fmt::Debug for Dns {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Dns").field("address", &self.address).finish_non_exhaustive()
    }
}

/// The sections of a reply.
#[derive(Default)]
struct Sections {
    answers: Vec<DnsRecord>,
    authority: Vec<DnsRecord>,
}

fn kind(query_type: RecordType) -> Kind {
    match query_type {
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

fn absolute_name(text: &str) -> Option<Name> {
    Name::from_ascii(format!("{text}.")).ok()
}

/// Converts `record` to hickory's type. Returns `None` if the record cannot be encoded.
fn to_dns_record(owner: &Name, record: Record) -> Option<DnsRecord> {
    let data = match record.data {
        RecordData::A(ip) => RData::A(A(ip)),
        RecordData::Aaaa(ip) => RData::AAAA(AAAA(ip)),
        RecordData::Cname(target) => RData::CNAME(CNAME(absolute_name(&target)?)),
        RecordData::Ns(server) => RData::NS(NS(absolute_name(&server)?)),
        RecordData::Txt(text) => RData::TXT(TXT::try_new([text.into_bytes()].into_iter()).ok()?),
        RecordData::Srv { priority, weight, port, target } => {
            RData::SRV(SRV::new(priority, weight, port, absolute_name(&target)?))
        }
        RecordData::Soa { server, contact, serial, negative_ttl } => {
            let server = absolute_name(&server)?;
            let contact = absolute_name(&contact)?;
            // In seconds. Only secondary servers use these timers.
            let refresh = 1800;
            let retry = 600;
            let expire = 3600;
            RData::SOA(SOA::new(server, contact, serial, refresh, retry, expire, negative_ttl))
        }
    };
    Some(DnsRecord::from_rdata(owner.clone(), record.ttl, data))
}

impl Zones {
    /// Fills `sections` for a query, and follows CNAMEs as long as they stay within the zones.
    fn reply(&self, owner: &Name, query_type: RecordType, sections: &mut Sections) -> ResponseCode {
        let mut owner = owner.clone();
        let kind = kind(query_type);
        let lookup = |name: &str| {
            let answers = self.0.iter().map(|zone| (zone, zone.answer(name, kind)));
            let here = answers.filter(|(_, answer)| *answer != Answer::OtherZone);
            here.max_by_key(|(zone, _)| zone.domain().len())
        };
        let Some((mut zone, mut answer)) = lookup(&owner.to_ascii()) else {
            return ResponseCode::Refused;
        };
        for _ in 0..MAX_CNAME_CHAIN {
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
                    sections
                        .answers
                        .extend(records.into_iter().filter_map(|one| to_dns_record(&owner, one)));
                    if let Some(target) = alias
                        && let Some(found) = lookup(&target)
                        && let Some(name) = absolute_name(&target)
                    {
                        owner = name;
                        (zone, answer) = found;
                        continue;
                    }
                    // A CNAME target outside the zones is left to the resolver.
                    return ResponseCode::NoError;
                }
                Answer::NoRecords => ResponseCode::NoError,
                Answer::NoName => ResponseCode::NXDomain,
                _ => return ResponseCode::ServFail,
            };
            let apex = absolute_name(zone.domain());
            sections.authority.extend(apex.and_then(|apex| to_dns_record(&apex, zone.soa())));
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
        let mut meta = Metadata::response_from_request(&request.metadata);
        let mut sections = Sections::default();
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
        if let Some(requested) = &request.edns {
            edns.set_max_payload(requested.max_payload());
            builder.edns(&edns);
        }
        let answers = sections.answers.iter();
        let soa = sections.authority.iter();
        match out.send_response(builder.build(meta, answers, [], soa, [])).await {
            Ok(info) => info,
            // The client has disconnected, or the reply cannot be encoded.
            Err(_) => {
                meta.response_code = ResponseCode::ServFail;
                hickory_server::proto::op::Header { metadata: meta, counts: Default::default() }
                    .into()
            }
        }
    }
}
