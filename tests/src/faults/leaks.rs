//! Resources of the product on a host, and their limits. Only [`Usage::of`] has effects.

use std::fs;

use super::layout::Plane;
use crate::{Host, leftovers};

/// Descriptors that a process may gain, for pooled connections and sessions that have not expired.
const DESCRIPTORS_GAINED_MAX: usize = 40;
/// Factor by which its resident memory may grow, since code is paged in at its first use.
const MEMORY_GROWTH_MAX: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Agent,
    Proxy,
    Haproxy,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Program {
    pub(super) role: Role,
    pub(super) pid: i32,
    descriptors: usize,
    memory_kb: usize,
}

impl Program {
    /// Returns `None` for other programs, and for a process that has ended.
    fn of(pid: i32) -> Option<Self> {
        let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).ok();
        let command = read("cmdline")?;
        let words = Vec::from_iter(command.split_terminator('\0'));
        let role = match words[..] {
            [_, "proxy-worker", ..] => Role::Proxy,
            [program] if crate::sidecar().as_os_str() == program => Role::Agent,
            _ if read("comm")?.starts_with("haproxy") => Role::Haproxy,
            _ => return None,
        };
        let status = read("status")?;
        let memory = status.split_once("VmRSS:")?.1.split_whitespace().next()?;
        Some(Self {
            role,
            pid,
            descriptors: fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count(),
            memory_kb: memory.parse().ok()?,
        })
    }

    /// The programs on a host, sorted by role.
    pub(super) fn all(host: &Host) -> Vec<Self> {
        let mut programs = Vec::from_iter(host.pids().into_iter().filter_map(Self::of));
        programs.sort();
        programs
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Usage {
    programs: Vec<Program>,
    /// Tables of nf_tables.
    tables: Vec<String>,
    /// Directories with pinned BPF programs.
    pins: Vec<String>,
}

impl Usage {
    pub(super) fn of(host: &Host) -> Self {
        let tables = host.output(&["nft", "list", "tables"]);
        let tables = tables.lines().filter(|line| line.contains("sidecar"));
        let pins = leftovers::pins(&host.namespace).into_iter();
        Self {
            programs: Program::all(host),
            tables: tables.map(str::to_owned).collect(),
            pins: pins.map(|path| path.display().to_string()).collect(),
        }
    }

    fn roles(&self) -> Vec<Role> {
        self.programs.iter().map(|program| program.role).collect()
    }

    /// Checks that a host without clients has nothing of earlier proxies and data planes.
    pub(super) fn check_idle(&self, plane: Plane) -> Result<(), String> {
        let haproxies = match plane {
            // The master and its worker.
            Plane::Runtime => 2,
            Plane::Classic => 1,
            Plane::Builtin | Plane::Kernel | Plane::Envoy => 0,
        };
        let roles = [
            vec![Role::Agent, Role::Proxy],
            vec![Role::Haproxy; haproxies],
        ]
        .concat();
        let pins = usize::from(plane == Plane::Kernel);
        let is_right = self.roles() == roles && self.pins.len() == pins;
        let error = || format!("{plane:?} needs {roles:?} and {pins} pins, but there is {self:?}");
        is_right.then_some(()).ok_or_else(error)
    }

    /// Checks that agent and proxy are the processes of the beginning, and have not grown.
    pub(super) fn check_growth(&self, beginning: &Self) -> Result<(), String> {
        let own = beginning.programs.iter();
        for old in own.filter(|program| program.role != Role::Haproxy) {
            let new = self.programs.iter().find(|new| new.pid == old.pid);
            let new = new.ok_or_else(|| format!("{old:?} has ended"))?;
            if new.descriptors > old.descriptors + DESCRIPTORS_GAINED_MAX
                || new.memory_kb > old.memory_kb * MEMORY_GROWTH_MAX
            {
                return Err(format!("{old:?} has grown to {new:?}"));
            }
        }
        Ok(())
    }

    /// Checks that nothing remains after the agent has left. HAProxy stays in classic mode, as with Go Sidecar.
    pub(super) fn check_leftovers(&self, plane: Plane) -> Result<(), String> {
        let may_stay = plane == Plane::Classic && self.roles() == [Role::Haproxy];
        let has_programs = !self.programs.is_empty() && !may_stay;
        if has_programs || !self.tables.is_empty() || !self.pins.is_empty() {
            return Err(format!("{plane:?} has left {self:?}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{Role::*, *};

    fn usage(roles: &[Role]) -> Usage {
        let program = |(&role, pid)| Program {
            role,
            pid,
            descriptors: 30,
            memory_kb: 10_000,
        };
        let programs = roles.iter().zip(1..).map(program).collect();
        Usage {
            programs,
            ..Usage::default()
        }
    }

    fn with_pin(usage: Usage) -> Usage {
        let pins = vec!["sidecar-1-7946".to_owned()];
        Usage { pins, ..usage }
    }

    #[test]
    fn processes_and_pins_of_predecessors_are_leaks() {
        let (plain, classic) = (usage(&[Agent, Proxy]), usage(&[Agent, Proxy, Haproxy]));
        assert_eq!(plain.check_idle(Plane::Envoy), Ok(()));
        assert_eq!(classic.check_idle(Plane::Classic), Ok(()));
        assert!(classic.check_idle(Plane::Builtin).is_err());
        assert!(
            usage(&[Agent, Proxy, Proxy])
                .check_idle(Plane::Builtin)
                .is_err()
        );
        let pinned = with_pin(plain);
        assert_eq!(pinned.check_idle(Plane::Kernel), Ok(()));
        assert!(pinned.check_idle(Plane::Builtin).is_err());
    }

    #[test]
    fn growth_of_descriptors_or_memory_is_a_leak() {
        let beginning = usage(&[Agent, Proxy]);
        let grown = |descriptors, memory_kb| {
            let mut end = beginning.clone();
            end.programs[1].descriptors = descriptors;
            end.programs[1].memory_kb = memory_kb;
            end.check_growth(&beginning)
        };
        assert_eq!(grown(70, 20_000), Ok(()));
        assert!(grown(71, 10_000).is_err());
        assert!(grown(30, 20_001).is_err());
        assert!(usage(&[Agent]).check_growth(&beginning).is_err());
    }

    #[test]
    fn only_classic_haproxy_may_remain_after_the_agent() {
        assert_eq!(usage(&[]).check_leftovers(Plane::Kernel), Ok(()));
        assert_eq!(usage(&[Haproxy]).check_leftovers(Plane::Classic), Ok(()));
        assert!(usage(&[Haproxy]).check_leftovers(Plane::Runtime).is_err());
        assert!(usage(&[Proxy]).check_leftovers(Plane::Classic).is_err());
        assert!(with_pin(usage(&[])).check_leftovers(Plane::Kernel).is_err());
        let tables = vec!["table inet sidecar_7946_ports".to_owned()];
        let with_table = Usage {
            tables,
            ..Usage::default()
        };
        assert!(with_table.check_leftovers(Plane::Builtin).is_err());
    }
}
