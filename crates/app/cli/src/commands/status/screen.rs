//! Formats the output of `sidecar status` so that it fits on one screen of a small terminal. No
//! I/O.

use std::collections::BTreeMap;

use problem::DiagnosticStep;
use sys::text::pluralize;

use super::report::StatusReport;
use crate::terminal::{
    finding::status_symbol,
    output::{Colour, Output},
    text::{abbreviated_list, escape_for_terminal, format_age, printable_message},
    wrap::{display_width, wrap_to_width},
};

/// Rows available in a 24-row terminal, which also shows the typed command and the next prompt.
const SCREEN_ROWS_MAX: usize = 22;
/// Width assumed when the output is a pipe, so that the pipe gets the same lines as an 80-column
/// terminal.
const PIPE_WIDTH_COLUMNS: usize = 80;
/// Number of screen rows reserved for the list of projects, even if the problems could fill the
/// screen.
const PROJECT_ROWS_MIN: usize = 6;
/// Maximum number of terminal rows per problem. A problem may quote the output of a health check,
/// which could fill the screen.
const ROWS_PER_PROBLEM_MAX: usize = 4;
/// Width of the label column in the header rows.
const LABEL_COLUMN_WIDTH: usize = 8;

pub(super) fn screen_lines(report: &StatusReport<'_>, output: &Output) -> Vec<String> {
    let width = match output.is_terminal() {
        true => output.width,
        false => PIPE_WIDTH_COLUMNS,
    };
    let mut lines = header_lines(report, output);
    let problems = report
        .problems
        .iter()
        .map(|problem| problem_line(problem, output, width));
    let mut problems = Vec::from_iter(problems);
    let advice = match &report.next_step {
        Some(step) if report.problems.len() > 1 => {
            format!("→ {} (for the first problem)", escape_for_terminal(step))
        }
        Some(step) => format!("→ {}", escape_for_terminal(step)),
        None => output.paint(Colour::Green, "no problems found"),
    };
    let mut projects = project_lines(report);
    // The `+ 2` is for the blank rows above the projects and above the problems.
    let mut available_rows = SCREEN_ROWS_MAX.saturating_sub(
        count_screen_rows(&lines, width)
            + count_screen_rows(std::slice::from_ref(&advice), width)
            + 2,
    );
    let for_projects = available_rows
        .saturating_sub(count_screen_rows(&problems, width))
        .max(PROJECT_ROWS_MIN);
    truncate_to_rows(&mut projects, for_projects, width, |_| {
        "… more: `sidecar services`".to_owned()
    });
    available_rows = available_rows.saturating_sub(count_screen_rows(&projects, width));
    truncate_to_rows(&mut problems, available_rows, width, |more| {
        format!("… {more} more: `sidecar doctor`, `sidecar services`")
    });
    available_rows = available_rows.saturating_sub(count_screen_rows(&problems, width));
    problems.push(advice);
    for hint in &report.hints {
        let mut line = printable_message(&hint.what);
        line.extend(
            hint.fix
                .iter()
                .map(|fix| format!("; {}", printable_message(fix))),
        );
        if let Some(left) =
            available_rows.checked_sub(count_screen_rows(std::slice::from_ref(&line), width))
        {
            available_rows = left;
            problems.push(line);
        }
    }
    for section in [projects, problems] {
        lines.extend((!section.is_empty()).then(String::new));
        lines.extend(section);
    }
    lines
}

