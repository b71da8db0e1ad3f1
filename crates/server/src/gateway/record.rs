//! The state that lets any gateway resume a session: its id, the zxids in its replies, and its records.
//!
//! A record is an ephemeral node in `/zkcells/sessions` that names one dedicated session. Its name and its key
//! derive from the client's password, so only a gateway that the client has connected to can find and read it.

use bytes::Bytes;
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::{aead, digest, hmac};
use serde::{Deserialize, Serialize};

/// The directory of the records, below the chroot of a cell's address.
pub(super) const DIRECTORY: &str = "/zkcells/sessions";

/// The password of a client of the main port.
#[derive(Clone)]
pub(super) struct Password([u8; 16]);

/// A dedicated session.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SessionRecord {
    pub(super) cell: String,
    pub(super) session: i64,
    pub(super) password: Vec<u8>,
}

/// Returns random bytes from the operating system.
fn random<const N: usize>() -> Option<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).ok().map(|()| bytes)
}

impl Password {
    pub(super) fn random() -> Option<Self> {
        random().map(Password)
    }

    /// Returns the password if it belongs to `session`.
    pub(super) fn of(session: i64, bytes: &[u8]) -> Option<Self> {
        Some(Password(bytes.try_into().ok()?)).filter(|it| it.session_id() == session)
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the session id. It is positive, and never as small as ClickHouse Keeper's session ids.
    pub(super) fn session_id(&self) -> i64 {
        let hash = self.derive("session", 0);
        let bits = hash.as_ref().first_chunk().map_or(0, |bytes| i64::from_be_bytes(*bytes));
        (bits & i64::MAX) | (1 << 62)
    }

    /// Returns the path of a record, relative to the chroot.
    pub(super) fn record_path(&self, number: u32) -> String {
        let hash = self.derive("name", number);
        let bits = hash.as_ref().first_chunk().map_or(0, |bytes| u128::from_be_bytes(*bytes));
        format!("{DIRECTORY}/{bits:032x}")
    }

    /// Encrypts a record: a random nonce, followed by the sealed JSON.
    pub(super) fn seal(&self, number: u32, record: &SessionRecord) -> Option<Bytes> {
        let nonce = random()?;
        let mut text = serde_json::to_vec(record).ok()?;
        let unique = aead::Nonce::assume_unique_for_key(nonce);
        self.key(number)?.seal_in_place_append_tag(unique, aead::Aad::empty(), &mut text).ok()?;
        Some([&nonce[..], &text].concat().into())
    }

    /// Decrypts a record. Returns `None` if `data` was not sealed with this password and `number`.
    pub(super) fn open(&self, number: u32, data: &[u8]) -> Option<SessionRecord> {
        let (nonce, sealed) = data.split_first_chunk()?;
        let nonce = aead::Nonce::assume_unique_for_key(*nonce);
        let mut sealed = sealed.to_vec();
        let text = self.key(number)?.open_in_place(nonce, aead::Aad::empty(), &mut sealed).ok()?;
        serde_json::from_slice(text).ok()
    }

    fn key(&self, number: u32) -> Option<aead::LessSafeKey> {
        let key =
            aead::UnboundKey::new(&aead::CHACHA20_POLY1305, self.derive("key", number).as_ref());
        key.ok().map(aead::LessSafeKey::new)
    }

    fn derive(&self, purpose: &str, number: u32) -> hmac::Tag {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.0);
        hmac::sign(&key, format!("zkcells {purpose} {number}").as_bytes())
    }
}

/// 14 bits that stand for a cell in header zxids. Two cells may have the same tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tag(u16);

impl Tag {
    /// The client has sent a zxid that no gateway made, such as 0 or the zxid of an event.
    pub(super) const UNKNOWN: Tag = Tag(0);
    /// The client has not used any cell.
    const NO_CELL: Tag = Tag(1);
    const COUNT: u16 = 1 << 14;

    /// Returns the tag of a cell. `epoch` counts the promotions of a replicated cell.
    pub(super) fn of(cell: &str, epoch: u64) -> Tag {
        let hash = digest::digest(&digest::SHA256, format!("{cell} {epoch}").as_bytes());
        let bits = hash.as_ref().first_chunk().map_or(0, |bytes| u16::from_be_bytes(*bytes));
        Tag(2 + bits % (Self::COUNT - 2))
    }
}

