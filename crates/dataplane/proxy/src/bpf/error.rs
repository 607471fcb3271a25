//! Reasons why the kernel data plane cannot be used, with remedies.

use std::{error::Error, fs, io, path::PathBuf};

use aya::{
    EbpfError,
    maps::MapError,
    pin::PinError,
    programs::{ProgramError, links::LinkError},
    util::KernelVersion,
};
use problem::Problem;
use rustix::{
    io::Errno,
    process::{Resource, getrlimit},
    thread::{CapabilitySet, capabilities},
};

/// Reason why the kernel data plane cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// The bind address is a wildcard or loopback address, rather than one dedicated to services.
    #[error("unsupported bind address: {0}")]
    Bind(&'static str),
    /// The agent runs in a network namespace other than the machine's initial one. Its BPF programs
    /// would also redirect the connections of other namespaces on this machine.
    #[error("the agent has a network namespace of its own")]
    Namespace,
    /// No cgroup v2 hierarchy is mounted.
    #[error("cgroup v2 is not mounted")]
    NoControlGroups,
    /// The configured directory is not a cgroup v2 directory.
    #[error("{} is not a cgroup v2 directory", .0.display())]
    NotControlGroup(PathBuf),
    /// The host's cgroups are not visible from the agent's container.
    #[error("the agent's container sees only its own control group")]
    OwnControlGroup,
    /// No BPF file system is mounted. Programs must be pinned there to outlive the agent.
    #[error("no BPF file system is mounted at /sys/fs/bpf: {0}")]
    NoBpfFileSystem(io::Error),
    /// The BPF file system is read-only, as it is for most systemd services.
    #[error("the BPF file system at /sys/fs/bpf is read-only for this process")]
    ReadOnly,
    /// The owner and mode of the BPF file system deny this process write access.
    #[error("this process has no write access to /sys/fs/bpf: {0}")]
    NotWritable(io::Error),
    /// AppArmor denies write access, as Docker's default profile does regardless of capabilities.
    #[error("the AppArmor profile {0} denies write access to /sys/fs/bpf")]
    AppArmor(String),
    /// `RLIMIT_MEMLOCK` is too low. Before Linux 5.11, the maps of all processes of a user count as
    /// locked memory, at their maximum size.
    #[error(
        "the BPF maps do not fit the limit of locked memory: it is {0} KiB, and they need 3 MiB"
    )]
    LockedMemory(u64),
    /// The process lacks the privilege to load BPF programs.
    #[error("this process may not load BPF programs: {0}")]
    NotPermitted(String),
    /// Any other error, such as a missing feature of the kernel.
    #[error("the kernel rejected the BPF programs: {0}")]
    Rejected(String),
    /// A map update failed, usually because the map is full. The built-in proxy serves the affected
    /// services.
    #[error("the kernel does not accept all services: {0}")]
    Full(MapError),
}

impl KernelError {
    /// Returns the problem, with its remedy.
    pub fn problem(&self) -> Problem {
        let problem = Problem::failed(
            "kernel",
            "kernel (BPF) load balancing is unavailable; using the built-in proxy",
        );
        problem
            .with_cause(self)
            .with_remedy(self.remedy())
            .with_command(match self {
                Self::NoControlGroups => "sudo mount -t cgroup2 none /sys/fs/cgroup/unified",
                Self::NoBpfFileSystem(_) => "sudo mount -t bpf bpf /sys/fs/bpf",
                _ => "",
            })
    }

