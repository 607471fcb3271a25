//! Layout of problems: the steps of `doctor` and `explain`, failed preflight checks, and the error
//! that ends a command.
//!
//! A terminal gets separate lines for the cause and the fix. A pipe gets one line per problem,
//! which scripts rely on.

use problem::{DiagnosticStep, Error, FindingStatus, Problem};

use super::{
    output::{Colour, Output},
    text::{escape_for_terminal, printable_message},
    wrap::{SHELL_COMMAND_MARKER, display_width},
};

/// Maximum width of a problem printed on one line. A longer one gets a separate line for its cause,
/// even in a wider terminal.
const SINGLE_LINE_FINDING_WIDTH_MAX: usize = 100;

/// Formats a finding as one item for [`Output::write_lines`], in the form `✗ port  result: cause →
/// fix`.
pub(crate) fn format_finding(finding: &DiagnosticStep, output: &Output) -> String {
    let label = format!(
        "{} {:<8}",
        status_symbol(finding.state, output),
        escape_for_terminal(&finding.step)
    );
    if output.is_terminal() {
        return format_finding_for_terminal(&format!("{label}  "), finding, output);
    }
    let fix = finding.fix.as_deref().map(printable_message);
    let fix = fix.map(|fix| format!(" → {fix}")).unwrap_or_default();
    format!("{label} {}{fix}", text_with_cause(finding, ": "))
}

/// Formats the error that ends a command as one item for [`Output::write_lines`].
pub fn error_line(error: &Error, output: &Output) -> String {
    let line = format!("sidecar: {error}");
    if !output.is_terminal() || fits_on_one_line(&line, output) {
        return line;
    }
    format_finding_for_terminal(
        "sidecar: ",
        &DiagnosticStep::from(*error.problem.clone()),
        output,
    )
}

fn format_finding_for_terminal(label: &str, finding: &DiagnosticStep, output: &Output) -> String {
    let mut text = format!("{label}{}", text_with_cause(finding, ": "));
    if !fits_on_one_line(&text, output) {
        text = format!("{label}{}", text_with_cause(finding, "\n"));
    }
    let fix = finding.fix.as_deref().map(printable_message);
    let command = finding.command.as_deref().map(printable_message);
    match (fix, command) {
        (Some(fix), Some(command)) => match fix.strip_suffix(&command).unwrap_or(&fix) {
            "" => format!("{text}\n→ try:\n{SHELL_COMMAND_MARKER}{command}"),
            action => format!("{text}\n→ {action}\n{SHELL_COMMAND_MARKER}{command}"),
        },
        (Some(fix), None) => format!("{text}\n→ {fix}"),
        (None, _) => text,
    }
}

fn text_with_cause(finding: &DiagnosticStep, separator: &str) -> String {
    let what = printable_message(&finding.what);
    match &finding.cause {
        Some(cause) => format!("{what}{separator}{}", printable_message(cause)),
        None => what,
    }
}

fn fits_on_one_line(line: &str, output: &Output) -> bool {
    display_width(line) <= output.width.min(SINGLE_LINE_FINDING_WIDTH_MAX)
}

pub(crate) fn status_symbol(state: FindingStatus, output: &Output) -> String {
    match state {
        FindingStatus::Ok => output.paint(Colour::Green, "✓"),
        FindingStatus::Warning => output.paint(Colour::Yellow, "!"),
        FindingStatus::Failed => output.paint(Colour::Red, "✗"),
    }
}

/// Prints a problem to standard error. Does nothing if standard error is closed.
pub(crate) fn print_problem_to_stderr(problem: Problem) {
    let mut errors = Output::stderr();
    let _ = errors.write_lines(&[format_finding(&problem.into(), &errors)]);
}

#[cfg(test)]
mod tests {
    use problem::Problem;

    use super::*;

    #[test]
    fn line_has_cause_and_remedy_without_control_characters() {
        let problem = Problem::failed("port", "closed\u{1b}").with_cause("in use");
        let finding = problem.with_remedy("stop it").with_command("kill 7").into();
        assert_eq!(
            format_finding(&finding, &Output::in_memory()),
            "✗ port     closed\\u{1b}: in use → stop it: kill 7"
        );
        let finding = DiagnosticStep::ok("a", "b");
        assert_eq!(
            format_finding(&finding, &Output::in_memory()),
            "✓ a        b"
        );
    }

    #[test]
    fn long_error_has_separate_lines_only_on_a_terminal() {
        let problem =
            Problem::failed("ssh", "cannot log in to web-02").with_cause("permission denied");
        let error = problem
            .with_remedy("install your key")
            .with_command("ssh-copy-id web-02")
            .into();
        let mut output = Output::in_memory();
        for width in [usize::MAX, 60] {
            output.width = width;
            output.write_lines([&error_line(&error, &output)]).unwrap();
        }
        expect_test::expect![[r#"
            sidecar: cannot log in to web-02: permission denied; install your key: ssh-copy-id web-02
            sidecar: cannot log in to web-02: permission denied
              → install your key:
              ssh-copy-id web-02
        "#]]
        .assert_eq(&output.buffered_text());
    }

    #[test]
    fn command_has_its_own_lines_on_a_terminal() {
        let problem = Problem::failed("services", "port 80 is closed").with_cause("it is in use");
        let problem = problem.with_command("docker run -l 'Name=a b' -p 8080:80 registry/web");
        let mut output = Output::in_memory();
        output.width = 40;
        let findings = [
            problem.clone().with_remedy("publish it").into(),
            problem.into(),
        ];
        let items = findings.map(|finding| format_finding(&finding, &output));
        output.write_lines(&items).unwrap();
        expect_test::expect![[r#"
            ✗ services  port 80 is closed
                        it is in use
                        → publish it:
                        docker run -l 'Name=a b' \
                        -p 8080:80 registry/web
            ✗ services  port 80 is closed
                        it is in use
                        → try:
                        docker run -l 'Name=a b' \
                        -p 8080:80 registry/web
        "#]]
        .assert_eq(&output.buffered_text());
    }
}
