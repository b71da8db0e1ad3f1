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

/// Splits `entries` at each comma before a scheme. Other commas are part of an id, as in X.509 names.
pub fn split_entries(entries: &str) -> Vec<String> {
    let is_scheme =
        |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    let mut list: Vec<String> = Vec::new();
    for part in entries.split(',') {
        let has_scheme =
            part.trim_start().split_once(':').is_some_and(|(start, _)| is_scheme(start));
        match list.last_mut() {
            Some(last) if !has_scheme || last.ends_with('\\') => last.extend([",", part]),
            _ => list.push(part.trim_start().into()),
        }
    }
    list
}