fn header_lines(report: &StatusReport<'_>, output: &Output) -> Vec<String> {
    let overview = report.overview;
    let mut host = overview.hostname.clone();
    host.extend(report.address.map(|address| format!(" at {address}")));
    host.extend(overview.guest.as_ref().map(|_| " (a guest)"));
    let (version, plane) = (&overview.agent_version, &overview.proxy.plane);
    let up = format_age(&overview.started, &overview.now);
    let hosts = overview.hosts;
    let mut cluster = format!(
        "{}: {} alive",
        overview.cluster_name,
        pluralize(hosts.alive, "host")
    );
    for (count, state) in [(hosts.suspect, "suspect"), (hosts.dead, "dead")] {
        cluster.extend((count > 0).then(|| format!(", {count} {state}")));
    }
    cluster.extend(
        overview
            .status
            .encrypted
            .map(|is_encrypted| match is_encrypted {
                true => "; encrypted",
                false => "; not encrypted",
            }),
    );
    cluster.extend(
        overview
            .network
            .iter()
            .map(|network| format!("; {network}")),
    );
    let mut services = format!("{} up", report.up);
    for (count, colour, state) in [
        (report.degraded, Colour::Yellow, "degraded"),
        (report.down, Colour::Red, "down"),
    ] {
        services.extend(
            (count > 0).then(|| format!(", {}", output.paint(colour, &format!("{count} {state}")))),
        );
    }
    let rows = [
        ("host", escape_for_terminal(&host)),
        (
            "agent",
            escape_for_terminal(&format!(
                "version {version}, started {up} ago, data plane {plane}"
            )),
        ),
        ("cluster", escape_for_terminal(&cluster)),
        ("services", services),
        ("page", escape_for_terminal(&report.page)),
    ];
    Vec::from_iter(rows.map(|(label, text)| format!("{label:LABEL_COLUMN_WIDTH$}  {text}")))
}

/// Returns one line for each group of a project's services that run on the same hosts.
fn project_lines(report: &StatusReport<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    for (project, services) in &report.projects {
        let mut by_hosts = BTreeMap::<_, Vec<String>>::new();
        for (name, hosts) in services {
            let hosts = match Vec::from_iter(hosts.iter().copied().map(str::to_owned)) {
                hosts if hosts.is_empty() => "no host".to_owned(),
                hosts => abbreviated_list(&hosts),
            };
            by_hosts.entry(hosts).or_default().push((*name).to_owned());
        }
        let project = escape_for_terminal(project);
        for (hosts, names) in by_hosts {
            lines.push(format!(
                "{project:LABEL_COLUMN_WIDTH$}  {} on {hosts}",
                escape_for_terminal(&names.join(", "))
            ));
        }
    }
    lines
}

fn problem_line(problem: &DiagnosticStep, output: &Output, width: usize) -> String {
    let mut text = problem.what.clone();
    text.extend(problem.cause.iter().map(|cause| format!(": {cause}")));
    let mut line = format!(
        "{} {}",
        status_symbol(problem.state, output),
        printable_message(&text)
    );
    while wrap_to_width(&line, width).lines().count() > ROWS_PER_PROBLEM_MAX
        && let Some((start, _)) = line.trim_end_matches(" …").rsplit_once(' ')
    {
        line = format!("{start} …");
    }
    line
}

/// Returns the number of terminal rows that `lines` take up. This includes the rows that the
/// terminal adds when it breaks a word that is wider than the screen.
fn count_screen_rows(lines: &[String], width: usize) -> usize {
    let of_line = |line: &String| {
        let wrapped = wrap_to_width(line, width);
        wrapped
            .lines()
            .map(|row| display_width(row).div_ceil(width))
            .sum::<usize>()
    };
    lines.iter().map(of_line).sum()
}

/// Truncates `lines` so that they take at most `available_rows` terminal rows. If lines are
/// omitted, `rest` is called with their number, and its result becomes the last line.
fn truncate_to_rows(
    lines: &mut Vec<String>,
    available_rows: usize,
    width: usize,
    rest: impl Fn(usize) -> String,
) {
    if count_screen_rows(lines, width) <= available_rows {
        return;
    }
    let kept = (1..lines.len())
        .take_while(|count| count_screen_rows(&lines[..*count], width) < available_rows)
        .count();
    let more = lines.len() - kept;
    lines.truncate(kept);
    lines.push(rest(more));
}
