//! The table of a cell's plain settings. A new one is a field of `SessionOptions`, and a row here.
//!
//! `auth`, `tls` and `acl` are not in it, because they have secrets, files, and their own rules for an override.
//! A setting that only the program can give has no row either, and is copied at the end of [`merge`].

use std::time::Duration;

use super::json::ConfigValue;
use crate::conn::options::SessionOptions;
use crate::model::Result;

/// The longest session timeout. ZooKeeper's protocol has 31 bits for milliseconds.
pub(crate) const MAX_SESSION_TIMEOUT: Duration = Duration::from_millis(i32::MAX as u64);

const MAXBUFFER: &str = "the jute.maxbuffer of the servers in bytes, such as 4194304";
const SIZE: &str = "a number of bytes, or a size such as \"64M\"";

/// A key of the configuration file, the variable that carries it to a child process, and its field.
pub(super) struct Setting(pub(super) &'static str, pub(super) Option<&'static str>, Field);

pub(super) static SETTINGS: [Setting; 8] = [
    Setting(
        "session_timeout",
        Some("ZK_CLIENT_SESSION_TIMEOUT"),
        Field::Timeout(|it| &mut it.session_timeout),
    ),
    Setting(
        "max_request",
        Some("ZK_CLIENT_MAX_REQUEST"),
        Field::Size(|it| &mut it.max_request, check_max_request, MAXBUFFER),
    ),
    Setting("max_read_bytes", None, Field::Size(|it| &mut it.max_read_bytes, Ok, SIZE)),
    Setting("merge_reads", None, Field::Flag(|it| &mut it.merges_reads)),
    Setting(
        "local_sessions",
        Some("ZK_CLIENT_LOCAL_SESSIONS"),
        Field::Flag(|it| &mut it.may_have_local_sessions),
    ),
    Setting(
        "allow_read_only",
        Some("ZK_CLIENT_ALLOW_READ_ONLY"),
        Field::Flag(|it| &mut it.allow_read_only),
    ),
    Setting(
        "follow_members",
        Some("ZK_CLIENT_FOLLOW_MEMBERS"),
        Field::Flag(|it| &mut it.follows_members),
    ),
    Setting("tunnel", Some("ZK_CLIENT_TUNNEL"), Field::Choice(|it| &mut it.tunnel)),
];

type Access<T> = fn(&mut SessionOptions) -> &mut T;

/// The type of a setting decides how it is parsed, and how the program's value is merged with the file's.
enum Field {
    /// The program's value wins.
    Timeout(Access<Option<Duration>>),
    /// The program's value wins. It has a check of its range, and a text that says what is expected.
    Size(Access<Option<usize>>, fn(usize) -> Result<usize, String>, &'static str),
    /// Either side can change the default.
    Flag(Access<bool>),
    /// `true` wins over `false`, and both win over the default.
    Choice(Access<Option<bool>>),
}

impl Setting {
    /// Sets it to the `value` in a configuration file.
    pub(super) fn read(
        &self,
        options: &mut SessionOptions,
        value: &ConfigValue,
    ) -> Result<(), String> {
        let wrong =
            |expected: &str| format!("{}: found {}; expected {expected}", self.0, value.describe());
        match (&self.2, value) {
            (Field::Timeout(_), ConfigValue::Text(text)) => self.parse(options, text),
            (Field::Timeout(_), _) => Err(wrong("a duration such as \"15s\"")),
            (Field::Size(..), ConfigValue::Number(text) | ConfigValue::Text(text))
                if zkcells_text::parse_size::<usize>(text).is_ok() =>
            {
                self.parse(options, text)
            }
            (Field::Size(.., expected), _) => Err(wrong(expected)),
            (_, ConfigValue::Bool(value)) => self.parse(options, &value.to_string()),
            _ => Err(wrong("true or false")),
        }
    }

    /// Sets it to the `text` of a variable.
    pub(super) fn parse(&self, options: &mut SessionOptions, text: &str) -> Result<(), String> {
        let flag = || text.parse().map_err(|_| format!("found {text:?}; expected true or false"));
        match self.2 {
            Field::Timeout(field) => *field(options) = Some(parse_timeout(text)?),
            Field::Size(field, check, _) => {
                let bytes = zkcells_text::parse_size(text);
                *field(options) =
                    Some(check(bytes.map_err(|why| format!("found {text:?}; {why}"))?)?);
            }
            Field::Flag(field) => *field(options) = flag()?,
            Field::Choice(field) => *field(options) = Some(flag()?),
        }
        Ok(())
    }

    /// Returns it as the text of a variable; `None` if it has its default.
    pub(super) fn text(&self, options: &SessionOptions) -> Option<String> {
        let options = &mut options.clone();
        match self.2 {
            Field::Timeout(field) => {
                field(options).map(|it| humantime::format_duration(it).to_string())
            }
            Field::Size(field, ..) => field(options).map(|it| it.to_string()),
            Field::Flag(field) => (field(options) != field(&mut SessionOptions::default()))
                .then(|| field(options).to_string()),
            Field::Choice(field) => field(options).map(|it| it.to_string()),
        }
    }
}

/// Returns the settings of a cell, given those in its `file` and those of the `program`.
pub(super) fn merge(mut file: SessionOptions, program: &SessionOptions) -> SessionOptions {
    let own = &mut file;
    let given = &mut program.clone();
    for Setting(_, _, field) in &SETTINGS {
        match *field {
            Field::Timeout(field) => *field(own) = field(given).or(*field(own)),
            Field::Size(field, ..) => *field(own) = field(given).or(*field(own)),
            Field::Flag(field) if field(given) == field(&mut SessionOptions::default()) => {}
            Field::Flag(field) => *field(own) = *field(given),
            Field::Choice(field) => *field(own) = (*field(given)).max(*field(own)),
        }
    }
    SessionOptions { give_up_after: program.give_up_after, null_data: program.null_data, ..file }
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let expected = "expected a duration such as \"15s\" or \"500ms\"";
    match zkcells_text::parse_duration(text) {
        Ok(timeout) => check_timeout(timeout),
        Err(err) => Err(format!("session_timeout: found {text:?} ({err}); {expected}")),
    }
}

/// Checks that servers can grant the session timeout `timeout`.
pub(crate) fn check_timeout(timeout: Duration) -> Result<Duration, String> {
    if timeout < Duration::from_millis(1) || timeout > MAX_SESSION_TIMEOUT {
        return Err(format!(
            "session_timeout: found {}; expected between 1ms and 24days",
            humantime::format_duration(timeout)
        ));
    }
    Ok(timeout)
}

/// Checks that servers can have `bytes` as their `jute.maxbuffer`.
pub(super) fn check_max_request(bytes: usize) -> Result<usize, String> {
    let possible = 16 * 1024..=i32::MAX as usize;
    possible
        .contains(&bytes)
        .then_some(bytes)
        .ok_or_else(|| format!("max_request: found {bytes}; expected {MAXBUFFER}"))
}
