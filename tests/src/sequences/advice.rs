//! Reads the fixes that a command suggests, as a user would. Pure.
//!
//! Advice that is missing from [`PHRASES`] is a finding, so that a test follows each new suggestion.

use super::project::Service;

/// Something that the user is told to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fix {
    RunAgain,
    AddMoveData,
    RecreateProxy,
    /// Sets the variables in the shell.
    ExportVariables,
    /// Lists the second host with no services.
    ListEmptyHost,
    /// The same, and adds `--move-data`.
    ListHostAndMoveData,
    /// Lists a service under the other host, which has its data.
    ListUnderHome(Service),
    NameAnonymousVolume,
    /// Adds `--force`. The advice is for a host with the current data, which only that of the last successful deploy has.
    UseOldCopy,
    /// Runs the printed command, which moves an old copy of the data out of the way.
    BackUpOldCopy,
    /// Sets `data: false`. The advice is for disposable data, which the anonymous volume holds only while it is empty.
    DeclareDisposable,
    RevertDataPath,
    /// Stops the database, and moves its files to the new directory.
    MoveFiles,
    /// Stops the database, and copies its files into the new volume.
    CopyVolume,
    /// Runs the printed `docker run` on the host, which copies an anonymous volume into a named one.
    RecoverAnonymousVolume,
    /// Runs the printed `docker volume rm`, for a volume that the project no longer uses.
    RemoveVolume,
    /// Commits a working version, and runs the printed command.
    RepairCode,
    /// Checks out the commit that the message names, and runs the printed command.
    CheckOutCommit,
    /// Lets the pipeline deploy the last commit that worked.
    DeployWorkingVersion,
    /// Runs the printed `TAG=… sidecar up`.
    SetTag,
    /// Runs `sidecar up` for the whole project.
    Redeploy,
    /// Runs the printed `docker start` on the host.
    StartContainer,
}

/// The known suggestions. Those without a fix have a condition that this project never meets, or give up data.
const PHRASES: &[(&str, Option<Fix>)] = &[
    ("add --move-data", Some(Fix::AddMoveData)),
    (
        "mount a named volume at /journal",
        Some(Fix::NameAnonymousVolume),
    ),
    ("list it as `HOST: []`", Some(Fix::ListEmptyHost)),
    ("list two in sidecar.yaml", Some(Fix::ListHostAndMoveData)),
    (
        "list db, and any service",
        Some(Fix::ListUnderHome(Service::Db)),
    ),
    (
        "list app, and any service",
        Some(Fix::ListUnderHome(Service::App)),
    ),
    (
        "list worker, and any service",
        Some(Fix::ListUnderHome(Service::Worker)),
    ),
    ("has the current data, use --force", Some(Fix::UseOldCopy)),
    ("to a backup directory: ssh", Some(Fix::BackUpOldCopy)),
    (
        "if this data is disposable, set `data: false`",
        Some(Fix::DeclareDisposable),
    ),
    ("change PGDATA back", Some(Fix::RevertDataPath)),
    (
        "move the files to the new path, and use --force",
        Some(Fix::MoveFiles),
    ),
    ("change the mount back", Some(Fix::RevertDataPath)),
    (
        "stop db and copy the data into the volume",
        Some(Fix::CopyVolume),
    ),
    (
        "to keep the data, run this on",
        Some(Fix::RecoverAnonymousVolume),
    ),
    (
        "if you no longer need it, run this on the host",
        Some(Fix::RemoveVolume),
    ),
    (
        "deploy again with --recreate proxy",
        Some(Fix::RecreateProxy),
    ),
    ("fix the cause", Some(Fix::RepairCode)),
    (
        "check out the previously deployed commit",
        Some(Fix::CheckOutCommit),
    ),
    (
        "check out a working version",
        Some(Fix::DeployWorkingVersion),
    ),
    ("to finish it, run", Some(Fix::RunAgain)),
    ("to roll back to", Some(Fix::CheckOutCommit)),
    ("→ export ", Some(Fix::ExportVariables)),
    (
        "→ set it, or remove it from `environment`",
        Some(Fix::ExportVariables),
    ),
    ("; to roll it back", Some(Fix::SetTag)),
    ("; run the command again", Some(Fix::RunAgain)),
    ("→ run the command again", Some(Fix::RunAgain)),
    ("try again in a few seconds", Some(Fix::RunAgain)),
    ("deploy the project again", Some(Fix::Redeploy)),
    ("deploy again to start it", Some(Fix::Redeploy)),
    ("docker start ", Some(Fix::StartContainer)),
    ("ignore this for a new service or a staging copy", None),
    ("if its data is lost, use --force to switch to", None),
    ("has newer data, copy it again", None),
    // The last line repeats this after a success, and has other advice after a failure.
    ("→ to roll it back", None),
    // Such files are left by a move that has failed.
    ("if these files are data rather than configuration", None),
    ("needs files in it, create them on the host", None),
];

/// A line that suggests something.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Advice<'output> {
    pub(super) line: &'output str,
    /// The alternatives that apply to this project; `None` if no phrase of the line is known.
    pub(super) fixes: Option<Vec<Fix>>,
}

impl<'output> Advice<'output> {
    /// Returns the advice in the output of a command. In a pipe, each problem has one line.
    pub(super) fn all_in(output: &'output str) -> Vec<Self> {
        let mut advice = Vec::new();
        for line in output.lines() {
            let known = Vec::from_iter(PHRASES.iter().filter(|(phrase, _)| line.contains(phrase)));
            // The last line of a failed command has its advice after a semicolon, without an arrow.
            if line.contains('→') || !known.is_empty() {
                let fixes = (!known.is_empty())
                    .then(|| Vec::from_iter(known.iter().filter_map(|(_, fix)| *fix)));
                advice.push(Self { line, fixes });
            }
        }
        advice
    }

    /// Returns the problem without its fixes.
    pub(super) fn problem(&self) -> &'output str {
        self.line.split(['→', ';']).next().unwrap_or_default()
    }

    /// Returns the rest of the line from the last `start` on, without the quotes around a command.
    pub(super) fn command(&self, start: &str) -> Option<&'output str> {
        self.line[self.line.rfind(start)?..].split('`').next()
    }

    /// Returns the commit that the user may return to.
    pub(super) fn commit(&self) -> Option<&'output str> {
        let mut starts = ["deployed commit ", "to roll back to "].into_iter();
        let (_, rest) = starts.find_map(|start| self.line.split_once(start))?;
        rest.split(|character: char| !character.is_ascii_hexdigit())
            .next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alternatives_and_their_arguments_are_read() {
        let output = "one  ✓   1.2 s  web: stop shop-web-4\n\
            sidecar: one: shop-web-4 failed; fix the cause, or check out the previously deployed commit 7ad18cc3, and then run: sidecar up --watch 0s";
        let [advice] = &Advice::all_in(output)[..] else {
            panic!("one line has advice");
        };
        assert_eq!(
            advice.fixes,
            Some(vec![Fix::RepairCode, Fix::CheckOutCommit])
        );
        assert_eq!(advice.commit(), Some("7ad18cc3"));
        assert_eq!(advice.command("sidecar up"), Some("sidecar up --watch 0s"));
    }

    #[test]
    fn unknown_advice_differs_from_advice_that_does_not_apply() {
        let output = "! db is slow → buy a faster disk\n! db starts empty → ignore this for a new service or a staging copy";
        let fixes = Advice::all_in(output)
            .into_iter()
            .map(|advice| advice.fixes);
        assert_eq!(Vec::from_iter(fixes), [None, Some(Vec::new())]);
    }
}
