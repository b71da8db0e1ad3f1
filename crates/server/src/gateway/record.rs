//! The state that lets any gateway resume a session: its password, the zxids in its replies, and its records.
//!
//! A record is an ephemeral node in `/zkcells/sessions` that names one dedicated session. Its name and its key
//! derive from the client's password, so only a gateway that the client has connected to can find and read it.

use bytes::Bytes;
use ring::{aead, digest, hmac};
use serde::{Deserialize, Serialize};

/// The node that holds all that zkcells stores for itself, below the chroot of a cell's address.
pub(super) const OWN_TOP: &str = "/zkcells";

/// The directory of the records.
pub(super) const DIRECTORY: &str = "/zkcells/sessions";

/// The password of a client of the main port.
#[derive(Clone)]
pub(super) struct Password {
    secret: [u8; 12],
    pub(super) ticket: Ticket,
}

/// The part of a password that each handshake replaces.
///
/// A client that presents the ticket of a connection has had no other connection since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ticket([u8; 4]);

/// What the paths of a client mean in one cell. A session resumes only where this is the same.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Meaning {
    pub(super) cell: String,
    /// The number of promotions of a replicated cell.
    pub(super) epoch: u64,
    /// The cell's root on its servers.
    pub(super) root: String,
    /// The name of the local cell; or `/` if the port shows this cell as its root.
    pub(super) local: Option<String>,
}

/// A dedicated session.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SessionRecord {
    pub(super) meaning: Meaning,
    pub(super) session: i64,
    pub(super) password: Vec<u8>,
    /// A zxid that the cell had reached when the session was opened.
    pub(super) zxid: i64,
    /// Whether this is a copy of record 0, which points to the client's home from another cell.
    pub(super) is_copy: bool,
}

impl SessionRecord {
    pub(super) fn cell(&self) -> &str {
        &self.meaning.cell
    }
}

/// Returns random bytes from the operating system.
#[cfg(not(test))]
fn random<const N: usize>() -> Option<[u8; N]> {
    use ring::rand::{SecureRandom as _, SystemRandom};
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).ok().map(|()| bytes)
}

/// Returns bytes that the seed of a simulation repeats.
#[cfg(test)]
fn random<const N: usize>() -> Option<[u8; N]> {
    Some(std::array::from_fn(|_| fastrand::u8(..)))
}

impl Password {
    pub(super) fn random() -> Option<Self> {
        Some(Password { secret: random()?, ticket: Ticket(random()?) })
    }

    /// Returns the password if it belongs to `session`.
    pub(super) fn of(session: i64, bytes: &[u8]) -> Option<Self> {
        let (secret, ticket) = bytes.split_first_chunk()?;
        let password = Password { secret: *secret, ticket: Ticket(ticket.try_into().ok()?) };
        (password.session_id() == session).then_some(password)
    }

    /// Returns the password for the next connection of the same session.
    pub(super) fn with_new_ticket(&self) -> Option<Self> {
        Some(Password { secret: self.secret, ticket: Ticket(random()?) })
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        [&self.secret[..], &self.ticket.0].concat()
    }

    /// Returns the session id. Its top bytes tell a `ZkConn` not to merge reads, which would bypass the cache.
    pub(super) fn session_id(&self) -> i64 {
        let hash = self.derive("session", 0);
        let bits = hash.as_ref().first_chunk().map_or(0, |bytes| i64::from_be_bytes(*bytes));
        zkcells_wire::rules::gateway_session(bits)
    }

    /// Returns the path of a record in `cell`, relative to the chroot. Cells on one ensemble share the directory.
    pub(super) fn record_path(&self, cell: &str, number: usize) -> String {
        let hash = self.derive(&format!("name {cell}"), number);
        let bits = hash.as_ref().first_chunk().map_or(0, |bytes| u128::from_be_bytes(*bytes));
        format!("{DIRECTORY}/{bits:032x}")
    }

    /// Encrypts a record: a random nonce, followed by the sealed JSON.
    pub(super) fn seal(&self, number: usize, record: &SessionRecord) -> Option<Bytes> {
        let nonce = random()?;
        let mut text = serde_json::to_vec(record).ok()?;
        let unique = aead::Nonce::assume_unique_for_key(nonce);
        self.key(number)?.seal_in_place_append_tag(unique, aead::Aad::empty(), &mut text).ok()?;
        Some([&nonce[..], &text].concat().into())
    }

