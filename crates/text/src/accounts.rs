//! Logins of the form `USER:PASSWORD`, and files with one account in each line.
//!
//! Servers accept any digest password, so a stray character would silently make another identity. No error quotes
//! its input.

use crate::lines;

/// The characters with which a shell, a configuration or a word processor opens a quotation.
pub const QUOTES: [char; 6] = ['"', '\'', '`', '“', '‘', '„'];

/// Checks that `login` is `USER:PASSWORD`, and has nothing that an editor or another tool may have added.
///
/// ```
/// use zkcells_text::accounts::check_login;
/// assert!(check_login("app:two words").is_ok() && check_login("app:word ").is_err());
/// ```
///
/// # Errors
///
/// The reason starts with a verb, so that the caller can name its subject.
pub fn check_login(login: &str) -> Result<(), &'static str> {
    if login.contains(['\n', '\r']) {
        return Err("has an extra newline, or more than one line; remove it");
    }
    if login.contains(is_invisible) {
        return Err("has a control character, or an invisible one; remove it");
    }
    let (user, password) = login.split_once(':').ok_or("has no colon; expected user:password")?;
    if user.is_empty() || password.is_empty() {
        return Err("lacks a user or a password; expected user:password");
    }
    if user.starts_with(QUOTES) {
        return Err("starts with a quote; remove the quotes");
    }
    if user.starts_with('#') {
        return Err("starts with #, like a comment; expected only user:password");
    }
    if user.trim() != user || password.trim() != password {
        return Err("has a space before or after the user or the password; remove it");
    }
    let has_scheme = |text: &str| {
        // Vitess writes `digest:USER:PASSWORD`, and zkCli `addauth digest USER:PASSWORD`.
        text.split_once([':', ' ']).is_some_and(|(first, rest)| {
            ["digest", "sasl", "addauth"].iter().any(|word| first.eq_ignore_ascii_case(word))
                && rest.contains(':')
        })
    };
    // A file with only a password gets its user from elsewhere.
    if has_scheme(login) || has_scheme(password) {
        return Err("starts with a scheme, such as digest:; expected only user:password");
    }
    Ok(())
}

fn is_invisible(c: char) -> bool {
    let formats = ['\u{200b}'..='\u{200f}', '\u{202a}'..='\u{202e}', '\u{2060}'..='\u{2069}'];
    c.is_control() || matches!(c, '\u{ad}' | '\u{feff}') || formats.iter().any(|it| it.contains(&c))
}

/// What the lines of a file of accounts hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccountKind {
    /// `USER:PASSWORD`.
    Password,
    /// `TOKEN` or `NAME:TOKEN`. A token has no blanks, so those around it are ignored.
    Token,
}

/// One line of a file of accounts.
pub struct Account<'a> {
    /// The number of the line.
    pub line: usize,
    /// The user; empty for a token without a name.
    pub name: &'a str,
    /// The password or the token.
    pub secret: &'a str,
}

/// Returns the accounts in `text`, or for an invalid line, its number and the reason.
///
/// Empty lines are skipped, and so are comments, which start with `#`.
pub fn parse(text: &str, kind: AccountKind) -> impl Iterator<Item = Result<Account<'_>, String>> {
    let is_account = |line: &str| line.trim_start().starts_with(|first| first != '#');
    lines(text).filter(move |(_, text)| is_account(text)).map(move |(line, text)| {
        let (name, secret) = split(text, kind).map_err(|why| format!("line {line} {why}"))?;
        Ok(Account { line, name, secret })
    })
}

fn split(line: &str, kind: AccountKind) -> Result<(&str, &str), &'static str> {
    let (name, secret) = line.split_once(':').unwrap_or(("", line));
    match kind {
        AccountKind::Password => check_login(line).map(|()| (name, secret)),
        AccountKind::Token => {
            let token = secret.trim();
            if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
                return Err(
                    "has no valid token; expected TOKEN or NAME:TOKEN, in ASCII and without spaces",
                );
            }
            Ok((name.trim(), token))
        }
    }
}
