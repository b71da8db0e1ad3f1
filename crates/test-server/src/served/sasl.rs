//! SASL with DIGEST-MD5 (RFC 2831), as ZooKeeper's servers speak it.

use std::fmt::Write as _;

use zkcells::Secret;

const REALM: &str = "zk-sasl-md5";

/// The first message of a server. `nonce` is random and is used once.
pub(super) fn challenge(nonce: &str) -> String {
    format!("realm=\"{REALM}\",nonce=\"{nonce}\",charset=utf-8,algorithm=md5-sess")
}

/// Checks the response to a [`challenge`]. Returns the user, and the message that proves to the client that
/// the server knows the password, too.
pub(super) fn check(response: &str, nonce: &str, users: &[Secret]) -> Option<(String, String)> {
    let user = field(response, "username")?;
    let known = users
        .iter()
        .find(|known| known.expose().split_once(':').is_some_and(|(known, _)| known == user))?;
    let matches_challenge =
        field(response, "realm")? == REALM && field(response, "nonce")? == nonce;
    let is_authentic = digest(response, known, "AUTHENTICATE")? == field(response, "response")?;
    let rspauth = digest(response, known, "")?;
    (matches_challenge && is_authentic).then(|| (user, format!("rspauth={rspauth}")))
}

/// Computes the hash that proves knowledge of the password in `credential`, which is `user:password`.
fn digest(response: &str, credential: &Secret, method: &str) -> Option<String> {
    let field = |name| field(response, name);
    let (user, password) = credential.expose().split_once(':')?;
    let nonce = field("nonce")?;
    let cnonce = field("cnonce")?;
    let secret = md5::compute(format!("{user}:{}:{password}", field("realm")?));
    let mut a1 = secret.to_vec();
    a1.extend(format!(":{nonce}:{cnonce}").bytes());
    if let Some(authzid) = field("authzid") {
        a1.extend(format!(":{authzid}").bytes());
    }
    let a2 = format!("{method}:{}", field("digest-uri")?);
    let mut text = format!("{:x}:{nonce}:{}:{cnonce}:", md5::compute(a1), field("nc")?);
    let _ = write!(text, "{}:{:x}", field("qop").unwrap_or("auth".into()), md5::compute(a2));
    Some(format!("{:x}", md5::compute(text)))
}

/// The value of `name` in a list such as `nc=1,realm="a"`.
fn field(mut list: &str, name: &str) -> Option<String> {
    loop {
        let (key, rest) = list.split_once('=')?;
        let (value, rest) = match rest.strip_prefix('"') {
            None => {
                let (value, rest) = rest.split_once(',').unwrap_or((rest, ""));
                (value.to_string(), rest)
            }
            Some(quoted) => {
                let mut value = String::new();
                let mut chars = quoted.chars();
                loop {
                    match chars.next()? {
                        '"' => break,
                        '\\' => value.push(chars.next()?),
                        other => value.push(other),
                    }
                }
                (value, chars.as_str().trim_start_matches(','))
            }
        };
        if key.trim() == name {
            return Some(value);
        }
        list = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example in section 4 of RFC 2831.
    const EXAMPLE: &str = r#"charset=utf-8,username="chris",realm="elwood.innosoft.com",nonce="OA6MG9tEQGm2hh",nc=00000001,cnonce="OA6MHXh6VqTrRk",digest-uri="imap/elwood.innosoft.com",response=d388dad90d4bbd760a152321f2143af7,qop=auth"#;

    #[test]
    fn the_example_of_the_standard_is_computed() {
        let credential = Secret::new("chris:secret");
        let digest = |method| digest(EXAMPLE, &credential, method).unwrap();
        assert_eq!(Some(digest("AUTHENTICATE")), field(EXAMPLE, "response"));
        assert_eq!(digest(""), "ea40f60335c427b5527b84dbabcdfffd");
        assert_eq!(check(EXAMPLE, "OA6MG9tEQGm2hh", &[credential]), None, "another realm");
    }

    #[test]
    fn quoted_values_may_have_commas_and_quotes() {
        let list = r#"a="x,b=\"1\"",b=2"#;
        assert_eq!(field(list, "a").unwrap(), r#"x,b="1""#);
        assert_eq!(field(list, "b").unwrap(), "2");
        assert_eq!(field(list, "c"), None);
        assert_eq!(field(r#"a="open"#, "a"), None);
    }
}