    /// Decrypts a record. Returns `None` if `data` was not sealed with this password and `number`.
    pub(super) fn open(&self, number: usize, data: &[u8]) -> Option<SessionRecord> {
        let (nonce, sealed) = data.split_first_chunk()?;
        let nonce = aead::Nonce::assume_unique_for_key(*nonce);
        let mut sealed = sealed.to_vec();
        let text = self.key(number)?.open_in_place(nonce, aead::Aad::empty(), &mut sealed).ok()?;
        serde_json::from_slice(text).ok()
    }

    fn key(&self, number: usize) -> Option<aead::LessSafeKey> {
        let key =
            aead::UnboundKey::new(&aead::CHACHA20_POLY1305, self.derive("key", number).as_ref());
        key.ok().map(aead::LessSafeKey::new)
    }

    fn derive(&self, purpose: &str, number: usize) -> hmac::Tag {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.secret);
        hmac::sign(&key, format!("zkcells {purpose} {number}").as_bytes())
    }
}

/// 14 bits that stand for a [`Meaning`] in header zxids. Two cells may have the same tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tag(u16);

impl Tag {
    /// The client has not used any cell.
    const NO_CELL: Tag = Tag(0);
    const COUNT: u16 = 1 << 14;
}

impl Meaning {
    /// How many earlier epochs of a replicated cell are recognized.
    const FORMER_EPOCHS: u64 = 16;

    pub(super) fn tag(&self) -> Tag {
        self.tag_in(self.epoch)
    }

    /// Whether the cell had `tag` before a promotion.
    pub(super) fn had_tag(&self, tag: Tag) -> bool {
        let oldest = self.epoch.saturating_sub(Self::FORMER_EPOCHS);
        (oldest..self.epoch).any(|epoch| self.tag_in(epoch) == tag)
    }

    fn tag_in(&self, epoch: u64) -> Tag {
        let Meaning { cell, root, local, .. } = self;
        let text = format!("{cell} {epoch} {root} {}", local.as_deref().unwrap_or_default());
        let hash = digest::digest(&digest::SHA256, text.as_bytes());
        let bits = hash.as_ref().first_chunk().map_or(0, |bytes| u16::from_be_bytes(*bytes));
        Tag(1 + bits % (Tag::COUNT - 1))
    }
}

/// Whether `zxid` belongs to a transaction, which all servers get.
///
/// Until the first transaction after an election, the leader reports the start of its epoch. Its followers report the
/// last transaction before it, even after a `sync`.
pub(super) fn is_transaction(zxid: i64) -> bool {
    zxid > 0 && zxid & i64::from(u32::MAX) != 0
}

/// The content of a header zxid. Clients send it back when they reconnect.
///
/// | bits | 62 | 61 to 58 | 57 to 44 | 43 to 0 |
/// |---|---|---|---|---|
/// | | always 1, unlike in a cell's zxid | `records` | `tag` | `zxid` |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClientPosition {
    /// How many records the client has at least. So a gateway notices if the newest one was deleted.
    pub(super) records: usize,
    /// The client's main cell: its home, or else the first cell that it read.
    pub(super) tag: Tag,
    /// The low bits of the last zxid that the client has seen in its main cell; 0 if there is none.
    zxid: i64,
}

/// Where a client stands in a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// The cell is not the client's main cell, or the client has seen nothing of it.
    Unknown,
    /// The client has seen the cell up to this zxid.
    At(i64),
    /// The client has seen more than the cell has now.
    Ahead,
}

impl ClientPosition {
    pub(super) const START: ClientPosition =
        ClientPosition { records: 0, tag: Tag::NO_CELL, zxid: 0 };

    /// The largest number of records that a header can state.
    pub(super) const MAX_RECORDS: usize = 15;

    const MARK: i64 = 1 << 62;
    const RECORDS_SHIFT: u32 = 58;
    const TAG_SHIFT: u32 = 44;
    const ZXID_MASK: i64 = (1 << Self::TAG_SHIFT) - 1;

    /// Returns `None` for a zxid that no gateway made, such as 0 or the zxid of an event.
    pub(super) fn decode(header: i64) -> Option<ClientPosition> {
        let fields = header.checked_sub(Self::MARK).filter(|fields| *fields >= 0)?;
        Some(ClientPosition {
            records: usize::try_from(fields >> Self::RECORDS_SHIFT).ok()?,
            tag: Tag(u16::try_from((fields >> Self::TAG_SHIFT) % i64::from(Tag::COUNT)).ok()?),
            zxid: fields & Self::ZXID_MASK,
        })
    }

    pub(super) fn encode(self) -> i64 {
        let records = i64::try_from(self.records).unwrap_or_default() << Self::RECORDS_SHIFT;
        Self::MARK | records | (i64::from(self.tag.0) << Self::TAG_SHIFT) | self.zxid
    }

