//! DNS records, and how the entries of a name become records.

use std::collections::HashMap;
use std::mem::discriminant;
use std::net::{Ipv4Addr, Ipv6Addr};

use zkcells::naming::ServiceEntry;

use super::index::NameSource;

/// The TTL in seconds of a record, unless its entry has one.
pub(super) const TTL: u32 = 5;

/// How the label for the addresses of one entry starts.
pub(super) const ADDRESS_PREFIX: &str = "ip-";

/// The record type that a DNS query asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "the types of DNS")]
#[non_exhaustive]
pub enum Kind {
    A,
    Aaaa,
    Any,
    Cname,
    Ns,
    Soa,
    Srv,
    Txt,
    /// Any other type. There are no such records.
    Other,
}

impl Kind {
    /// Whether a query of this type asks for records of the type `other`.
    pub(super) fn includes(self, other: Kind) -> bool {
        self == other || self == Kind::Any
    }
}

/// One record. Its name is the query name.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// The TTL in seconds.
    pub ttl: u32,
    /// The value.
    pub data: RecordData,
}

/// The value of a record. Names have no trailing dot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "the types of DNS")]
#[non_exhaustive]
pub enum RecordData {
    A(Ipv4Addr),
    Aaaa(Ipv6Addr),
    Cname(String),
    Ns(String),
    Soa { server: String, contact: String, serial: u32, negative_ttl: u32 },
    Srv { priority: u16, weight: u16, port: u16, target: String },
    Txt(String),
}

/// The entries of one name, from all cells.
pub(super) struct Entries<'a>(Vec<&'a ServiceEntry>);

impl<'a> Entries<'a> {
    pub(super) fn of(sources: impl Iterator<Item = &'a NameSource>) -> Self {
        Entries(sources.flat_map(|source| &source.entries).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &'a ServiceEntry> + Clone {
        self.0.iter().copied()
    }

    /// Returns the entries with the lowest priority that any host or address has.
    fn preferred(&self) -> impl Iterator<Item = &'a ServiceEntry> + Clone {
        let hosts = self.iter().filter(|it| has_address(it) || !it.host.is_empty());
        let priority = hosts.map(|it| it.priority).min();
        self.iter().filter(move |entry| Some(entry.priority) == priority)
    }

    /// Returns the CNAME, if the name has one: a random host of the lowest priority.
    ///
    /// DNS allows only one CNAME for a name, and no other records beside it.
    pub(super) fn alias(&self) -> Option<Record> {
        let preferred = self.preferred();
        let is_only_host = |entry: &ServiceEntry| !entry.host.is_empty() && !has_address(entry);
        // The TXT records of a standby must not send all clients to it.
        if !preferred.clone().all(|entry| is_only_host(entry) && entry.txt.is_empty()) {
            return None;
        }
        let entry = preferred.min_by_key(|_| fastrand::u32(..))?;
        Some(record_of(entry, RecordData::Cname(entry.host.clone())))
    }

    /// Returns the A, AAAA and TXT records that a query for `kind` asks for.
    ///
    /// An address has no priority in DNS, so those of a standby are left out.
    pub(super) fn host_records(&self, kind: Kind) -> Vec<Record> {
        let mut records: Vec<_> =
            self.preferred().flat_map(|it| address_records(it, kind)).collect();
        for entry in self.iter().filter(|_| kind.includes(Kind::Txt)) {
            let texts = entry.txt.iter().cloned().map(RecordData::Txt);
            records.extend(texts.map(|data| record_of(entry, data)));
        }
        records
    }

    /// Returns the records of the SRV target `label` below this name, or `None` if no entry has that label.
    pub(super) fn target_records(&self, label: &str, kind: Kind) -> Option<Vec<Record>> {
        // A service may have thousands of entries, and few share an IPv4 address.
        let octets: Vec<_> = label.strip_prefix(ADDRESS_PREFIX)?.split('-').take(4).collect();
        let ipv4 = octets.join(".").parse().ok();
        let mut candidates = self.iter().filter(|entry| entry.ipv4 == ipv4);
        let entry = candidates.find(|entry| address_label(entry).is_some_and(|it| it == label))?;
        Some(address_records(entry, kind).collect())
    }

    /// Returns the SRV records for `port_name`. `base` is the name without service labels.
    ///
    /// A target must be a name, so an entry that has only addresses gets one below `base`. It is made of those addresses,
    /// because any other name can gain another entry's address while a resolver keeps the record.
    pub(super) fn srv_records(&self, port_name: &str, base: &str) -> Vec<Record> {
        let records = self.iter().filter_map(|entry| {
            let port = entry.port(port_name)?;
            let target = match &*entry.host {
                "" => format!("{}.{base}", address_label(entry)?),
                host => host.to_owned(),
            };
            let ServiceEntry { priority, weight, .. } = *entry;
            Some(record_of(entry, RecordData::Srv { priority, weight, port, target }))
        });
        records.collect()
    }
}

fn has_address(entry: &ServiceEntry) -> bool {
    entry.ipv4.is_some() || entry.ipv6.is_some()
}

/// Returns the label that stands for the addresses of `entry`, such as `ip-10-0-0-1`.
fn address_label(entry: &ServiceEntry) -> Option<String> {
    let ipv4 = entry.ipv4.map(|ip| ip.to_string().replace('.', "-"));
    let ipv6 = entry.ipv6.map(|ip| format!("{:032x}", ip.to_bits()));
    let parts: Vec<_> = ipv4.into_iter().chain(ipv6).collect();
    has_address(entry).then(|| format!("{ADDRESS_PREFIX}{}", parts.join("-")))
}

fn address_records(entry: &ServiceEntry, kind: Kind) -> impl Iterator<Item = Record> {
    let a = entry.ipv4.filter(|_| kind.includes(Kind::A)).map(RecordData::A);
    let aaaa = entry.ipv6.filter(|_| kind.includes(Kind::Aaaa)).map(RecordData::Aaaa);
    a.into_iter().chain(aaaa).map(move |data| record_of(entry, data))
}

fn record_of(entry: &ServiceEntry, data: RecordData) -> Record {
    Record { ttl: entry.ttl.unwrap_or(TTL), data }
}

/// Gives the records of each type the shortest of their TTLs, because RFC 2181 allows only one for a set.
pub(super) fn unify_ttls(records: &mut [Record]) {
    let mut shortest = HashMap::new();
    for record in records.iter() {
        let ttl = shortest.entry(discriminant(&record.data)).or_insert(record.ttl);
        *ttl = record.ttl.min(*ttl);
    }
    for record in records {
        record.ttl = shortest.get(&discriminant(&record.data)).copied().unwrap_or(record.ttl);
    }
}