    fn remedy(&self) -> &'static str {
        match self {
            // The agent falls back to a loopback bind address if it lacks the privilege to add the
            // configured address to an interface.
            Self::Bind(_) => {
                "set SIDECAR_BIND_IP to a dedicated address such as 192.168.168.168, and restart the agent as root or \
                 with the capability NET_ADMIN"
            }
            Self::Namespace => {
                "run the agent in the host's network (docker run --network host), or set SIDECAR_CGROUP to the control \
                 group of its clients"
            }
            Self::NoControlGroups => "mount them",
            Self::NotControlGroup(_) => {
                "set SIDECAR_CGROUP to a directory of the cgroup2 file system, or unset it"
            }
            Self::OwnControlGroup => {
                "mount the host's cgroups: docker run -v /sys/fs/cgroup:/cgroup:ro -e SIDECAR_CGROUP=/cgroup"
            }
            Self::NoBpfFileSystem(_) => {
                "for a container, docker run -v /sys/fs/bpf:/sys/fs/bpf; on a host, mount it"
            }
            Self::ReadOnly => {
                "for a systemd service, install packaging/kernel.conf in /etc/systemd/system/sidecar.service.d; for a \
                 container, docker run -v /sys/fs/bpf:/sys/fs/bpf"
            }
            Self::NotWritable(_) => {
                "run as root, or give the agent's user write access to /sys/fs/bpf"
            }
            Self::AppArmor(_) => {
                "run the container without an AppArmor profile, as docker/compose.kernel.yaml does: docker run \
                 --security-opt apparmor=unconfined"
            }
            Self::LockedMemory(_) => {
                "set LimitMEMLOCK=infinity, as packaging/kernel.conf does; for a container, docker run --ulimit memlock=-1"
            }
            Self::NotPermitted(_) => {
                "run as root, or add the capabilities BPF and NET_ADMIN (docker run --cap-add BPF --cap-add NET_ADMIN)"
            }
            Self::Rejected(_) => "use Linux 5.10 or later",
            Self::Full(_) => "use fewer services or smaller weights",
        }
    }

    /// Whether the error means that the kernel refused to load the BPF programs or their maps.
    pub fn is_bpf_load_error(&self) -> bool {
        matches!(
            self,
            Self::LockedMemory(_) | Self::NotPermitted(_) | Self::Rejected(_)
        )
    }

    /// Classifies a failure to write to the BPF file system.
    pub fn from_bpffs_error(error: io::Error) -> Self {
        let label = fs::read_to_string("/proc/self/attr/current").unwrap_or_default();
        Self::from_write_error(error, &label)
    }

    /// Classifies a write error. `label` is the security label of this process, such as
    /// `docker-default (enforce)`.
    fn from_write_error(error: io::Error, label: &str) -> Self {
        match (error.kind(), label.split_once(" (enforce)")) {
            (io::ErrorKind::ReadOnlyFilesystem, _) => Self::ReadOnly,
            (io::ErrorKind::PermissionDenied, Some((name, _))) => Self::AppArmor(name.to_owned()),
            _ => Self::NotWritable(error),
        }
    }

    /// Classifies an error of the BPF loader by the OS error in its chain of causes.
    fn from_loader_error(error: &(dyn Error + 'static)) -> Self {
        let mut messages = Vec::new();
        let mut is_denied = false;
        let mut next = Some(error);
        while let Some(cause) = next {
            next = cause.source();
            // Cut off the BPF verifier's output, which has hundreds of lines and differs with each
            // attempt.
            let mut message = cause.to_string();
            if let Some(start) = message.find(". Verifier output") {
                tracing::debug!(%cause, "the verifier rejects a program");
                message.truncate(start);
            }
            // Some errors repeat the message of their cause.
            if !messages.contains(&message) {
                messages.push(message);
            }
            let system = cause.downcast_ref::<io::Error>();
            // Only `EPERM` means a missing privilege. `EACCES` means that the verifier rejected a
            // program.
            is_denied |= system.and_then(Errno::from_io_error) == Some(Errno::PERM);
        }
        let messages = messages.join(": ");
        if is_denied {
            relevant_memlock_kib().map_or(Self::NotPermitted(messages), Self::LockedMemory)
        } else {
            Self::Rejected(messages)
        }
    }
}

/// Returns the limit of locked memory in KiB, but only if that limit could be why loading failed.
/// That requires a kernel older than 5.11, and a process that has the capabilities to create BPF
/// maps.
pub fn relevant_memlock_kib() -> Option<u64> {
    let effective = capabilities(None).ok()?.effective;
    let is_capable = effective.intersects(CapabilitySet::SYS_ADMIN | CapabilitySet::BPF)
        && effective.contains(CapabilitySet::NET_ADMIN);
    let is_limited = KernelVersion::current().ok()? < KernelVersion::new(5, 11, 0);
    let bytes = getrlimit(Resource::Memlock).current?;
    (is_capable && is_limited).then_some(bytes / 1024)
}

macro_rules! from_loader {
    ($($error:ty),*) => {
        $(impl From<$error> for KernelError {
            fn from(error: $error) -> Self {
                Self::from_loader_error(&error)
            }
        })*
    };
}

from_loader!(
    EbpfError,
    ProgramError,
    MapError,
    PinError,
    LinkError,
    io::Error
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remedy_for_a_denied_write_names_its_cause() {
        for (number, label, expected) in [
            (Errno::ACCESS, "docker-default (enforce)\n", "AppArmor"),
            (Errno::ACCESS, "agent (complain)\n", "write access"),
            (Errno::ACCESS, "unconfined\n", "write access"),
            (Errno::ROFS, "docker-default (enforce)\n", "kernel.conf"),
        ] {
            let remedy = KernelError::from_write_error(number.into(), label).remedy();
            assert!(remedy.contains(expected), "{label}: {remedy}");
            assert!(!remedy.contains("capabilit"), "{label}: {remedy}");
        }
    }
}
