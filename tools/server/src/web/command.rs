//! `POST /v1/command`: returns the `zk` command that makes an edit in all cells. It reads and writes no node.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use zkcells::{ZkPath, wildcard};
use zkcells_change::fields::{self, FieldEdit, MissingFields};

use super::AppState;
use super::reply::{Reply, error_reply, failure};
use super::site::{CellsOption, Site};

/// Linux limits one argument to 128 KiB.
const MAX_COMMAND_BYTES: usize = 100_000;

const REPLACES_DATA: &str =
    "This replaces all of the node's data, so each cell loses whatever differs there.";
const REPLACES_VALUE: &str = "This replaces a whole array or object, so each cell loses its own entries in it. \
                              Add --dry-run to see them.";
const KEEPS_LAYOUT: &str = "This changes only fields. It leaves out your changes to their order, to layout and to comments.";

/// The body of the request.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TextEdit {
    /// The path below each cell.
    path: String,
    /// The node's data before and after the edit.
    from: String,
    to: String,
}

/// The arguments of `zk`, and what the user should know before running it.
struct Command {
    arguments: Vec<String>,
    warnings: Vec<&'static str>,
}

impl TextEdit {
    /// Returns the `zk patch` for this edit, unless the data has no fields, or an argument cannot name one.
    fn as_patch(&self, pattern: &str) -> Option<Command> {
        let from = self.from.as_bytes();
        let edits = fields::edits_between(from, self.to.as_bytes())?;
        let patch = |missing| fields::patch(&ZkPath::root(), from, &edits, missing).ok();
        let mut arguments = vec!["patch".into(), pattern.into()];
        for edit in &edits {
            // A JSON Pointer means the same field in every cell, and never looks like an option.
            let name = edit.name().pointer();
            match edit {
                FieldEdit::Remove(_) => arguments.extend(["--remove".into(), name]),
                _ if name.contains('=') => return None,
                FieldEdit::Assign(_, text) => arguments.push(format!("{name}={text}")),
                FieldEdit::Replace(_, json) => arguments.push(format!("{name}:={json}")),
            }
        }
        if edits.iter().any(|edit| matches!(edit, FieldEdit::Remove(_))) {
            arguments.push("-f".into());
        }
        let adds_fields = patch(MissingFields::default()).is_none();
        if adds_fields {
            arguments.push("--create".into());
        }
        let mut warnings = Vec::new();
        if edits
            .iter()
            .any(|it| matches!(it, FieldEdit::Replace(_, json) if json.starts_with(['[', '{'])))
        {
            warnings.push(REPLACES_VALUE);
        }
        if patch(MissingFields::ALLOWED)? != self.to.as_bytes() {
            warnings.push(KEEPS_LAYOUT);
        }
        Some(Command { arguments, warnings })
    }

    fn as_set(&self, pattern: &str) -> Command {
        let mut arguments = vec!["set".into(), pattern.into()];
        if self.to.starts_with('-') {
            arguments.push("--".into());
        }
        arguments.push(self.to.clone());
        Command { arguments, warnings: vec![REPLACES_DATA] }
    }
}

/// Returns `word` quoted for a POSIX shell.
fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-_.,:=".contains(c);
    // zsh expands a leading `=`.
    if !word.is_empty() && !word.starts_with('=') && word.chars().all(is_plain) {
        return word.into();
    }
    let mut text = String::new();
    for c in word.chars() {
        match c {
            '\'' => text += r"'\''",
            // Fish would take it for an escape inside the quotes.
            '\\' => text += r"'\\'",
            // At the start of a line, an interactive bash expands it even inside quotes.
            '^' if text.ends_with('\n') => text += "''^",
            '\n' | '"' => text.push(c),
            // A character that is not printable may not survive the clipboard and the terminal.
            _ if c.escape_debug().len() > 1 => {
                let octal: String = c.to_string().bytes().map(|it| format!("\\{it:03o}")).collect();
                text += &format!(r#"'"$(printf '{octal}')"'"#);
            }
            _ => text.push(c),
        }
    }
    format!("'{text}'")
}

/// Returns the shell command that runs `zk` with `arguments` on the cells of `site`.
pub(super) fn command_line(site: &Site, arguments: &[String]) -> String {
    let mut words = match &site.options.writes {
        Some(CellsOption::Config(file)) => vec!["--config".into(), quoted(file)],
        Some(CellsOption::Server(servers)) => vec!["--server".into(), quoted(servers)],
        Some(CellsOption::Default) | None => Vec::new(),
    };
    words.extend(arguments.iter().map(|word| quoted(word)));
    format!("zk {}", words.join(" "))
}

pub(super) async fn for_all_cells(
    State(app): State<AppState>,
    Json(edit): Json<TextEdit>,
) -> Reply<Json<Value>> {
    if let Some(CellsOption::Server(_)) = app.site.options.writes {
        return Err(failure(StatusCode::BAD_REQUEST, "with --server, there is only one cell"));
    }
    let path = ZkPath::new(&edit.path).map_err(|err| error_reply(&err))?;
    if fields::edits_between(edit.from.as_bytes(), edit.to.as_bytes())
        .is_some_and(|it| it.is_empty())
    {
        let why = "no field has changed; save comments and layout in each cell";
        return Err(failure(StatusCode::BAD_REQUEST, why));
    }
    let pattern = format!("/zk/*{}", wildcard::escape(path.as_str().trim_end_matches('/')));
    let Command { arguments, warnings } =
        edit.as_patch(&pattern).unwrap_or_else(|| edit.as_set(&pattern));
    let command = command_line(&app.site, &arguments);
    // `zk set` takes `-` for standard input.
    if command.len() > MAX_COMMAND_BYTES
        || arguments.iter().any(|it| it == "-" || it.contains('\0'))
    {
        let edit = command_line(&app.site, &["edit".into(), pattern]);
        let why = format!("a command line cannot hold this data; use {edit}");
        return Err(failure(StatusCode::BAD_REQUEST, why));
    }
    Ok(Json(json!({ "command": command, "warnings": warnings })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoting_survives_fish_and_the_history_expansion_of_bash_5_2() {
        assert_eq!(quoted("a\n^b"), "'a\n''^b'");
        assert_eq!(quoted(r"a\b"), r"'a'\\'b'");
    }
}
