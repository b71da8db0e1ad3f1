//! `Item`: builds one JSON object for `zk --json` and for the gateway's HTTP API.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use zkcells::recipes::Owner;
use zkcells::{Stat, ZkPath, null};

/// Formats the session that owns a node in hexadecimal; `0x0` for a persistent node.
pub fn session(stat: &Stat) -> String {
    format!("{:#x}", stat.ephemeral_owner)
}

/// A JSON object with its fields in this order. Fields without a value are omitted.
#[derive(Clone, Debug, Default)]
pub struct Item(String);

impl Item {
    /// An object about the node `path`.
    pub fn new(path: &ZkPath) -> Self {
        Item::default().with("path", path.as_str())
    }

    /// Adds the field `name`, unless `value` is null.
    pub fn with(self, name: &str, value: impl Serialize) -> Self {
        match serde_json::to_string(&value) {
            Ok(json) if json != "null" => self.with_json(name, &json),
            // Strings, numbers and lists of them always convert to JSON.
            _ => self,
        }
    }

    pub(crate) fn with_list(self, name: &str, items: impl Iterator<Item = Item>) -> Self {
        let items: Vec<String> = items.map(|item| item.to_string()).collect();
        self.with_json(name, &format!("[{}]", items.join(",")))
    }

    /// Adds the data of a node: as text if it is UTF-8, and otherwise as base64. Null data is `null`.
    pub fn with_data(self, data: &[u8]) -> Self {
        match std::str::from_utf8(data) {
            _ if null::is_null(data) => self.with_json("data", "null"),
            Ok(text) => self.with("data", text),
            Err(_) => self.with("data_base64", STANDARD.encode(data)),
        }
    }

    /// Adds host and process, and the owner's info if it has one.
    pub(crate) fn with_owner(self, owner: Option<&Owner>) -> Self {
        let item = self
            .with("hostname", owner.map(|owner| &owner.hostname))
            .with("pid", owner.map(|owner| owner.pid));
        match owner.and_then(|owner| owner.info.as_ref()) {
            Some(info) => item.with("info", info),
            None => item,
        }
    }

    /// Adds host and process if they are known, and otherwise the data of the node.
    pub(crate) fn with_owner_or_data(self, owner: Option<&Owner>, data: &[u8]) -> Self {
        if owner.is_some() { self.with_owner(owner) } else { self.with_data(data) }
    }

    /// Adds the creation time of a node, by its server's clock, and the session that owns it.
    pub(crate) fn with_origin(self, stat: &Stat) -> Self {
        self.with("ctime", stat.ctime).with("session", session(stat))
    }

    fn with_json(mut self, name: &str, json: &str) -> Self {
        let before = if self.0.is_empty() { "" } else { "," };
        self.0.push_str(&format!("{before}\"{name}\":"));
        // JSON allows some control characters, but a terminal would interpret them. Some readers split
        // lines at Unicode's separators.
        for c in json.chars() {
            if crate::decode::is_terminal_control(c) || matches!(c, '\u{2028}' | '\u{2029}') {
                self.0.push_str(&format!("\\u{:04x}", u32::from(c)))
            } else {
                self.0.push(c)
            }
        }
        self
    }
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{{}}}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_keep_their_order_and_are_omitted_without_a_value() {
        let list = [Item::default().with("n", 1), Item::default()].into_iter();
        let item = Item::default().with("z", "\u{9b}\"\n").with("b", None::<u8>).with("a", true);
        let text = r#"{"z":"\u009b\"\n","a":true,"list":[{"n":1},{}]}"#;
        assert_eq!(item.with_list("list", list).to_string(), text);
    }

    #[test]
    fn data_that_is_not_utf8_is_base64() {
        let json = |data| Item::new(&ZkPath::root()).with_data(data).to_string();
        assert_eq!(json("é".as_bytes()), r#"{"path":"/","data":"é"}"#);
        assert_eq!(json(b"\xff\x00"), r#"{"path":"/","data_base64":"/wA="}"#);
    }
}
