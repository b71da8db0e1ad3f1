//! Fencing tokens: they order the grants of a lock.
//!
//! A token never names an address, because an address has many spellings. So comparing the tokens of two unnamed
//! ensembles is meaningless.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::layouts::node_names::LockMode;
use crate::model::{Error, ErrorKind, Hosts, Result, Session};

/// The fencing token of a grant: a later grant of the same lock has a greater token.
///
/// A resource that gets the token with each request can reject tokens older than the newest it has seen. So it
/// is safe from holders that do not know yet that they lost the lock. No clock and no timeout is involved.
/// [`FencedRegister`](crate::recipes::FencedRegister) is such a resource.
///
/// Tokens are zxids of one ensemble, so tokens of different cells are not comparable. After an ensemble is restored
/// from a backup, its zxids may restart at a lower value.
///
/// All clients of a lock must use the same cell name or [label](crate::SessionOptions::with_label), or all must use
/// none. A [`ZkConn`](crate::ZkConn) without a label has no cell name, so its tokens have the cell `server`, as with
/// `zk --server`. (Its address cannot serve as a name, because one ensemble has many possible connect strings.) Tokens
/// of two unnamed ensembles therefore look comparable, so use labels to tell ensembles apart.
///
/// Its text form, which serde uses too, is `cell/mode/zxid`:
///
/// ```
/// use zkcells::recipes::Token;
/// let older: Token = "nyc/w/0x100000002".parse()?;
/// let newer: Token = "nyc/w/0x100000003".parse()?;
/// assert!(older < newer);
/// assert_eq!(newer.to_string(), "nyc/w/0x100000003");
/// let other: Token = "sjc/w/0x1".parse()?;
/// assert_eq!(older.partial_cmp(&other), None);
/// # Ok::<(), zkcells::Error>(())
/// ```
///
/// Fencing tokens are the sequencers of Chubby (Burrows, 2006).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Token {
    cell: Arc<str>,
    mode: LockMode,
    zxid: i64,
}

impl Token {
    /// The token of a grant in `cell` by transaction `zxid`. A `cell` of the form `host:port,…` becomes `server`.
    pub fn new(cell: impl Into<Arc<str>>, mode: LockMode, zxid: i64) -> Self {
        let cell = cell.into();
        let is_address = cell.contains(':') && Hosts::parse(&cell).is_ok();
        Token { cell: if is_address { Hosts::UNNAMED_CELL.into() } else { cell }, mode, zxid }
    }

    /// The token of a grant in the cell of `session` by transaction `zxid`.
    pub(crate) fn of(session: &Session, mode: LockMode, zxid: i64) -> Self {
        Token::new(session.cell(), mode, zxid)
    }

    /// The cell of the grant ([`Session::cell`](crate::Session::cell)), or `server` if it has no name.
    pub fn cell(&self) -> &str {
        &self.cell
    }

    /// Whether the grant is exclusive or shared.
    pub fn mode(&self) -> LockMode {
        self.mode
    }

    /// The zxid of the grant. It has the same order as the token, for a resource that cannot parse tokens.
    pub fn zxid(&self) -> i64 {
        self.zxid
    }
}

impl PartialOrd for Token {
    /// `None` for tokens of different cells.
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        if self.cell != other.cell {
            return None;
        }
        match self.zxid.cmp(&other.zxid) {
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
        write!(f, "{}/{mode}/{:#x}", self.cell, self.zxid)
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
                .with_detail("expected cell/mode/zxid, as in nyc/w/0x100000002")
        })
    }
}

impl Serialize for Token {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Token {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

fn parse(text: &str) -> Option<Token> {
    let mut parts = text.rsplitn(3, '/');
    let zxid = zkcells_wire::parse_id(parts.next()?).filter(|zxid| *zxid >= 0)?;
    let mode = match parts.next()? {
        "w" => LockMode::Exclusive,
        "r" => LockMode::Shared,
        _ => return None,
    };
    let cell = parts.next().filter(|cell| !cell.is_empty())?;
    Some(Token::new(cell, mode, zxid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_do_not_depend_on_the_spelling_of_an_address() {
        let older = Token::new("a:2181,b:2181", LockMode::Exclusive, 7);
        assert_eq!(older.to_string(), "server/w/0x7");
        for address in ["b:2181,a:2181", "127.0.0.1:2181/app", "[::1]:2181", "server"] {
            let newer: Token = format!("{address}/w/0x8").parse().unwrap();
            assert!(older < newer, "{address}");
        }
        assert_eq!(older.partial_cmp(&"nyc/w/0x8".parse().unwrap()), None);
    }

    #[test]
    fn bad_tokens_are_refused() {
        for text in ["", "nyc/w/7", "nyc/x/0x7", "/w/0x7", "w/0x7"] {
            let err = text.parse::<Token>().unwrap_err();
            assert_eq!(err.kind(), ErrorKind::BadArguments, "{text}");
        }
    }

    #[test]
    fn json_has_the_text_form() {
        let token: Token = serde_json::from_str(r#""nyc/r/0x1f""#).unwrap();
        assert_eq!(token, Token::new("nyc", LockMode::Shared, 31));
        assert_eq!(serde_json::to_value(token).unwrap(), "nyc/r/0x1f");
    }
}
