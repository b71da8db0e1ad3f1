//! String and `serde` conversions for `ZkPath` and `CellName`.

use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::error::{Error, Result};
use super::path::{CellName, ZkPath};

macro_rules! text_conversions {
    ($($name:ident)*) => {$(
        impl FromStr for $name {
            type Err = Error;
            fn from_str(text: &str) -> Result<Self> {
                $name::new(text)
            }
        }

        impl TryFrom<&str> for $name {
            type Error = Error;
            fn try_from(text: &str) -> Result<Self> {
                $name::new(text)
            }
        }

        impl TryFrom<String> for $name {
            type Error = Error;
            fn try_from(text: String) -> Result<Self> {
                $name::new(text)
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                $name::new(String::deserialize(deserializer)?).map_err(de::Error::custom)
            }
        }
    )*};
}

text_conversions! { CellName ZkPath }

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked_when_they_are_parsed() {
        assert_eq!("/a/b".parse::<ZkPath>().unwrap(), "/a/b");
        assert_eq!(CellName::try_from("nyc").unwrap().as_str(), "nyc");
        assert!(ZkPath::try_from("a".to_string()).is_err());
        let read: (ZkPath, CellName) = serde_json::from_str(r#"["/a", "nyc"]"#).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), r#"["/a","nyc"]"#);
        let err = serde_json::from_str::<ZkPath>(r#""a""#).unwrap_err().to_string();
        assert!(err.starts_with("path a: bad path: it must start with /"), "{err}");
    }
}
