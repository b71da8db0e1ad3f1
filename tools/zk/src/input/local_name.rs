//! Refuses the name of a local file if another tool, or a shell, would have read it as something else.

use std::path::{Component, Path};

use zkcells::{Error, ErrorKind, Hosts};

/// Checks the first component of the relative path `name`, unless such a file or directory exists.
pub(crate) fn check_local_name(name: &Path) -> Result<(), Error> {
    if name.to_string_lossy().ends_with('\r') && !name.exists() {
        let err = Error::new("", name.to_string_lossy().trim_end(), ErrorKind::BadArguments);
        return Err(
            err.with_detail("its name ends with a CR; save the script without CRLF line endings")
        );
    }
    let mut components = name.components();
    let Some(Component::Normal(first)) = components.next() else { return Ok(()) };
    let has_more = components.next().is_some();
    let text = first.to_string_lossy();
    let why = if Path::new(first).exists() {
        return Ok(());
    } else if text.starts_with('~') {
        "no shell has expanded its ~; write the whole path"
    } else if text.starts_with('$') {
        "no shell has expanded its $; write the whole path"
    } else if text.contains('\\') {
        "it looks like a path of Windows; write slashes"
    } else if is_remote(&text, has_more) {
        "it looks like a node or a remote file; write /zk/CELL/PATH or zk://SERVERS/PATH for a node"
    } else {
        return Ok(());
    };
    let shown = Hosts::without_credentials(&name.to_string_lossy());
    let why = format!("{why}, or write ./ before it for a local file of that name");
    Err(Error::new("", shown, ErrorKind::BadArguments).with_detail(why))
}

/// Whether `first` starts a URL, Solr's `zk:PATH`, a connect string, a name for `scp`, or a node without its slash.
fn is_remote(first: &str, has_more: bool) -> bool {
    let Some((before, after)) = first.split_once(':') else {
        return has_more && first.eq_ignore_ascii_case("zk");
    };
    let last = first.rsplit(':').next().unwrap_or_default();
    // A time of day has fewer digits.
    let is_port = last.len() >= 4 && last.parse::<u16>().is_ok();
    let is_time = before.ends_with(|c: char| c.is_ascii_digit())
        && after.starts_with(|c: char| c.is_ascii_digit());
    let is_host = !is_time && before.chars().all(|c| c.is_ascii_alphanumeric() || ".-".contains(c));
    (has_more && last.is_empty()) || is_port || is_host || before.contains('@')
}
