//! Display of the steps of `doctor` and `explain`.

use problem::{Finding, Mark};

use super::{
    output::{Colour, Output},
    text::printable,
};

/// Formats a step as one line: `✗ port  result: cause → remedy`.
pub(super) fn line(finding: &Finding, output: &Output) -> String {
    let (sign, colour) = match finding.state {
        Mark::Ok => ("✓", Colour::Green),
        Mark::Warning => ("!", Colour::Yellow),
        Mark::Failed => ("✗", Colour::Red),
    };
    let sign = output.paint(colour, sign);
    let mut line = format!("{:<8} {}", finding.step, finding.what);
    if let Some(cause) = &finding.cause {
        line.push_str(&format!(": {cause}"));
    }
    if let Some(fix) = &finding.fix {
        line.push_str(&format!(" → {fix}"));
    }
    format!("{sign} {}", printable(&line))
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
}
