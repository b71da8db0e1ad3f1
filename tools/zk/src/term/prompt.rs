//! Terminal prompts: the confirmation of a plan, and passwords.

use std::io;
use std::io::{BufRead as _, BufReader, IsTerminal as _, Write as _};

use zkcells::{Error, ErrorKind, Secret};

use super::progress;
use crate::sys::terminal;

/// Whether a user can see a question and answer it.
pub(crate) fn is_possible() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks `question` about a plan that was just printed. Callers skip this with `--yes`.
///
/// Without a terminal, the error gives `advice`, or else says to add `--yes`.
///
/// # Errors
///
/// `Cancelled` unless the answer is yes, and without a terminal.
pub(crate) async fn confirm_plan(question: &str, advice: Option<&str>) -> Result<(), Error> {
    let why = if !is_possible() {
        format!("nothing was changed; {}", advice.unwrap_or("add --yes to apply the plan"))
    } else if ask(question).await {
        return Ok(());
    } else {
        "nothing was changed".into()
    };
    Err(Error::from(ErrorKind::Cancelled).with_detail(why))
}

/// Returns whether the user answers `question` with yes.
pub(crate) async fn ask(question: &str) -> bool {
    let was_taken = std::mem::replace(&mut progress::hide().is_taken, true);
    let question = format!("zk: {question} [y/N] ");
    let answer = tokio::task::spawn_blocking(move || {
        io::stderr().write_all(question.as_bytes()).ok()?;
        io::stdin().lines().next()?.ok()
    });
    let answer = answer.await.ok().flatten().unwrap_or_default();
    progress::hide().is_taken = was_taken;
    matches!(&*answer.trim().to_lowercase(), "y" | "yes")
}

/// Reads a password twice from the terminal, without echo.
pub(crate) fn password(user: &str) -> io::Result<Secret> {
    let mut terminal = terminal::open_without_echo()?;
    let mut lines = BufReader::new(terminal.try_clone()?).lines();
    let mut read = |prompt: String| {
        write!(terminal, "{prompt}: ")?;
        let line = lines.next().transpose()?.unwrap_or_default();
        writeln!(terminal)?;
        Ok::<_, io::Error>(line)
    };
    let typed =
        read(format!("Password for {user}")).and_then(|one| Ok((one, read("Again".into())?)));
    terminal::restore();
    match typed? {
        (one, _) if one.is_empty() => Err(io::Error::other("it is empty")),
        (one, two) if one != two => Err(io::Error::other("the passwords do not match")),
        (one, _) => Ok(Secret::new(one)),
    }
}
