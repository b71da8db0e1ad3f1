//! The lines of a directory's ACL file: `PATH ENTRIES`. A path may be quoted as in JSON.

/// Returns the path and the entries in `line`, or `None` if it does not have this form.
///
/// ```
/// use zkcells_text::acl_lines::split;
/// assert_eq!(split(r#""a b" ip:::1:r"#), Some(("a b".into(), "ip:::1:r")));
/// ```
pub fn split(line: &str) -> Option<(String, &str)> {
    let line = line.trim();
    if !line.starts_with('"') {
        let (path, entries) = line.split_once(char::is_whitespace)?;
        return Some((path.into(), entries.trim()));
    }
    let mut values = serde_json::Deserializer::from_str(line).into_iter();
    let path = values.next()?.ok()?;
    Some((path, line.get(values.byte_offset()..)?.trim()))
}

/// Returns the line for `path` and `entries`, without a line end. It quotes a path that would be read differently.
pub fn join(path: &str, entries: &str) -> String {
    // At the start of a file, U+FEFF is a byte order mark.
    if path.contains(char::is_whitespace) || path.starts_with(['#', '"', '\u{feff}']) {
        format!("{} {entries}", serde_json::Value::from(path))
    } else {
        format!("{path} {entries}")
    }
}