    /// Notes that the client gets a reply of the cell `tag`, after all events up to `zxid`.
    pub(super) fn advance(&mut self, tag: Tag, zxid: i64) {
        if self.tag == Tag::NO_CELL {
            self.tag = tag;
        }
        if self.tag == tag && is_transaction(zxid) && self.standing(tag, zxid) != Standing::Ahead {
            self.zxid = zxid & Self::ZXID_MASK;
        }
    }

    /// Notes that the cell `tag` has this many `records` of the client.
    pub(super) fn set_home(&mut self, tag: Tag, records: usize) {
        let zxid = if self.tag == tag { self.zxid } else { 0 };
        *self = ClientPosition { records: records.min(Self::MAX_RECORDS), tag, zxid };
    }

    /// Compares the position with the cell `tag`, which has reached `newest`.
    ///
    /// The low bits wrap around after 4,096 leader elections. So the client counts as behind by up to half as many.
    pub(super) fn standing(self, tag: Tag, newest: i64) -> Standing {
        if self.tag != tag || self.zxid == 0 {
            return Standing::Unknown;
        }
        let distance = newest.wrapping_sub(self.zxid) & Self::ZXID_MASK;
        if distance > Self::ZXID_MASK / 2 || distance > newest {
            Standing::Ahead
        } else {
            Standing::At(newest - distance)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meaning(cell: &str) -> Meaning {
        Meaning { cell: cell.into(), epoch: 0, root: "/app".into(), local: None }
    }

    #[test]
    fn only_the_password_and_the_number_of_a_record_open_it() {
        let own = Password::random().unwrap();
        let other = Password::random().unwrap();
        let password = vec![1; 16];
        let record = SessionRecord {
            meaning: meaning("nyc"),
            session: 7,
            password,
            zxid: 1,
            is_copy: false,
        };
        let sealed = own.seal(1, &record).unwrap();
        assert_eq!(own.with_new_ticket().unwrap().open(1, &sealed).unwrap().session, 7);
        assert!(own.open(0, &sealed).is_none() && other.open(1, &sealed).is_none());
        assert!(Password::of(own.session_id(), &own.bytes()).is_some());
        assert!(Password::of(own.session_id(), &other.bytes()).is_none());
    }

    /// The Rust client resumes with the highest zxid that it has seen.
    #[test]
    fn header_zxids_never_decrease() {
        let nyc = meaning("nyc").tag();
        let sjc = meaning("sjc").tag();
        let mut position = ClientPosition::START;
        let mut seen = vec![position.encode()];
        for (tag, zxid) in [(nyc, 900), (sjc, 5000), (nyc, 800)] {
            position.advance(tag, zxid);
            seen.push(position.encode());
        }
        assert_eq!(position.standing(nyc, 9000), Standing::At(900));
        assert_eq!(position.standing(sjc, 9000), Standing::Unknown);
        for records in [1, 2, 300] {
            position.set_home(sjc, records);
            seen.push(position.encode());
            assert_eq!(ClientPosition::decode(position.encode()), Some(position));
        }
        assert!(seen.is_sorted(), "{seen:?}");
        assert_eq!([-1, 0, 99_999 << 32].map(ClientPosition::decode), [None; 3]);
    }

    #[test]
    fn a_position_survives_the_wrap_of_its_bits_and_shows_a_restore() {
        let nyc = meaning("nyc").tag();
        let seen = (8191 << 32) + 70;
        let mut position = ClientPosition::START;
        position.advance(nyc, seen);
        assert_eq!(position.standing(nyc, (8193 << 32) + 1), Standing::At(seen));
        assert_eq!(position.standing(nyc, seen - 1), Standing::Ahead);
        assert_eq!(position.standing(nyc, 5), Standing::Ahead, "the cell was wiped");
    }

    /// ZooKeeper 3.8.0 with local sessions, where no session opens a transaction after an election.
    #[test]
    fn a_client_of_a_new_leader_is_not_ahead_of_its_followers() {
        let nyc = meaning("nyc").tag();
        let mut position = ClientPosition::START;
        position.advance(nyc, 0x1_0000_0029);
        position.advance(nyc, 0x2_0000_0000);
        assert_eq!(position.standing(nyc, 0x1_0000_0029), Standing::At(0x1_0000_0029));
    }

    #[test]
    fn another_root_or_local_cell_has_another_tag() {
        let nyc = meaning("nyc");
        assert_ne!(nyc.tag(), Meaning { root: "/".into(), ..nyc.clone() }.tag());
        assert_ne!(nyc.tag(), Meaning { local: Some("sjc".into()), ..nyc.clone() }.tag());
        assert!(Meaning { epoch: 2, ..nyc.clone() }.had_tag(nyc.tag()));
    }
}
