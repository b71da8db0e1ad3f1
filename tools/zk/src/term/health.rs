//! Prints the reports of `zk status` and `zk doctor`.

use std::collections::BTreeMap;

use zkcells_data::inspect::item::Item;
use zkcells_ops::{Finding, Report, Severity, Unchecked, Verdict};

use super::describe::{counted, printable};
use super::names::display_name;
use super::output::{Colour, Output, print_message};
use crate::exit::Stop;

/// Prints the line with the verdict. Failures replace `healthy`, which is only about the members.
pub(crate) fn print_verdict(out: &mut Output, report: &Report) -> Result<(), Stop> {
    let verdict = report.verdict.to_string();
    let (colour, verdict) = match report.verdict {
        Verdict::Healthy if report.worst() == Some(Severity::Failure) => {
            (Colour::Red, "failures found, although the members work".to_string())
        }
        Verdict::Healthy => (Colour::Green, verdict),
        Verdict::Unknown | Verdict::Degraded => (Colour::Yellow, verdict),
        Verdict::Failing | Verdict::Down => (Colour::Red, verdict),
    };
    let verdict = out.paint(colour, verdict);
    let summary = printable(&report.summary_with_caveat());
    out.line(format!("{}: {verdict}: {summary}", printable(&report.cell)))
}

/// Prints each finding. Consecutive findings share their advice.
pub(crate) fn print_findings(out: &mut Output, report: &Report) -> Result<(), Stop> {
    for group in report
        .findings
        .chunk_by(|one, other| one.check == other.check && one.advice == other.advice)
    {
        for Finding { check, severity, path, evidence, .. } in group {
            let colour = match severity {
                Severity::Failure => Colour::Red,
                Severity::Warning => Colour::Yellow,
                Severity::Notice => Colour::Cyan,
            };
            let path =
                path.as_ref().map(|path| format!("{}: ", display_name(path))).unwrap_or_default();
            out.line(format!(
                "  {}  {check}: {path}{}",
                out.paint(colour, format!("{severity:7}")),
                printable(evidence)
            ))?;
        }
        if let Some(first) = group.first() {
            out.line(format!("           what to do: {}", printable(&first.advice)))?;
        }
    }
    for (check, count) in &report.omitted {
        out.line(format!("           {count} more of {check}; --limit shows them"))?;
    }
    Ok(())
}

/// Returns the JSON object of a report, without the fields that only `zk doctor` has.
pub(crate) fn item(report: &Report) -> Item {
    Item::default()
        .with("cell", &report.cell)
        .with("verdict", report.verdict)
        .with("summary", &report.summary)
        .with("voters", report.voters)
        .with("spare_voters", report.spare_voters)
        .with("members", &report.members)
        .with("findings", &report.findings)
        .with("unchecked", report.unchecked())
}

/// Returns each reason in `unchecked`, after the checks that it has prevented.
pub(crate) fn by_reason(unchecked: &[Unchecked]) -> Vec<(String, String)> {
    const MAX_NAMED: usize = 12;
    let mut groups: Vec<(Vec<&str>, &str)> = Vec::new();
    for Unchecked { check, reason, .. } in unchecked {
        match groups.iter_mut().find(|(_, known)| known == reason) {
            Some((checks, _)) => checks.push(check.name()),
            None => groups.push((vec![check.name()], reason)),
        }
    }
    let named = |checks: Vec<&str>| match checks.len() {
        count if count > MAX_NAMED => counted(count, "check"),
        _ => checks.join(", "),
    };
    groups.into_iter().map(|(checks, reason)| (named(checks), printable(reason))).collect()
}

/// Prints what was not checked. Cells share a line if the same checks could not be run for the same reason.
pub(crate) fn print_unchecked(out: &mut Output, reports: &[&Report]) -> Result<(), Stop> {
    const MAX_NAMED: usize = 5;
    let mut cells_by_omission = BTreeMap::<(String, String), Vec<String>>::new();
    for report in reports {
        for omission in by_reason(&report.unchecked()) {
            cells_by_omission.entry(omission).or_default().push(printable(&report.cell));
        }
    }
    for ((checks, reason), cells) in cells_by_omission {
        let place = match cells.len() {
            _ if reports.len() == 1 => String::new(),
            count if count > MAX_NAMED => format!(" in {count} cells"),
            _ => format!(" in {}", cells.join(", ")),
        };
        let line = format!("unchecked{place}: {checks}: {reason}");
        if out.is_null_terminated() { print_message(line) } else { out.line(line)? }
    }
    Ok(())
}
