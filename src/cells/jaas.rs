//! Reads the credentials of a Java client from the section `Client` of its JAAS file.
//!
//! ```text
//! Client {
//!     org.apache.zookeeper.server.auth.DigestLoginModule required username="app" password="secret";
//! };
//! ```
//!
//! Any part of the file may be a password, so no message quotes it.

use std::collections::HashMap;
use std::path::Path;

use crate::model::{Auth, AuthFile, Error, ErrorKind, Result, Secret};

const MALFORMED: &str =
    "the JAAS file is malformed; expected Client { MODULE required name=\"value\"; };";

impl Auth {
    /// Reads the section `Client` of a JAAS file.
    ///
    /// A `username` with a `password` gives the scheme `sasl`. `Krb5LoginModule` gives [`Auth::kerberos`], which
    /// uses the tickets of this process: a warning is logged if the section names a keytab, principal or cache.
    ///
    /// A connection reads the file again if a server rejects the credentials.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let file = std::env::temp_dir().join(format!("jaas-{}.conf", std::process::id()));
    /// std::fs::write(&file, r#"Client { DigestLoginModule required username="app" password="x"; };"#)?;
    /// # let mut permissions = file.metadata()?.permissions();
    /// # permissions.set_readonly(true);
    /// # std::fs::set_permissions(&file, permissions)?;
    /// assert_eq!(zkcells::Auth::from_jaas(&file)?.scheme, "sasl");
    /// # Ok(std::fs::remove_file(file)?) }
    /// ```
    ///
    /// # Errors
    ///
    /// `Config` if the file cannot be read, other users may write it, or it has no usable section `Client`.
    pub fn from_jaas(file: impl AsRef<Path>) -> Result<Auth> {
        Auth::from_file("jaas", file)
    }

    /// Reads the secret of `scheme` from `file`, such as `user:password` for `digest` or `sasl`.
    ///
    /// A connection reads the file again if a server rejects the credentials.
    ///
    /// ```
    /// let err = zkcells::Auth::from_file("digest", "missing.txt").unwrap_err();
    /// assert_eq!(err.kind(), zkcells::ErrorKind::Config);
    /// ```
    ///
    /// # Errors
    ///
    /// `Config` if the file cannot be read, other users may write it, or it has no secret of that scheme. The file may
    /// end with one newline.
    ///
    /// A `digest` or `sasl` secret is also rejected if it has any of these mistakes, because the server would see a
    /// different identity:
    ///
    /// - another newline, or a control or invisible character;
    /// - a space around the user or the password;
    /// - a leading quote or `#`, or a leading scheme such as `digest:`.
    pub fn from_file(scheme: &str, file: impl AsRef<Path>) -> Result<Auth> {
        let file = file.as_ref();
        Auth::read(scheme, file).map_err(|why| {
            Error::new("config", file.display().to_string(), ErrorKind::Config).with_detail(why)
        })
    }

    /// Reads the secret of `scheme` from `file`, and remembers that file. The error is one line.
    fn read(scheme: &str, file: &Path) -> Result<Auth, String> {
        Auth::stored_in(scheme, Secret::from_file(file)?, file)
    }

    /// Like [`configured`](Self::configured), for a `secret` that can be read again from `file`.
    pub(super) fn stored_in(scheme: &str, secret: Secret, file: &Path) -> Result<Auth, String> {
        let auth = Auth::configured(scheme, secret)?;
        // The process may change its working directory.
        let path = std::path::absolute(file).unwrap_or_else(|_| file.into());
        Ok(Auth { file: Some(AuthFile { scheme: scheme.into(), path }), ..auth })
    }

    /// Takes the current content of the file, unless it is unusable, as it may be while it is replaced. Blocks.
    pub(crate) fn read_again(&mut self) {
        // Opening a pipe would wait for a writer.
        if let Some(AuthFile { scheme, path }) = self.file.as_ref().filter(|it| it.path.is_file())
            && let Ok(newer) = Auth::from_file(scheme, path)
        {
            *self = newer;
        }
    }

    /// Like [`with_secret`](Self::with_secret), but the secret of the scheme `jaas` is a JAAS file.
    pub(crate) fn configured(scheme: &str, secret: Secret) -> Result<Auth, String> {
        match scheme {
            "jaas" => credentials(secret.expose()),
            _ => Auth::with_secret(scheme, secret),
        }
    }
}

#[derive(PartialEq)]
enum Token {
    /// A word, or a string without its quotes.
    Text(String),
    Mark(char),
}

