//! Parses the ACL arguments of `zk acl`, and the option `--acl`.

use std::path::Path;

use zkcells::{Acl, Error, Secret};
use zkcells_text::accounts::{QUOTES, check_login};
use zkcells_text::acl_lines::split_entries;

use crate::exit::Stop;
use crate::term::prompt;

/// Parses ACL entries. Asks for a password for each digest entry without a hash.
pub(crate) fn parse_acl(entries: &str, password_file: Option<&Path>) -> Result<Vec<Acl>, Stop> {
    parse(entries, password_file, "use --password-file")
}

/// Like [`parse_acl`], for a subcommand without `--password-file`.
pub(crate) fn parse_acl_without_file(entries: &str) -> Result<Vec<Acl>, Stop> {
    parse(
        entries,
        None,
        "use digest:USER:HASH:PERMISSIONS, or auth::PERMISSIONS for all users of this session, including that of the cell",
    )
}

/// `advice` says what to do if there is no terminal for a password.
fn parse(entries: &str, password_file: Option<&Path>, advice: &str) -> Result<Vec<Acl>, Stop> {
    if entries.starts_with('/') {
        let why = "expected an ACL, not a path; unlike in zkCli, the ACL comes first";
        return Err(Stop::usage("", why));
    }
    let list: Result<Vec<Acl>, Error> =
        split_entries(entries).iter().map(|entry| entry.parse()).collect();
    let mut list = list.map_err(Stop::Usage)?;
    let mut has_read_file = false;
    for entry in list.iter_mut().filter(|entry| entry.scheme == "digest") {
        let failed = |why: String| Stop::usage(&entry.notation(), why);
        if entry.id.contains(':') {
            continue;
        }
        let password = match password_file {
            Some(_) if has_read_file => {
                return Err(failed("--password-file holds the password of only one user".into()));
            }
            Some(file) => Secret::from_file(file).map_err(failed)?,
            None => prompt::password(&entry.id)
                .map_err(|err| failed(format!("the password cannot be read: {err}; {advice}")))?,
        };
        has_read_file = true;
        // Also accepts `user:password`, the format of the files for --auth.
        let text = password.expose();
        let text = text.strip_prefix(&format!("{}:", entry.id)).unwrap_or(text);
        if text.strip_prefix(QUOTES).is_some_and(|it| it.starts_with(&format!("{}:", entry.id))) {
            return Err(failed("the login starts with a quote; remove the quotes".into()));
        }
        if text.strip_prefix('#').is_some_and(|it| it.starts_with(&format!("{}:", entry.id))) {
            return Err(failed("the login starts with #, like a comment".into()));
        }
        check_login(&format!("{}:{text}", entry.id))
            .map_err(|why| failed(format!("the password {why}")))?;
        *entry = Acl::digest(entry.perms, &entry.id, text);
    }
    Ok(list)
}
