//! A JSON value type for the configuration file. It keeps the order of keys and rejects duplicate keys.
//!
//! Derived readers would quote a misplaced secret in their errors, and could not say why a value fits none of its forms.

use std::fmt;

use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

use crate::model::Hosts;

/// A JSON value. `serde_json::Value` would silently accept duplicate keys.
#[derive(Clone, Debug)]
pub(super) enum ConfigValue {
    Null,
    Bool(bool),
    Number(String),
    Text(String),
    Array(Vec<ConfigValue>),
    Object(Vec<(String, ConfigValue)>),
}

impl ConfigValue {
    /// Parses `text`. The error is one line, with the line and the column in `text`.
    pub(super) fn parse(text: &[u8]) -> Result<ConfigValue, String> {
        zkcells_text::json::parse(&zkcells_text::decode(text)?)
    }

    /// Describes the value for an error message.
    pub(super) fn describe(&self) -> String {
        match self {
            ConfigValue::Bool(value) => value.to_string(),
            ConfigValue::Number(number) => format!("the number {number}"),
            ConfigValue::Text(text) => {
                let start: String = Hosts::without_credentials(text).chars().take(80).collect();
                format!("the string {start:?}")
            }
            other => other.kind().into(),
        }
    }

    /// Describes the type of the value for an error message.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            ConfigValue::Null => "null",
            ConfigValue::Bool(_) => "a boolean",
            ConfigValue::Number(_) => "a number",
            ConfigValue::Text(_) => "a string",
            ConfigValue::Array(_) => "an array",
            ConfigValue::Object(_) => "an object",
        }
    }
}

impl<'de> Deserialize<'de> for ConfigValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ConfigValueVisitor)
    }
}

struct ConfigValueVisitor;

impl<'de> Visitor<'de> for ConfigValueVisitor {
    type Value = ConfigValue;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<ConfigValue, E> {
        Ok(ConfigValue::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<ConfigValue, E> {
        Ok(ConfigValue::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<ConfigValue, E> {
        Ok(ConfigValue::Number(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<ConfigValue, E> {
        Ok(ConfigValue::Number(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<ConfigValue, E> {
        Ok(ConfigValue::Number(value.to_string()))
    }

    fn visit_str<E>(self, value: &str) -> Result<ConfigValue, E> {
        Ok(ConfigValue::Text(value.to_string()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<ConfigValue, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = seq.next_element()? {
            items.push(item);
        }
        Ok(ConfigValue::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<ConfigValue, A::Error> {
        let mut seen = std::collections::HashSet::new();
        let mut entries = Vec::new();
        while let Some(key) = map.next_key::<String>()? {
            if !seen.insert(key.clone()) {
                return Err(de::Error::custom(format_args!("duplicate key {key:?}")));
            }
            entries.push((key, map.next_value()?));
        }
        Ok(ConfigValue::Object(entries))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_line_and_column() {
        let line = |text: &str| ConfigValue::parse(text.as_bytes()).unwrap_err();
        assert_eq!(line(""), "EOF while parsing a value at line 1 column 0");
        assert_eq!(line("{\"a\":\n 1,}"), "trailing comma at line 2 column 4");
        assert_eq!(line("{} {}"), "trailing characters at line 1 column 4");
        assert_eq!(line("{\"a\": 1,\n \"a\": 2}"), "duplicate key \"a\" at line 2 column 4");
        assert_eq!(
            line("{\"n\": {\"a\": 1, \"a\": 2}}"),
            "duplicate key \"a\" at line 1 column 18"
        );
    }
}
