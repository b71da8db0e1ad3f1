//! The header zxids of the read port tell any gateway which events a client has missed between two connections.
//!
//! The read port serves many cells, but a client remembers only one zxid. So each reply header has a [`ClientPosition`]
//! in place of a real zxid. A cell's *history* is its sequence of transactions, which starts anew if its data is wiped.

use ring::digest::{SHA256, digest};

/// Returns random bytes from the operating system.
#[cfg(not(test))]
pub(crate) fn random<const N: usize>() -> Option<[u8; N]> {
    use ring::rand::{SecureRandom as _, SystemRandom};
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).ok().map(|()| bytes)
}

/// Returns bytes that the seed of a simulation repeats.
#[cfg(test)]
pub(crate) fn random<const N: usize>() -> Option<[u8; N]> {
    Some(std::array::from_fn(|_| fastrand::u8(..)))
}

/// 18 bits that stand for one history of one cell. Zxids can be compared only if they have the same tag.
///
/// Two cells may have the same tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tag(u32);

impl Tag {
    const COUNT: u32 = 1 << 18;

    /// Returns the tag that all gateways compute from `identity`.
    pub(crate) fn of(identity: &str) -> Tag {
        let hash = digest(&SHA256, identity.as_bytes());
        Tag::from_bytes(hash.as_ref().first_chunk().copied().unwrap_or_default())
    }

    /// Returns a tag that no client has seen.
    pub(crate) fn random() -> Option<Tag> {
        random().map(Tag::from_bytes)
    }

    /// Never returns 0, which a header uses for no tag.
    fn from_bytes(bytes: [u8; 4]) -> Tag {
        Tag(1 + u32::from_be_bytes(bytes) % (Tag::COUNT - 1))
    }
}

/// Whether `zxid` belongs to a transaction, which all servers get.
///
/// Until the first transaction after an election, the leader reports the start of its epoch. Its followers report the
/// last transaction before it, even after a `sync`. So in ZooKeeper 3.8.0, they refuse a client that has seen the
/// leader's zxid.
pub(crate) fn is_transaction(zxid: i64) -> bool {
    zxid > 0 && zxid & i64::from(u32::MAX) != 0
}

/// The content of a header zxid. Clients send it back when they reconnect.
///
/// | bits | 62 | 61 to 44 | 43 to 0 |
/// |---|---|---|---|
/// | | always 1, unlike in a cell's zxid | `tag` | `zxid` |
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClientPosition {
    /// The client's main cell, which is the first that it has read.
    pub(crate) tag: Option<Tag>,
    /// The low bits of the last zxid that the client has seen there; 0 if there is none.
    zxid: i64,
}

/// How a client's last zxid compares with a cell's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RelativePosition {
    /// The cell is not the client's main cell, or the client has seen nothing of its present history.
    Unknown,
    /// The client has seen the cell up to this zxid.
    At(i64),
    /// The client has seen more than the cell has now.
    Ahead,
}

impl ClientPosition {
    const MARK: i64 = 1 << 62;
    const TAG_SHIFT: u32 = 44;
    const ZXID_MASK: i64 = (1 << Self::TAG_SHIFT) - 1;

    /// Whether `zxid` comes from a read port.
    pub(crate) fn is_header(zxid: i64) -> bool {
        zxid >= Self::MARK
    }

    /// Returns the default position for a zxid that no gateway made, such as 0 or the zxid of an event.
    pub(crate) fn decode(header: i64) -> ClientPosition {
        let fields = header.saturating_sub(Self::MARK).max(0);
        let tag = u32::try_from(fields >> Self::TAG_SHIFT).ok().filter(|bits| *bits != 0);
        ClientPosition { tag: tag.map(Tag), zxid: fields & Self::ZXID_MASK }
    }

    pub(crate) fn encode(self) -> i64 {
        let tag = self.tag.map_or(0, |tag| i64::from(tag.0));
        Self::MARK | (tag << Self::TAG_SHIFT) | self.zxid
    }

    /// Notes that the client gets a reply of the cell `tag`, after all events up to `zxid`.
    pub(crate) fn advance(&mut self, tag: Option<Tag>, zxid: i64) {
        let Some(tag) = tag else { return };
        // Header zxids must not decrease, because the Rust client resumes with the highest one that it has seen.
        if *self.tag.get_or_insert(tag) == tag
            && is_transaction(zxid)
            && self.relative_position(tag, zxid) != RelativePosition::Ahead
        {
            self.zxid = zxid & Self::ZXID_MASK;
        }
    }

    /// Compares the position with the cell `tag`, which has reached `newest`.
    ///
    /// The low bits wrap around after 4,096 leader elections. So the client counts as behind by up to half as many.
    pub(crate) fn relative_position(self, tag: Tag, newest: i64) -> RelativePosition {
        if self.tag != Some(tag) || self.zxid == 0 {
            return RelativePosition::Unknown;
        }
        let distance = newest.wrapping_sub(self.zxid) & Self::ZXID_MASK;
        // A client that is ahead gives a distance that has wrapped around, or that leads to a negative zxid.
        if distance > Self::ZXID_MASK / 2 || distance > newest {
            RelativePosition::Ahead
        } else {
            RelativePosition::At(newest - distance)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The Rust client resumes with the highest zxid that it has seen.
    #[test]
    fn header_zxids_never_decrease() {
        let [nyc, sjc] = ["nyc", "sjc"].map(Tag::of);
        let mut position = ClientPosition::default();
        let mut seen = vec![position.encode()];
        for (tag, zxid) in [(nyc, 900), (sjc, 5000), (nyc, 800)] {
            position.advance(Some(tag), zxid);
            seen.push(position.encode());
            assert_eq!(ClientPosition::decode(position.encode()), position);
        }
        assert_eq!(position.relative_position(nyc, 9000), RelativePosition::At(900));
        assert_eq!(position.relative_position(sjc, 9000), RelativePosition::Unknown);
        assert!(seen.is_sorted(), "{seen:?}");
        assert_eq!(
            [-1, 0, 99_999 << 32].map(ClientPosition::decode),
            [ClientPosition::default(); 3]
        );
    }

    #[test]
    fn a_position_survives_the_wrap_of_its_bits_and_shows_a_restore() {
        let nyc = Tag::of("nyc");
        let seen = (8191 << 32) + 70;
        let mut position = ClientPosition::default();
        position.advance(Some(nyc), seen);
        assert_eq!(position.relative_position(nyc, (8193 << 32) + 1), RelativePosition::At(seen));
        assert_eq!(position.relative_position(nyc, seen - 1), RelativePosition::Ahead);
        assert_eq!(
            position.relative_position(nyc, 5),
            RelativePosition::Ahead,
            "the cell was wiped"
        );
    }

    /// ZooKeeper 3.8.0 with local sessions, where no session opens a transaction after an election.
    #[test]
    fn a_client_of_a_new_leader_is_not_ahead_of_its_followers() {
        let nyc = Tag::of("nyc");
        let mut position = ClientPosition::default();
        position.advance(Some(nyc), 0x1_0000_0029);
        position.advance(Some(nyc), 0x2_0000_0000);
        assert_eq!(
            position.relative_position(nyc, 0x1_0000_0029),
            RelativePosition::At(0x1_0000_0029)
        );
    }
}
