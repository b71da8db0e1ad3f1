//! `FieldEdit`: a change to one field, in any format.

use std::str::FromStr;

use serde::de::IgnoredAny;

use super::name::FieldName;

/// What [`patch`](super::patch()) does about fields that the data lacks. By default, they are errors.
#[derive(Clone, Copy, Debug, Default)]
pub struct MissingFields {
    /// Whether a field that is to be set is created.
    pub are_created: bool,
    /// Whether a field that is to be removed is ignored.
    pub are_ignored: bool,
}

impl MissingFields {
    /// The rule for the result of [`edits_between`](super::edits_between).
    pub const ALLOWED: MissingFields = MissingFields { are_created: true, are_ignored: true };
}

/// A change to one field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldEdit {
    /// `FIELD=TEXT`: the field keeps its type. A new field is JSON if the text is, and a string otherwise.
    /// It is an error if a new field would not be a string although all its siblings are, because the intended type is
    /// then unclear.
    Assign(FieldName, String),
    /// `FIELD:=JSON`: the field gets exactly this value.
    Replace(FieldName, String),
    /// The field is removed.
    Remove(FieldName),
}

impl FromStr for FieldEdit {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) = text.split_once('=').ok_or("expected FIELD=VALUE or FIELD:=JSON")?;
        let Some(name) = name.strip_suffix(':') else {
            return Ok(FieldEdit::Assign(name.parse()?, value.into()));
        };
        serde_json::from_str::<IgnoredAny>(value)
            .map_err(|err| format!("the value is not JSON: {err}"))?;
        Ok(FieldEdit::Replace(name.parse()?, value.trim().into()))
    }
}

impl FieldEdit {
    /// Returns the field.
    pub fn name(&self) -> &FieldName {
        let (FieldEdit::Assign(name, _) | FieldEdit::Replace(name, _) | FieldEdit::Remove(name)) =
            self;
        name
    }

    /// Whether it may append to an array or remove an element, so that it would change its own result again.
    pub fn is_by_position(&self) -> bool {
        let keys = &self.name().keys;
        match self {
            FieldEdit::Remove(_) => keys.last().is_some_and(|key| key.parse::<usize>().is_ok()),
            _ => keys.iter().any(|key| key == "-"),
        }
    }

    /// Fails unless this edit may continue without its field.
    pub(super) fn check_missing(&self, missing: MissingFields) -> Result<(), String> {
        let name = self.name();
        match self {
            FieldEdit::Remove(_) if missing.are_ignored => Ok(()),
            FieldEdit::Remove(_) => Err(format!("it has no field {name}; add -f to ignore that")),
            _ if missing.are_created => Ok(()),
            _ => Err(format!("it has no field {name}; add -c to create it")),
        }
    }
}