/// The content of a header zxid. Clients send it back when they reconnect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClientPosition {
    /// Whether the client has records.
    pub(super) has_home: bool,
    /// The client's main cell: its home, or else the first cell that it read.
    pub(super) tag: Tag,
    /// The low bits of the last zxid that the client has seen in its main cell.
    zxid: i64,
}

impl ClientPosition {
    pub(super) const START: ClientPosition =
        ClientPosition { has_home: false, tag: Tag::NO_CELL, zxid: 0 };
    const ZXID_BITS: u32 = 48;
    const ZXID_MASK: i64 = (1 << Self::ZXID_BITS) - 1;
    const HAS_HOME: i64 = 1 << 62;

    pub(super) fn decode(header: i64) -> ClientPosition {
        let header = header.max(0);
        let tag = u16::try_from(header >> Self::ZXID_BITS).unwrap_or_default() % Tag::COUNT;
        let has_home = header & Self::HAS_HOME != 0;
        ClientPosition { has_home, tag: Tag(tag), zxid: header & Self::ZXID_MASK }
    }

    pub(super) fn encode(self) -> i64 {
        let home = if self.has_home { Self::HAS_HOME } else { 0 };
        home | (i64::from(self.tag.0) << Self::ZXID_BITS) | self.zxid
    }

    /// Returns the zxid for an event. Node's client resumes with it, so it must not look like a position.
    pub(super) fn event_zxid(zxid: i64) -> i64 {
        if zxid > Self::ZXID_MASK { -1 } else { zxid }
    }

    /// Notes that the client gets a reply of the cell `tag`, after all events up to `zxid`.
    pub(super) fn advance(&mut self, tag: Tag, zxid: i64) {
        if self.tag == Tag::NO_CELL {
            self.tag = tag;
        }
        if self.tag == tag {
            self.zxid = self.zxid.max(zxid.max(0) & Self::ZXID_MASK);
        }
    }

    pub(super) fn set_home(&mut self, tag: Tag) {
        let zxid = if self.tag == tag { self.zxid } else { 0 };
        *self = ClientPosition { has_home: true, tag, zxid };
    }

    /// Forgets the zxid if it is ahead of the cell `tag`, whose data must then have been wiped.
    pub(super) fn limit(&mut self, tag: Tag, newest: i64) {
        if self.tag == tag && self.zxid > newest & Self::ZXID_MASK {
            self.zxid = 0;
        }
    }

    /// Returns the last zxid that the client has seen in the cell `tag`, or 0 if that is not known.
    ///
    /// `newest` is the cell's current zxid, if the gateway has one.
    pub(super) fn zxid_in(mut self, tag: Tag, newest: Option<i64>) -> i64 {
        self.limit(tag, newest.unwrap_or(i64::MAX));
        if self.tag != tag || self.zxid == 0 {
            return 0;
        }
        (newest.unwrap_or_default() & !Self::ZXID_MASK) | self.zxid
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_password_and_the_number_of_a_record_open_it() {
        let own = Password::random().unwrap();
        let other = Password::random().unwrap();
        let record = SessionRecord { cell: "nyc".into(), session: 7, password: vec![1; 16] };
        let sealed = own.seal(1, &record).unwrap();
        assert_eq!(own.open(1, &sealed).unwrap().session, 7);
        assert!(own.open(0, &sealed).is_none() && other.open(1, &sealed).is_none());
        assert!(Password::of(own.session_id(), own.bytes()).is_some());
        assert!(Password::of(own.session_id(), other.bytes()).is_none());
    }

    /// The Rust client resumes with the highest zxid that it has seen.
    #[test]
    fn header_zxids_never_decrease() {
        let nyc = Tag::of("nyc", 0);
        let sjc = Tag::of("sjc", 0);
        let mut position = ClientPosition::START;
        let mut seen = vec![position.encode()];
        for (tag, zxid) in [(nyc, 900), (sjc, 5000), (nyc, 800)] {
            position.advance(tag, zxid);
            seen.push(position.encode());
        }
        assert_eq!([nyc, sjc].map(|tag| position.zxid_in(tag, Some(9000))), [900, 0]);
        assert_eq!(position.zxid_in(nyc, Some(10)), 0, "the cell was wiped");
        position.set_home(sjc);
        seen.push(position.encode());
        assert!(seen.is_sorted(), "{seen:?}");
        assert_eq!(ClientPosition::decode(position.encode()), position);
        assert_eq!(ClientPosition::decode(-1).tag, Tag::UNKNOWN);
    }
}
