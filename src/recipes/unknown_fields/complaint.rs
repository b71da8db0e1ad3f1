//! Reads what serde's error messages say about a type.

use serde::de::DeserializeOwned;

/// Why a type refuses a document.
pub(super) struct Complaint(Option<String>);

impl Complaint {
    pub(super) fn of<T: DeserializeOwned>(text: &str) -> Self {
        Complaint(serde_json::from_str::<T>(text).err().map(|err| err.to_string()))
    }

    fn after(&self, prefix: &str) -> Option<&str> {
        self.0.as_ref()?.strip_prefix(prefix)
    }

    /// Returns the field that the document has twice.
    pub(super) fn duplicate_field(&self) -> Option<String> {
        Some(self.after("duplicate field `")?.split_once('`')?.0.to_owned())
    }

    pub(super) fn is_unknown_variant(&self) -> bool {
        self.after("unknown variant ").is_some()
    }

    /// Returns the variants that an enum has, if the document names another.
    pub(super) fn other_variants(&self) -> impl Iterator<Item = &str> {
        let list = self.after("unknown variant ").and_then(|it| it.rsplit_once(", expected "));
        list.into_iter().flat_map(|(_, names)| names.split('`').skip(1).step_by(2))
    }

    /// Whether the document has an array in the place of a map.
    pub(super) fn expects_map(&self) -> bool {
        self.after("invalid type: sequence, expected a map").is_some()
    }

    /// Whether the document is valid, except perhaps for the length of an array.
    pub(super) fn reads_array(&self) -> bool {
        self.0.is_none() || self.after("invalid length ").is_some()
    }
}
