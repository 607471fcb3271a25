//! A command line of `sidecar up` or `down`. Pure.

use std::collections::BTreeSet;

use super::{
    ending::{SIGNAL_MARK, Signal},
    project::{Code, Service},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Up,
    UpWeb,
    Down,
    DownVolumes,
}

/// One of the user's two checkouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Checkout {
    Main,
    Second,
}

impl Checkout {
    /// Returns its path, relative to the main one.
    pub(super) fn path(self) -> &'static str {
        match self {
            Self::Main => ".",
            Self::Second => "../second/shop",
        }
    }
}

/// The forwarded variables that the shell has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Variables {
    /// The checkout's tag and the current secret, as in a pipeline.
    All,
    /// Only these assignments, which a message has printed.
    Printed(String),
    None,
}

/// A signal to the command's process group, as a terminal sends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Interruption {
    pub(super) signal: Signal,
    /// The number of steps that the command finishes first.
    pub(super) after_steps: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Command {
    pub(super) action: Action,
    pub(super) checkout: Checkout,
    pub(super) variables: Variables,
    pub(super) flags: BTreeSet<&'static str>,
    pub(super) interruption: Option<Interruption>,
}

impl Command {
    pub(super) fn new(action: Action) -> Self {
        Self {
            action,
            checkout: Checkout::Main,
            variables: Variables::All,
            flags: BTreeSet::new(),
            interruption: None,
        }
    }

    /// Returns the services that it deploys.
    pub(super) fn deployed_services(&self) -> &'static [Service] {
        match self.action {
            Action::Up => &Service::ALL,
            Action::UpWeb => &[Service::Web],
            Action::Down | Action::DownVolumes => &[],
        }
    }

    /// Returns the service that it would deploy although it crashes.
    pub(super) fn broken_service(&self, code: &Code) -> Option<Service> {
        let mut services = self.deployed_services().iter().copied();
        services.find(|service| code.breaks(*service))
    }

    pub(super) fn moves_data(&self) -> bool {
        self.flags.contains("--move-data")
    }

    /// Returns the line that the user types in a checkout with this code.
    pub(super) fn line(&self, code: &Code, secret: &str) -> String {
        let variables = match &self.variables {
            Variables::All => format!("TAG={} DB_PASSWORD={secret} ", code.tag),
            Variables::Printed(assignments) => format!("{assignments} "),
            Variables::None => String::new(),
        };
        // Only the watch shows the crash of the worker, and a crashing service uses up the timeout.
        let times = match code.broken() {
            Some(Service::Worker) => "--watch 5s --timeout 10s",
            Some(_) => "--watch 0s --timeout 10s",
            None => "--watch 0s",
        };
        let action = match self.action {
            Action::Up => format!("up {times}"),
            Action::UpWeb => format!("up web {times}"),
            Action::Down => "down".to_owned(),
            Action::DownVolumes => "down --volumes --yes".to_owned(),
        };
        let flags = String::from_iter(self.flags.iter().map(|flag| format!(" {flag}")));
        format!("{variables}sidecar {action}{flags}")
    }

    /// Returns a script that runs `line` and any interruption. Its last line of output is the exit code.
    pub(super) fn script(&self, line: &str) -> String {
        let run = match self.interruption {
            None => format!("{line}; code=$?"),
            // A shell ignores SIGINT in its background jobs.
            Some(Interruption { signal, after_steps }) => format!(
                "log=$(mktemp)
                setsid env --default-signal=INT {line} >>$log 2>&1 &
                while [ $(grep -c ✓ $log) -lt {after_steps} ] && kill -0 $! 2>/dev/null; do sleep 0.1; done
                kill -{} -$! 2>/dev/null && echo '{SIGNAL_MARK}' >>$log
                wait $!; code=$?
                cat $log; rm $log",
 signal.name()
            ),
        };
        format!(
            "set +e; cd {}; {run}; echo; echo $code",
            self.checkout.path()
        )
    }
}
