//! The request for one stage of a deploy. Its options travel as flags, so that a host can name one
//! that it does not know.

use compose::options::{DeployOptions, DeployStage};
use problem::Error;
use serde::{Deserialize, Serialize};
use sys::text::values::{format_duration, parse_duration};

/// Request to check or run one deploy stage.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StageRequest {
    flags: Vec<String>,
    /// `--move-data`, which is not among the `flags`.
    moves_data: bool,
    pub commit: Option<String>,
    #[serde(flatten)]
    pub stage: DeployStage,
}

impl StageRequest {
    pub fn new(mut options: DeployOptions, commit: Option<String>, stage: DeployStage) -> Self {
        let set = boolean_flags(&mut options)
            .into_iter()
            .filter(|(_, is_set)| **is_set);
        let mut flags = Vec::from_iter(set.map(|(flag, _)| flag.to_owned()));
        let mut add = |flag, values: &[String]| {
            flags.extend(values.iter().map(|value| format!("{flag}={value}")));
        };
        add("--recreate", &options.recreate);
        add("--profile", &options.profiles);
        add(
            "--parallel",
            options.parallel.map(|number| number.to_string()).as_slice(),
        );
        add("--timeout", options.timeout.map(format_duration).as_slice());
        add("--watch", options.watch.map(format_duration).as_slice());
        Self {
            flags,
            moves_data: options.move_data,
            commit,
            stage,
        }
    }

    /// Parses the request's flags into deploy options. The laptop has already validated the flags,
    /// so a flag that is invalid here must come from a newer version.
    pub fn options(&self) -> Result<DeployOptions, Error> {
        let mut options = DeployOptions {
            move_data: self.moves_data,
            ..DeployOptions::default()
        };
        for arg in &self.flags {
            let (flag, value) = arg.split_once('=').unwrap_or((arg, ""));
            apply_flag(&mut options, flag, value).ok_or_else(|| {
                Error::usage(format!(
                    "the host's version of sidecar does not support {flag}; upgrade it"
                ))
            })?;
        }
        Ok(options)
    }
}

fn apply_flag(options: &mut DeployOptions, flag: &str, value: &str) -> Option<()> {
    match flag {
        "--recreate" => options.recreate.push(value.to_owned()),
        "--profile" => options.profiles.push(value.to_owned()),
        "--parallel" => options.parallel = Some(value.parse().ok()?),
        "--timeout" => options.timeout = Some(parse_duration(value)?),
        "--watch" => options.watch = Some(parse_duration(value)?),
        _ => {
            let mut switches = boolean_flags(options).into_iter();
            let (_, is_set) = switches.find(|(name, _)| *name == flag)?;
            *is_set = true;
        }
    }
    Some(())
}

fn boolean_flags(options: &mut DeployOptions) -> [(&'static str, &mut bool); 7] {
    [
        ("--dry-run", &mut options.dry_run),
        ("--pull", &mut options.pull),
        ("--no-build", &mut options.no_build),
        ("--no-jobs", &mut options.no_jobs),
        ("--remove-orphans", &mut options.remove_orphans),
        ("--force", &mut options.force),
        ("--renew-stand-ins", &mut options.renew_stand_ins),
    ]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn every_option_reaches_the_host_and_an_unknown_one_is_named() {
        let options = DeployOptions {
            dry_run: true,
            recreate: vec!["web".into(), "db".into()],
            pull: true,
            no_build: true,
            no_jobs: true,
            parallel: 2.try_into().ok(),
            remove_orphans: true,
            timeout: Some(Duration::from_millis(90_500)),
            watch: Some(Duration::ZERO),
            force: true,
            move_data: true,
            renew_stand_ins: true,
            profiles: vec!["tools".into()],
        };
        let mut request = StageRequest::new(options.clone(), None, DeployStage::default());
        assert_eq!(request.options(), Ok(options));
        request.flags.push("--canary=5".into());
        let error = request.options().unwrap_err().to_string();
        assert!(error.contains("does not support --canary;"), "{error}");
    }
}
