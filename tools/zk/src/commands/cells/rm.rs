//! `zk cells rm`: removes a cell from the configuration file.

use std::fs::File;
use std::io;
use std::io::Write as _;
use std::path::Path;

use serde_json::{Deserializer, Value};
use zkcells::{CellsBuilder, Error, ErrorKind};
use zkcells_data::inspect::item::Item;

use super::add::while_locked;
use crate::context::Context;
use crate::exit::Stop;
use crate::input::new_file::file_error;
use crate::term::output::print_message;

/// Follows the name of a cell in the key of its read server.
const READ_SERVER_SUFFIX: &str = ":_zkocc";

/// The arguments of `zk cells rm`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
This edits the same file as zk cells add. No server is contacted, and no node is deleted.

Example:
  zk cells rm prod")]
pub(super) struct RmArgs {
    /// The name of the cell, as in /zk/NAME
    name: String,
}

pub(super) fn run(
    context: &mut Context,
    configuration: CellsBuilder,
    args: RmArgs,
) -> Result<(), Stop> {
    let name = args.name.as_str();
    let file = configuration.file_to_edit()?;
    while_locked(&file, || remove(&file, name))?;
    print_message(format!("removed {name} from {}; its nodes stay on the servers", file.display()));
    if configuration.build().is_ok_and(|cells| cells.known().iter().any(|it| it.as_str() == name)) {
        print_message(format!("another entry still configures {name}; see zk cells"));
    }
    context.out.item(|| Item::default().with("name", name).with("file", file.to_string_lossy()))
}

/// Removes the cell `name` and its read server. The other entries keep their layout, and `file` its owner.
fn remove(file: &Path, name: &str) -> Result<(), Error> {
    let unusable = |err: io::Error| file_error(file, err);
    let bytes = CellsBuilder::read_file(file).map_err(unusable)?;
    let (mark, old) =
        zkcells_text::editable(&bytes).map_err(|why| unusable(io::Error::other(why)))?;
    let new =
        without(&old, name).ok_or_else(|| unusable(io::Error::other("it is not a JSON object")))?;
    if new == old {
        let why = format!("{} has no {name:?}; see zk cells", file.display());
        return Err(Error::from(ErrorKind::UnknownCell).with_detail(why));
    }
    // The spaces keep the file valid until it is shortened.
    let mut padded = [mark, new.as_bytes()].concat();
    padded.resize(bytes.len(), b' ');
    let mut open = File::options().write(true).open(file).map_err(unusable)?;
    open.write_all(&padded).map_err(unusable)?;
    open.set_len((mark.len() + new.len()) as u64).map_err(unusable)
}

/// Returns the JSON object `text` without the keys of the cell `name`, or `None` if it is malformed.
fn without(text: &str, name: &str) -> Option<String> {
    let (start, mut rest) = text.split_at(text.find('{')? + 1);
    let mut kept = String::new();
    while !rest.trim_start().starts_with('}') {
        let after_comma = rest.trim_start().strip_prefix(',').unwrap_or(rest);
        let (key, after_key) = split_value(after_comma)?;
        let (_, after_value) = split_value(after_key.trim_start().strip_prefix(':')?)?;
        if key.as_str()?.trim_end_matches(READ_SERVER_SUFFIX) != name {
            // The first entry that stays must not start with a comma.
            let entry = if kept.is_empty() { after_comma } else { rest };
            kept.push_str(entry.strip_suffix(after_value)?);
        }
        rest = after_value;
    }
    Some(format!("{start}{kept}{rest}"))
}

/// Returns the first JSON value of `text`, and the text after it.
fn split_value(text: &str) -> Option<(Value, &str)> {
    let mut values = Deserializer::from_str(text).into_iter::<Value>();
    let value = values.next()?.ok()?;
    Some((value, text.get(values.byte_offset()..)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_entries_keep_their_text() {
        for (old, new) in [
            ("{\n  \"a\": \"x\",\n  \"b\": \"y\"\n}\n", Some("{\n  \"b\": \"y\"\n}\n")),
            (r#"{"c": "},", "a": ["x"] , "b":{"a": 1}}"#, Some(r#"{"c": "}," , "b":{"a": 1}}"#)),
            (r#"{"ab": "x", "a:_zkocc": "y", "a": "z"}"#, Some(r#"{"ab": "x"}"#)),
            (r#"{"a": "x"}"#, Some("{}")),
            (r#"{"a": "x", "b""#, None),
        ] {
            assert_eq!(without(old, "a").as_deref(), new, "{old}");
        }
    }
}
