//! The exit codes in `--help`.

/// Exit codes, for `--help`. Two spaces separate the columns, which the man page relies on.
pub const EXIT_CODES_HELP: &str = "\
Exit codes (only 0 or 1 for the agent, and from config to simulate):
  0  success; the answer is yes     1  the answer is no, or something failed
  2  the command line is invalid    3  cannot reach the agent
  4  the agent rejects the request  5  accepted, but not every host confirms
  6  unhealthy, not gone or in use  7  not routed by every host";

#[cfg(test)]
mod tests {
    use problem::CommandExitCode;

    use super::*;

    #[test]
    fn help_and_docs_list_every_exit_code() {
        let docs = include_str!("../../../../../docs/reference/commands.md");
        for code in CommandExitCode::Ok as u8..=CommandExitCode::Unrouted as u8 {
            assert!(EXIT_CODES_HELP.contains(&format!("  {code}  ")), "{code}");
            assert!(docs.contains(&format!("\n| {code} | ")), "{code}");
        }
    }
}
