//! `ClientSlots`: counts connections and links against the limits of the gateway.
//!
//! At each limit, a client of a cell port displaces the newest reader. Every such client does, because only the
//! handshake shows whether it resumes a session. The slot changes hands at once, so that no other reader can take it.
//! The gateway's spare file descriptors cover the moment until the reader's socket is closed.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Who asks for a connection, the most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// A client of a cell port that loses its locks unless it can resume its session in time.
    ResumingWriter,
    /// A client of a cell port.
    Writer,
    /// A client of the read port. Its session never expires.
    Reader,
}

/// The priority and the number of a connection. The newest reader sorts last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    priority: Priority,
    key: i64,
}

/// Receives the limit that was reached, when a reader must close its connection.
pub(crate) type Displacement = oneshot::Receiver<String>;

/// The connections and links of all clients. Errors name the limit that was reached.
pub(crate) struct ClientSlots(Arc<Mutex<SlotTable>>);

#[derive(Default)]
struct SlotTable {
    max_connections: usize,
    max_per_address: usize,
    /// The file descriptors for connections and their links.
    max_files: usize,
    connections: BTreeMap<Rank, Occupant>,
    by_address: HashMap<IpAddr, BTreeSet<Rank>>,
    links: usize,
    last_key: i64,
}

struct Occupant {
    address: Option<IpAddr>,
    displace: oneshot::Sender<String>,
}

/// Counts a connection until it is dropped or displaced.
pub(crate) struct ConnectionSlot {
    table: Arc<Mutex<SlotTable>>,
    rank: Rank,
}

/// Counts a link until it is dropped.
pub(crate) struct LinkSlot(Arc<Mutex<SlotTable>>);

impl ClientSlots {
    pub(crate) fn new(max_connections: usize, max_per_address: usize, max_files: usize) -> Self {
        let table =
            SlotTable { max_connections, max_per_address, max_files, ..SlotTable::default() };
        ClientSlots(Arc::new(Mutex::new(table)))
    }

    /// Counts a connection. `address` is `None` until a load balancer has named the client.
    pub(crate) fn add_connection(
        &self,
        priority: Priority,
        address: Option<IpAddr>,
    ) -> Result<(ConnectionSlot, Displacement), String> {
        let mut table = self.0.lock();
        // This comes first, so that an address at its limit displaces only its own readers.
        if let Some(address) = address {
            table.make_room_at(address, priority)?;
        }
        let open = table.connections.len();
        if open >= table.max_connections {
            let last = table.last();
            let why = format!("{open} connections are open; raise --max-connections");
            table.displace(last, priority, why)?;
        }
        table.make_room_for_file(priority)?;
        table.last_key += 1;
        let rank = Rank { priority, key: table.last_key };
        let (displace, displacement) = oneshot::channel();
        table.connections.insert(rank, Occupant { address: None, displace });
        if let Some(address) = address {
            table.set_address(rank, address);
        }
        Ok((ConnectionSlot { table: self.0.clone(), rank }, displacement))
    }

    pub(crate) fn add_link(&self, priority: Priority) -> Result<LinkSlot, String> {
        let mut table = self.0.lock();
        table.make_room_for_file(priority)?;
        table.links += 1;
        Ok(LinkSlot(self.0.clone()))
    }
}

impl SlotTable {
    fn last(&self) -> Option<Rank> {
        self.connections.last_key_value().map(|(rank, _)| *rank)
    }

    fn make_room_at(&mut self, address: IpAddr, priority: Priority) -> Result<(), String> {
        let ranks = self.by_address.get(&address);
        let count = ranks.map_or(0, BTreeSet::len);
        if count < self.max_per_address {
            return Ok(());
        }
        let last = ranks.and_then(BTreeSet::last).copied();
        let why = format!("{address} has {count} connections; raise --max-per-address");
        self.displace(last, priority, why)
    }

    fn make_room_for_file(&mut self, priority: Priority) -> Result<(), String> {
        if self.connections.len() + self.links < self.max_files {
            return Ok(());
        }
        let why = "too many open files; raise the limit (ulimit -n)";
        self.displace(self.last(), priority, why.into())
    }

    /// Frees the slot of `last` if that is a reader and `by` is not. Otherwise fails with `why`.
    fn displace(&mut self, last: Option<Rank>, by: Priority, why: String) -> Result<(), String> {
        let reader =
            last.filter(|rank| rank.priority == Priority::Reader && by != Priority::Reader);
        let Some(reader) = reader.and_then(|rank| self.remove(rank)) else { return Err(why) };
        // The reader may be closing already.
        let _ = reader.displace.send(why);
        Ok(())
    }

    fn set_address(&mut self, rank: Rank, address: IpAddr) {
        if let Some(occupant) = self.connections.get_mut(&rank) {
            occupant.address = Some(address);
            self.by_address.entry(address).or_default().insert(rank);
        }
    }

    fn remove(&mut self, rank: Rank) -> Option<Occupant> {
        let occupant = self.connections.remove(&rank)?;
        if let Some(address) = occupant.address
            && let Entry::Occupied(mut ranks) = self.by_address.entry(address)
        {
            ranks.get_mut().remove(&rank);
            if ranks.get().is_empty() {
                ranks.remove();
            }
        }
        Some(occupant)
    }
}

impl ConnectionSlot {
    /// Returns a number that no other connection has.
    pub(crate) fn key(&self) -> i64 {
        self.rank.key
    }

    /// Counts the connection against the limit of `address`, which a load balancer has named.
    pub(crate) fn count_for(&self, address: IpAddr) -> Result<(), String> {
        let mut table = self.table.lock();
        table.make_room_at(address, self.rank.priority)?;
        table.set_address(self.rank, address);
        Ok(())
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.table.lock().remove(self.rank);
    }
}

impl Drop for LinkSlot {
    fn drop(&mut self) {
        self.0.lock().links -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_and_its_link_take_the_files_of_readers() {
        let slots = ClientSlots::new(10, 10, 2);
        let mut older = slots.add_connection(Priority::Reader, None).unwrap();
        let mut newer = slots.add_connection(Priority::Reader, None).unwrap();
        assert!(slots.add_link(Priority::Reader).is_err());
        let _writer = slots.add_connection(Priority::Writer, None).unwrap();
        assert!(newer.1.try_recv().is_ok() && older.1.try_recv().is_err());
        let link = slots.add_link(Priority::ResumingWriter).unwrap();
        assert!(older.1.try_recv().is_ok());
        drop((older, newer));
        assert!(slots.add_link(Priority::ResumingWriter).is_err());
        drop(link);
        assert!(slots.add_link(Priority::Reader).is_ok());
    }

    #[test]
    fn a_full_address_displaces_only_its_own_readers() {
        let full = IpAddr::from([192, 0, 2, 1]);
        let other = IpAddr::from([192, 0, 2, 2]);
        let slots = ClientSlots::new(3, 1, 10);
        let mut own = slots.add_connection(Priority::Reader, Some(full)).unwrap();
        let mut foreign = slots.add_connection(Priority::Reader, Some(other)).unwrap();
        let proxied = slots.add_connection(Priority::Writer, None).unwrap();
        proxied.0.count_for(full).unwrap();
        assert!(slots.add_connection(Priority::Writer, Some(full)).is_err());
        assert!(own.1.try_recv().is_ok() && foreign.1.try_recv().is_err());
    }
}
