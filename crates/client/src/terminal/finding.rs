//! Display of the steps of `doctor` and `explain`.

use problem::{Finding, Mark, Problem};

use super::{
    output::{Colour, Output},
    text::{printable, printable_message},
    wrap::COMMAND,
};

/// Formats a step as one item for [`Output::lines`]: `✗ port  result: cause → remedy`. On a terminal, the remedy and
/// its command each start a line.
pub(crate) fn line(finding: &Finding, output: &Output) -> String {
    let sign = sign(finding.state, output);
    let step = printable(&finding.step);
    let mut fault = printable_message(&finding.what);
    if let Some(cause) = &finding.cause {
        fault.push_str(&format!(": {}", printable_message(cause)));
    }
    let fix = finding.fix.as_deref().map(printable_message);
    if !output.is_terminal() {
        let fix = fix.map(|fix| format!(" → {fix}")).unwrap_or_default();
        return format!("{sign} {step:<8} {fault}{fix}");
    }
    let command = finding.command.as_deref().map(printable_message);
    let remedy = match (fix, command) {
        (Some(fix), Some(command)) => match fix.strip_suffix(&command).unwrap_or(&fix) {
            "" => format!("\n→ try:\n{COMMAND}{command}"),
            action => format!("\n→ {action}\n{COMMAND}{command}"),
        },
        (Some(fix), None) => format!("\n→ {fix}"),
        (None, _) => String::new(),
    };
    format!("{sign} {step:<8}  {fault}{remedy}")
}

pub(crate) fn sign(state: Mark, output: &Output) -> String {
    match state {
        Mark::Ok => output.paint(Colour::Green, "✓"),
        Mark::Warning => output.paint(Colour::Yellow, "!"),
        Mark::Failed => output.paint(Colour::Red, "✗"),
    }
}

/// Prints a problem to standard error, unless that is closed.
pub(crate) fn print(problem: Problem) {
    let mut errors = Output::stderr();
    let _ = errors.lines(&[line(&problem.into(), &errors)]);
}

#[cfg(test)]
mod tests {
    use problem::Problem;

    use super::*;

    #[test]
    fn line_has_cause_and_remedy_without_control_characters() {
        let problem = Problem::failed("port", "closed\u{1b}").because("in use");
        let finding = problem.fix("stop it").run("kill 7").into();
        assert_eq!(
            line(&finding, &Output::kept()),
            "✗ port     closed\\u{1b}: in use → stop it: kill 7"
        );
        let finding = Finding::ok("a", "b");
        assert_eq!(line(&finding, &Output::kept()), "✓ a        b");
    }

    #[test]
    fn command_has_its_own_lines_on_a_terminal() {
        let problem = Problem::failed("services", "port 80 is closed").because("it is in use");
        let problem = problem.run("docker run -l 'Name=a b' -p 8080:80 registry/web");
        let mut output = Output::kept();
        output.width = 40;
        let findings = [problem.clone().fix("publish it").into(), problem.into()];
        let items = findings.map(|finding| line(&finding, &output));
        output.lines(&items).unwrap();
        expect_test::expect![[r#"
            ✗ services  port 80 is closed: it is in
                        use
                        → publish it:
                        docker run -l 'Name=a b' \
                        -p 8080:80 registry/web
            ✗ services  port 80 is closed: it is in
                        use
                        → try:
                        docker run -l 'Name=a b' \
                        -p 8080:80 registry/web
        "#]]
        .assert_eq(&output.text());
    }
}
