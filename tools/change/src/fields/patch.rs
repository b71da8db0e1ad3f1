//! Applies edits to the data of a node, in whichever format it has.

use zkcells::{Error, ErrorKind, ZkPath};
use zkcells_data::decode::{Compression, MAX_UNPACKED};

use super::edit::{FieldEdit, MissingFields};
use super::{json, lines};

/// The most fields that one command may change.
pub const MAX_PATCHED_FIELDS: usize = 10_000;

/// Returns `data` with `edits` applied in order. Compressed data is compressed again if it has changed, and a byte order
/// mark stays.
///
/// ```
/// use zkcells_change::fields::{MissingFields, patch};
/// let path = zkcells::ZkPath::new("/config")?;
/// let edits = ["pool=20".parse().unwrap()];
/// let new = patch(&path, br#"{"z": 1.50, "pool": 10}"#, &edits, MissingFields::default())?;
/// assert_eq!(new, br#"{"z": 1.50, "pool": 20}"#);
/// # Ok::<(), zkcells::Error>(())
/// ```
///
/// # Errors
///
/// `BadData` if `data` is neither a JSON object or array nor `KEY=VALUE` lines in UTF-8, or if an edit does not
/// fit it.
pub fn patch(
    path: &ZkPath,
    data: &[u8],
    edits: &[FieldEdit],
    missing: MissingFields,
) -> Result<Vec<u8>, Error> {
    let failed = |why: String| Error::new("", path, ErrorKind::BadData).with_detail(why);
    let unusable = |why| failed(format!("its data is not KEY=VALUE lines, and not JSON: {why}"));
    let (compression, content) = Compression::unpack(data).unzip();
    if compression.is_none() && Compression::is_too_large(data) {
        return Err(failed(format!("it unpacks to over {} MiB", MAX_UNPACKED >> 20)));
    }
    let (mark, old) =
        zkcells_text::editable(content.as_deref().unwrap_or(data)).map_err(unusable)?;
    let new = match (json::check_container(&old), lines::parse(&old)) {
        (Ok(()), _) => json::patch(&old, edits, missing),
        (_, Ok(lines)) if lines::are_fields(&lines) => lines::patch(&old, &lines, edits, missing),
        (_, Err(why)) if !old.trim_start().starts_with(['{', '[']) => return Err(unusable(why)),
        (Err(why), _) => return Err(unusable(why)),
    };
    let new = new.map_err(failed)?;
    let marked = [mark, new.as_bytes()].concat();
    match compression {
        _ if new == old => Ok(data.to_vec()),
        Some(format) => format.pack(&marked).map_err(|err| failed(err.to_string())),
        None => Ok(marked),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(edit: &str) -> Result<FieldEdit, String> {
        edit.strip_prefix('!')
            .map_or_else(|| edit.parse(), |name| name.parse().map(FieldEdit::Remove))
    }

    fn patched(text: &str, edit: &str) -> Result<String, String> {
        patched_with(text, edit, MissingFields::ALLOWED)
    }

    fn patched_with(text: &str, edit: &str, missing: MissingFields) -> Result<String, String> {
        let new = patch(&ZkPath::root(), text.as_bytes(), &[parsed(edit)?], missing);
        new.map(|data| String::from_utf8(data).unwrap()).map_err(|err| err.detail().unwrap().into())
    }

    /// Kafka 3 stores the settings of a topic like this.
    const TOPIC: &str = r#"{"version":1,"config":{"retention.ms":"-1"}}"#;

    #[test]
    fn a_name_with_dots_finds_a_key_with_dots() {
        for (text, edit, expected) in [
            (TOPIC, "config.retention.ms=1000", &*TOPIC.replace("-1", "1000")),
            (TOPIC, "!config.retention.ms", r#"{"version":1,"config":{}}"#),
            (r#"{"db":{},"db.pool":10}"#, "db.pool=20", r#"{"db":{},"db.pool":20}"#),
            (r#"{"a.b":{"c":[1]}}"#, "a.b.c.-=2", r#"{"a.b":{"c":[1,2]}}"#),
        ] {
            assert_eq!(patched_with(text, edit, MissingFields::default()).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn a_patch_never_guesses_a_structure_or_a_type() {
        for edit in ["confg.typo=1", "typo=1", "/a/b=1", "!typo", "!version.x", "config.a.b=1"] {
            let why = patched_with(TOPIC, edit, MissingFields::default()).unwrap_err();
            assert!(why.contains("it has no field"), "{edit}: {why}");
        }
        for (text, edit, why) in [
            (TOPIC, "config.segment.ms=x", "/config/segment.ms or /config/segment/ms"),
            (TOPIC, "/config/segment.ms=1", "the values beside it are strings"),
            (r#"{"a":{"b":1},"a.b":1}"#, "a.b=2", "/a/b or /a.b"),
        ] {
            assert!(patched(text, edit).unwrap_err().contains(why), "{edit}");
        }
    }

    #[test]
    fn several_fields_in_a_single_line_are_refused() {
        let refused = ["a=1,b=2", "a = 1, b = 2\n", "a=1;b=2", "a=1&b=2", "a=1 b=2"];
        let accepted = ["a=1,2", "a=YQ==", "a=cn=x,dc=y\nb=2"];
        let mut all = [&refused[..], &accepted[..]].concat();
        all.retain(|text| patched(text, "a=5").is_ok());
        assert_eq!(all, accepted);
    }

    #[test]
    fn lines_keep_their_comments_and_their_layout() {
        let text = "# pools\r\ndb.pool = 10 \r\nlog=info\r\n";
        for (text, edit, expected) in [
            (text, "db.pool=20", "# pools\r\ndb.pool = 20\r\nlog=info\r\n"),
            (text, "!db.pool", "# pools\r\nlog=info\r\n"),
            (text, "a=b", &format!("{text}a=b\r\n")),
            ("a=1", "b=2", "a=1\nb=2"),
        ] {
            assert_eq!(patched(text, edit).as_deref(), Ok(expected), "{edit}");
        }
        for (text, edit) in
            [("a=1\na=2", "a=3"), ("a=1", "a=2\nb=3"), ("YQ==", "a=1"), ("a=1\\\nb=2", "b=3")]
        {
            assert!(patched(text, edit).is_err(), "{text} {edit}");
        }
    }

    #[test]
    fn a_patch_keeps_the_order_and_the_layout_of_the_rest() {
        let pretty = "{\n  \"z\": 1.50,\n  \"db\": {\"pool\" : 10}\n}\n";
        for (text, edit, expected) in [
            (pretty, "db.pool=20", "{\n  \"z\": 1.50,\n  \"db\": {\"pool\" : 20}\n}\n"),
            (
                pretty,
                "/a/b=x",
                "{\n  \"z\": 1.50,\n  \"db\": {\"pool\" : 10},\n  \"a\": {\"b\":\"x\"}\n}\n",
            ),
            (pretty, "!z", "{\n  \"db\": {\"pool\" : 10}\n}\n"),
            (pretty, "!db", "{\n  \"z\": 1.50\n}\n"),
            (pretty, "!none.x", pretty),
            (r#"{"v":"1.9"}"#, "v=1.10", r#"{"v":"1.10"}"#),
            (r#"{"v":"1.9"}"#, "v:=2", r#"{"v":2}"#),
            (r#"{"a.b":["}\"",2]}"#, "/a.b/-=3", r#"{"a.b":["}\"",2,3]}"#),
            ("{ }", "a=true", r#"{"a":true}"#),
        ] {
            assert_eq!(patched(text, edit).as_deref(), Ok(expected), "{edit}");
        }
    }

    #[test]
    fn a_patch_that_does_not_fit_is_refused() {
        for (text, edit, why) in [
            (r#"{"pool":10}"#, "pool=2O", "is a number"),
            (r#"{"pool":10}"#, "pool.size=2", "is below a number"),
            (r#"{"a":1,"a":2}"#, "a=3", "twice"),
            ("[1]", "5=3", "no element 5"),
            ("{", "a=3", "not JSON"),
        ] {
            assert!(patched(text, edit).unwrap_err().contains(why), "{edit}");
        }
    }

    #[test]
    fn later_edits_see_the_earlier_ones() {
        for (text, edits, expected) in [
            (r#"{"a": [1, 2, 3]}"#, "!a.0 a.0=5 a.-=6 !a.1", r#"{"a": [5, 6]}"#),
            (r#"{"a":1}"#, r#"b:={"c":1} b.c=2 !a a=3"#, r#"{"b":{"c":2},"a":3}"#),
            ("a=1\nb=2", "!b c=3 c=4 b=5", "a=1\nc=4\nb=5\n"),
            ("a=1\n# end", "b=2 c=3", "a=1\n# end\nb=2\nc=3"),
        ] {
            let edits: Vec<_> = edits.split(' ').map(|edit| parsed(edit).unwrap()).collect();
            let new = patch(&ZkPath::root(), text.as_bytes(), &edits, MissingFields::ALLOWED);
            assert_eq!(String::from_utf8(new.unwrap()).unwrap(), expected);
        }
    }

    #[test]
    fn a_key_with_an_unpaired_surrogate_is_not_mistaken_for_an_index() {
        assert_eq!(patched(r#"{"\ud800":1}"#, "0=2").unwrap(), r#"{"\ud800":1,"0":2}"#);
    }
}