fn credentials(text: &str) -> Result<Auth, String> {
    use Token::{Mark, Text};
    let tokens = tokens(text).ok_or(MALFORMED)?;
    let header = [Text("Client".into()), Mark('{')];
    let start = tokens.windows(2).position(|pair| pair == header);
    let start = start.ok_or("the JAAS file has no section Client")?;
    let Some([_, _, Text(module), Text(_flag), after_flag @ ..]) = tokens.get(start..) else {
        return Err(MALFORMED.into());
    };
    let mut rest = after_flag;
    let mut options = HashMap::new();
    while let [Text(name), Mark('='), Text(value), more @ ..] = rest {
        options.insert(name.as_str(), value.as_str());
        rest = more;
    }
    match rest {
        [Mark(';'), Mark('}'), ..] => {}
        [Mark(';'), Text(_), ..] => {
            return Err("the section Client has several login modules; keep one".into());
        }
        _ => return Err(MALFORMED.into()),
    }
    if module.ends_with("Krb5LoginModule") {
        // The client crate always takes the default credentials of the Kerberos library.
        if ["keyTab", "principal", "ticketCache"].iter().any(|name| options.contains_key(name)) {
            super::environment::warn_once(
                "keyTab, principal and ticketCache of the JAAS file are not used; tickets come from \
                 kinit, or from the keytab in KRB5_CLIENT_KTNAME",
            );
        }
        return Ok(Auth::kerberos());
    }
    let (Some(user), Some(password)) = (options.get("username"), options.get("password")) else {
        return Err("the section Client needs username and password, or Krb5LoginModule".into());
    };
    if user.contains(':') {
        return Err("the username in the section Client has a colon, which is not supported".into());
    }
    if user.contains("${") || password.contains("${") {
        return Err("the section Client refers to a Java property; write the value itself".into());
    }
    Ok(Auth::new("sasl", Secret::new(format!("{user}:{password}"))))
}

/// Splits `text` into tokens, without comments. Returns `None` if a string or a comment does not end.
fn tokens(text: &str) -> Option<Vec<Token>> {
    let is_word = |c: char| c.is_alphanumeric() || "._-$*".contains(c);
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        if rest.starts_with("//") {
            rest = rest.split_once(['\n', '\r']).map_or("", |(_, after)| after);
        } else if let Some(comment) = rest.strip_prefix("/*") {
            rest = comment.split_once("*/")?.1;
        } else if let Some(string) = rest.strip_prefix('"') {
            let (value, after) = unquote(string)?;
            tokens.push(Token::Text(value));
            rest = after;
        } else if is_word(first) {
            let (word, after) = rest.split_at(rest.find(|c| !is_word(c)).unwrap_or(rest.len()));
            tokens.push(Token::Text(word.into()));
            rest = after;
        } else {
            tokens.push(Token::Mark(first));
            rest = rest.strip_prefix(first)?;
        }
        rest = rest.trim_start();
    }
    Some(tokens)
}

/// Returns the string that ends at the next quote, and the text after it.
fn unquote(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = text.chars();
    loop {
        value.push(match chars.next()? {
            '"' => return Some((value, chars.as_str())),
            '\\' => match chars.next()? {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                other => other,
            },
            other => other,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_section_client_counts() {
        let text = r#"
            KafkaClient { a.PlainLoginModule required username="other" password="Client {"; };
            // Client { a.DigestLoginModule required username="old" password="old"; };
            Client { /* for ZooKeeper */ org.apache.zookeeper.server.auth.DigestLoginModule required
                username = app
                password="a;b//\"}\\";
            };"#;
        assert_eq!(credentials(text).unwrap().secret.expose(), r#"app:a;b//"}\"#);
        let text =
            "Client{com.sun.security.auth.module.Krb5LoginModule required useTicketCache=true;};";
        assert_eq!(credentials(text), Ok(Auth::kerberos()));
    }

    #[test]
    fn errors_quote_nothing() {
        for (text, why) in [
            ("Server { M required user_a=canary; };", "no section Client"),
            ("Client { M required password=\"canary; };", "malformed"),
            ("Client { M required username=a password=canary };", "malformed"),
            ("Client {", "malformed"),
            ("Client { M required password=canary; };", "needs username"),
            ("Client { M optional; canary required; };", "several"),
            ("Client { M required username=\"a:canary\" password=b; };", "colon"),
            ("Client { M required username=a password=\"${canary}\"; };", "Java property"),
        ] {
            let err = credentials(text).unwrap_err();
            assert!(err.contains(why) && !err.contains("canary"), "{text}: {err}");
        }
    }
}
