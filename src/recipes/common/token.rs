//! Fencing tokens: they order the grants of a lock.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use super::node_names::LockMode;
use crate::model::{Error, ErrorKind, Hosts, Result, Session};

/// The fencing token of a grant: a later grant of the same lock has a greater token.
///
/// A resource that gets the token with each request can reject tokens older than the newest it has seen. So it
/// is safe from holders that do not know yet that they lost the lock. No clock and no timeout is involved.
/// [`FencedRegister`](crate::recipes::FencedRegister) is such a resource.
///
/// Tokens are zxids of one ensemble. Tokens of different cells are not comparable. After an ensemble is
/// restored from a backup, its zxids may restart at a lower value. In a replicated cell
/// ([`GlobalConn`](crate::GlobalConn)), each new primary has its own zxids, so the epoch
/// ([`Session::epoch`](crate::Session::epoch)) is compared first.
///
/// A [`ZkConn`](crate::ZkConn) without a [label](crate::SessionOptions::with_label) has no cell name, and its
/// address cannot serve as a name, because one ensemble has many possible connect strings. Its tokens have the
/// cell `server`, as with `zk --server`, so they are also comparable with tokens of another ensemble without a
/// name. Use labels to distinguish ensembles. All clients of a lock need the same cell name or label, or none.
///
/// Its text form is `cell/epoch/mode/zxid`:
///
/// ```
/// use zkcells::recipes::Token;
/// let older: Token = "nyc/0/w/0x100000002".parse()?;
/// let newer: Token = "nyc/0/w/0x100000003".parse()?;
/// assert!(older < newer);
/// assert_eq!(newer.to_string(), "nyc/0/w/0x100000003");
/// let other: Token = "sjc/0/w/0x1".parse()?;
/// assert_eq!(older.partial_cmp(&other), None);
/// # Ok::<(), zkcells::Error>(())
/// ```
///
/// Fencing tokens are the sequencers of Chubby (Burrows, 2006).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Token {
    cell: Arc<str>,
    epoch: u64,
    mode: LockMode,
    zxid: i64,
}

impl Token {
    /// The token of a grant in `cell` by transaction `zxid`. A `cell` of the form `host:port,…` becomes `server`.
    pub fn new(cell: impl Into<Arc<str>>, epoch: u64, mode: LockMode, zxid: i64) -> Self {
        let cell = cell.into();
        let is_address = cell.contains(':') && Hosts::parse(&cell).is_ok();
        Token {
            cell: if is_address { Hosts::UNNAMED_CELL.into() } else { cell },
            epoch,
            mode,
            zxid,
        }
    }

    /// The token of a grant in the cell and the epoch of `session` by transaction `zxid`.
    pub(crate) fn of(session: &Session, mode: LockMode, zxid: i64) -> Self {
        Token::new(session.cell(), session.epoch(), mode, zxid)
    }

    /// The cell of the grant ([`Session::cell`](crate::Session::cell)), or `server` if it has no name.
    pub fn cell(&self) -> &str {
        &self.cell
    }

    /// The epoch: how many times the replicated cell has changed its primary.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether the grant is exclusive or shared.
    pub fn mode(&self) -> LockMode {
        self.mode
    }

    /// The zxid of the grant.
    pub fn zxid(&self) -> i64 {
        self.zxid
    }

    /// The token as one positive number that has the same order, for a resource that cannot parse tokens.
    ///
    /// It is the zxid, plus 2⁵² for each promotion of a replicated cell, so it needs all 63 bits. Returns `None` if
    /// that does not fit: after 2,047 promotions, or a million leader elections in one ensemble of such a cell.
    ///
    /// ```
    /// use zkcells::recipes::Token;
    /// let before: Token = "global/1/w/0x2784".parse()?;
    /// let after: Token = "global/2/w/0x23a8".parse()?;
    /// assert!(before.zxid() > after.zxid() && before.number() < after.number());
    /// # Ok::<(), zkcells::Error>(())
    /// ```
    pub fn number(&self) -> Option<i64> {
        const PER_PROMOTION: i64 = 1 << 52;
        let Some(promotions) = self.epoch.checked_sub(1) else { return Some(self.zxid) };
        let base = i64::try_from(promotions).ok()?.checked_mul(PER_PROMOTION)?;
        (0..PER_PROMOTION).contains(&self.zxid).then(|| base + self.zxid)
    }
}

impl PartialOrd for Token {
    /// `None` for tokens of different cells.
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        if self.cell != other.cell {
            return None;
        }
        match (self.epoch, self.zxid).cmp(&(other.epoch, other.zxid)) {
            Ordering::Equal if self.mode != other.mode => None,
            ordering => Some(ordering),
        }
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = match self.mode {
            LockMode::Exclusive => 'w',
            LockMode::Shared => 'r',
        };
        write!(f, "{}/{}/{mode}/{:#x}", self.cell, self.epoch, self.zxid)
    }
}

impl FromStr for Token {
    type Err = Error;

    /// # Errors
    ///
    /// `BadArguments`, with the text and the expected form.
    fn from_str(text: &str) -> Result<Self> {
        parse(text).ok_or_else(|| {
            Error::new("token", text, ErrorKind::BadArguments)
                .with_detail("expected cell/epoch/mode/zxid, as in nyc/0/w/0x100000002")
        })
    }
}

fn parse(text: &str) -> Option<Token> {
    let mut parts = text.rsplitn(4, '/');
    let zxid = i64::from_str_radix(parts.next()?.strip_prefix("0x")?, 16).ok()?;
    let mode = match parts.next()? {
        "w" => LockMode::Exclusive,
        "r" => LockMode::Shared,
        _ => return None,
    };
    let epoch = parts.next()?.parse().ok()?;
    let cell = parts.next().filter(|cell| !cell.is_empty())?;
    Some(Token::new(cell, epoch, mode, zxid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_primary_counts_more_than_any_transaction() {
        let old = Token::new("global", 1, LockMode::Exclusive, 900);
        let new = Token::new("global", 2, LockMode::Exclusive, 5);
        assert!(old < new);
    }

    #[test]
    fn a_token_has_no_number_that_could_be_out_of_order() {
        let number = |epoch, zxid| Token::new("global", epoch, LockMode::Exclusive, zxid).number();
        assert_eq!([number(0, i64::MAX), number(1, 7)], [Some(i64::MAX), Some(7)]);
        assert_eq!(number(2048, (1 << 52) - 1), Some(i64::MAX));
        assert_eq!([number(2049, 0), number(1, 1 << 52)], [None, None]);
    }

    #[test]
    fn tokens_do_not_depend_on_the_spelling_of_an_address() {
        let older = Token::new("a:2181,b:2181", 0, LockMode::Exclusive, 7);
        assert_eq!(older.to_string(), "server/0/w/0x7");
        for address in ["b:2181,a:2181", "127.0.0.1:2181/app", "[::1]:2181", "server"] {
            let newer: Token = format!("{address}/0/w/0x8").parse().unwrap();
            assert!(older < newer, "{address}");
        }
        assert_eq!(older.partial_cmp(&"nyc/0/w/0x8".parse().unwrap()), None);
    }

    #[test]
    fn bad_tokens_are_refused() {
        for text in ["", "nyc/0/w/7", "nyc/0/x/0x7", "/0/w/0x7", "0/w/0x7", "nyc/a/w/0x7"] {
            let err = text.parse::<Token>().unwrap_err();
            assert_eq!(err.kind(), ErrorKind::BadArguments, "{text}");
        }
    }
}
