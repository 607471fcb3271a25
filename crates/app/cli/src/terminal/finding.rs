//! Layout of problems: the steps of `doctor` and `explain`, failed preflight checks, and the error
//! that ends a command.
//!
//! A terminal gets separate lines for the cause and the fix. In a pipe, each problem has one line
//! that starts with its mark and includes its cause, which scripts rely on. A long fix or command
//! follows on an indented line.

use problem::{DiagnosticStep, Error, FindingStatus, Problem};

use super::{
    output::{Colour, Output},
    text::{escape_for_terminal, printable_message},
    wrap::{SHELL_COMMAND_MARKER, display_width},
};

/// Maximum width of a problem printed on one line. A longer one gets a separate line for its cause,
/// even in a wider terminal.
const SINGLE_LINE_WIDTH_MAX: usize = 100;
/// Maximum width to which a fix or command may extend a line in a pipe.
const PIPED_LINE_WIDTH_MAX: usize = 200;
/// Maximum width of a command that shares its line in a pipe.
const INLINE_COMMAND_WIDTH_MAX: usize = 60;
/// Start of a continuation line in a pipe. It is indented further than the steps of `explain`.
const PIPED_LINE_BREAK: &str = "\n    ";

/// Formats a finding as one item for [`Output::write_lines`], in the form `✗ port  result: cause →
/// fix`.
pub(crate) fn format_finding(finding: &DiagnosticStep, output: &Output) -> String {
    let label = format_label(finding, output);
    if output.is_terminal() {
        return format_finding_for_terminal(&format!("{label}  "), finding, output);
    }
    let mut text = format!("{label} {}", text_with_cause(finding, ": "));
    let mut append = |part: &str, may_share_line: bool| {
        let line = text.rsplit('\n').next().unwrap_or_default();
        let fits = display_width(line) + 1 + display_width(part) <= PIPED_LINE_WIDTH_MAX;
        text += if fits && may_share_line {
            " "
        } else {
            PIPED_LINE_BREAK
        };
        text += part;
    };
    match split_fix(finding) {
        Some((action, Some(command))) if display_width(&command) > INLINE_COMMAND_WIDTH_MAX => {
            append(&format!("→ {}", action.as_deref().unwrap_or("run:")), true);
            append(&command, false);
        }
        Some((action, command)) => {
            let parts = Vec::from_iter(action.into_iter().chain(command));
            append(&format!("→ {}", parts.join(" ")), true);
        }
        None => {}
    }
    text
}

fn format_label(finding: &DiagnosticStep, output: &Output) -> String {
    let symbol = status_symbol(finding.state, output);
    format!("{symbol} {:<8}", escape_for_terminal(&finding.step))
}

/// Splits the fix into its words and its command, either of which may be missing.
fn split_fix(finding: &DiagnosticStep) -> Option<(Option<String>, Option<String>)> {
    let (fix, command) = (finding.fix.as_deref()?, finding.command.as_deref());
    let action = command.and_then(|command| fix.strip_suffix(command));
    let action = Some(action.unwrap_or(fix).trim_end()).filter(|action| !action.is_empty());
    Some((
        action.map(printable_message),
        command.map(printable_message),
    ))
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
    if let Some((action, command)) = split_fix(finding) {
        text += &format!("\n→ {}", action.as_deref().unwrap_or("try:"));
        text.extend(command.map(|command| format!("\n{SHELL_COMMAND_MARKER}{command}")));
    }
    text
}

fn text_with_cause(finding: &DiagnosticStep, separator: &str) -> String {
    let what = printable_message(&finding.what);
    match &finding.cause {
        Some(cause) => format!("{what}{separator}{}", printable_message(cause)),
        None => what,
    }
}

fn fits_on_one_line(line: &str, output: &Output) -> bool {
    display_width(line) <= output.width.min(SINGLE_LINE_WIDTH_MAX)
}

pub(crate) fn status_symbol(state: FindingStatus, output: &Output) -> String {
    match state {
        FindingStatus::Ok => output.paint(Colour::Green, "✓"),
        FindingStatus::Warning => output.paint(Colour::Yellow, "!"),
        FindingStatus::Failed => output.paint(Colour::Red, "✗"),
    }
}

/// Prints a problem to standard error, unless that is closed. A log gets it on one line, like an
/// error.
pub(crate) fn print_problem_to_stderr(problem: Problem) {
    let mut errors = Output::stderr();
    let text = format_finding(&problem.into(), &errors);
    let _ = errors.write_lines(&[text.replace(PIPED_LINE_BREAK, " ")]);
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
    fn long_fix_and_long_command_get_indented_lines_in_a_pipe() {
        let problem = Problem::failed("port", "closed").with_cause("in use");
        let (words, command) = ("word ".repeat(37) + "end", "x".repeat(61));
        for (remedy, command, rest) in [
            ("stop it", &*command, format!(" → stop it:\n    {command}")),
            ("", &command, format!(" → run:\n    {command}")),
            (&words, "kill 7", format!("\n    → {words}: kill 7")),
        ] {
            let finding = problem.clone().with_remedy(remedy).with_command(command);
            assert_eq!(
                format_finding(&finding.into(), &Output::in_memory()),
                format!("✗ port     closed: in use{rest}")
            );
        }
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
