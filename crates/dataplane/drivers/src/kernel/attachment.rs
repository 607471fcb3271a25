//! Loads the BPF programs, attaches them to a cgroup, and pins programs and maps in the BPF file
//! system. There they outlive the agent, and the next agent with the same programs reuses them.
//!
//! `/sys/fs/bpf/sidecar-<network namespace>-<gossip port>/<version>/` holds the pins of one version
//! of the programs. On an upgrade, the new version is attached alongside the old one, which stays
//! until the new maps are filled. Meanwhile, the first program that knows a service redirects its
//! connections. Both versions share the socket map, so open connections keep their peer address and
//! can still be closed.

use std::{
    fs::{self, File},
    io,
    net::IpAddr,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use aya::{
    Ebpf, EbpfLoader,
    maps::MapData,
    programs::{CgroupAttachMode, CgroupSockAddr, Program, links::FdLink},
};
use problem::Problem;
use proxy::bpf::{KernelError, ip_to_ipv6_bytes, raise_memlock_limit, relevant_memlock_kib};
use rustix::{
    fs::{Access, access, statfs},
    io::Errno,
    mount::{MountFlags, mount},
};
use tracing::{debug, info, warn};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    KernelPlaneSettings, eligibility, masquerade,
    tables::{MAP_CAPACITIES, SOCKETS_MAP_NAME},
};

/// The compiled BPF programs, built from `program.c` by `crates/dataplane/proxy/build-bpf`.
const BPF_OBJECT: &[u8] = aya::include_bytes_aligned!("program.o");
/// Names of the BPF programs in `program.c`. Each program's ELF section name determines the hook
/// that it is attached to.
const PROGRAM_NAMES: [&str; 9] = [
    "connect4",
    "connect6",
    "sendmsg4",
    "sendmsg6",
    "recvmsg4",
    "recvmsg6",
    "getpeername4",
    "getpeername6",
    "release",
];
/// Minimum `RLIMIT_MEMLOCK` for full-size BPF maps, in KiB. The maps take 25 MiB, and twice that
/// during an upgrade.
const FULL_SIZE_MEMLOCK_KIB: u64 = 64 * 1024;
/// Factor by which the BPF maps shrink if `RLIMIT_MEMLOCK` is below
/// `FULL_SIZE_MEMLOCK_KIB`. The maps of two versions then fit into 8 MiB.
const MAP_SHRINK_FACTOR: u32 = 8;
const BPF_FS_PATH: &str = "/sys/fs/bpf";
/// File system type numbers of bpffs and cgroup v2, from `linux/magic.h`.
const BPF_FS_MAGIC: u32 = 0xcafe_4a11;
const CGROUP2_SUPER_MAGIC: u32 = 0x6367_7270;

/// One version of the BPF programs, attached to a cgroup and pinned.
#[derive(Debug)]
pub(super) struct BpfAttachment {
    /// Directory in the BPF file system where this version's programs and maps are pinned.
    pub(super) directory: PathBuf,
    /// BPF map with the rewritten addresses of each socket. It stays usable after the programs have
    /// been detached.
    pub(super) sockets: Arc<MapData>,
    /// Path and ID of the cgroup. A re-created cgroup has a new ID, and no programs attached.
    group: (PathBuf, u64),
}

impl BpfAttachment {
    /// Attaches the programs, unless an earlier agent already has. If another process has detached
    /// the programs, `sockets` is their former socket map, which is then reused.
    pub(super) fn new(
        settings: &KernelPlaneSettings,
        sockets: Option<&MapData>,
    ) -> Result<Self, KernelError> {
        let path = target_cgroup(settings)?;
        let group = File::open(&path)?;
        let id = group.metadata()?.ino();
        mount_bpffs_if_missing()?;
        check_bpffs_writable()?;
        let version = [
            BPF_OBJECT,
            &ip_to_ipv6_bytes(settings.bind),
            &id.to_ne_bytes(),
        ]
        .concat();
        let version = format!("{:016x}", xxh3_64(&version));
        let directory = pin_base_directory(settings.gossip_port)?.join(version);
        if !has_all_pinned_objects(&directory) {
            let earlier = all_pin_directories(&directory)
                .find_map(|other| MapData::from_pin(other.join(SOCKETS_MAP_NAME)).ok());
            // Remove any leftovers from an interrupted start.
            remove_directory(&directory)?;
            fs::create_dir_all(&directory).map_err(KernelError::from_bpffs_error)?;
            if let Some(sockets) = sockets.or(earlier.as_ref()) {
                sockets.pin(directory.join(SOCKETS_MAP_NAME))?;
            }
            load_and_attach(&directory, &group, settings.bind).inspect_err(|_| {
                // Ignore a cleanup failure, since the loader's error is more useful.
                let _ = remove_directory(&directory);
            })?;
        }
        Ok(Self {
            sockets: Arc::new(MapData::from_pin(directory.join(SOCKETS_MAP_NAME))?),
            directory,
            group: (path, id),
        })
    }

    /// Whether all BPF programs are still attached. Another process may have removed them, or their
    /// cgroup.
    pub(super) fn is_attached(&self) -> bool {
        let (path, id) = &self.group;
        has_all_pinned_objects(&self.directory)
            && fs::metadata(path).is_ok_and(|group| group.ino() == *id)
    }

    /// Detaches all other versions of the BPF programs, such as the one that was attached before an
    /// upgrade.
    pub(super) fn detach_other_versions(&self) {
        for other in all_pin_directories(&self.directory).filter(|other| *other != self.directory) {
            if let Err(error) = remove_directory(&other) {
                debug!(%error, path = %other.display(), "cannot remove former BPF programs");
            }
        }
    }
}

/// Checks that this process could attach the programs. Loads them, and leaves nothing behind.
///
/// # Errors
/// The first missing requirement.
pub fn check_can_attach(settings: &KernelPlaneSettings) -> Result<(), KernelError> {
    target_cgroup(settings)?;
    // If the BPF file system is not mounted, the agent will mount it, so there is nothing to check.
    if has_filesystem_type(Path::new(BPF_FS_PATH), BPF_FS_MAGIC) {
        check_bpffs_writable()?;
    }
    load_programs(settings.bind, None).map(drop)
}

/// Detaches the programs of all versions, and logs a failure.
pub fn detach_or_log(gossip_port: u16) {
    if let Err(problem) = try_detach_bpf_programs(gossip_port) {
        warn!(
            cause = problem.cause,
            remedy = problem.command,
            "{}",
            problem.what
        );
    }
}

/// Detaches the programs of all versions.
///
/// # Errors
/// If they stay attached.
pub fn try_detach_bpf_programs(gossip_port: u16) -> Result<(), Problem> {
    let directory = pin_base_directory(gossip_port).ok();
    let Some(directory) = directory.filter(|directory| directory.exists()) else {
        return Ok(());
    };
    remove_directory(&directory).map_err(|error| {
        let path = directory.display();
        Problem::failed("kernel", "cannot detach the kernel's BPF programs")
            .with_cause(format!(
                "{path}: {error}; they send clients to outdated endpoints"
            ))
            .with_remedy("remove them on the host")
            .with_command(format!("sudo rm -r {path}"))
    })?;
    masquerade::remove(gossip_port);
    info!("detached the kernel's BPF programs");
    Ok(())
}

/// Returns a warning if an earlier agent seems to have left BPF programs attached that this process
/// cannot see. That happens in a container that does not mount the host's BPF file system.
pub fn leftover_programs_warning(gossip_port: u16) -> Option<Problem> {
    if has_filesystem_type(Path::new(BPF_FS_PATH), BPF_FS_MAGIC)
        || !masquerade::table_exists(gossip_port)
    {
        return None;
    }
    let (directory, table) = (
        pin_base_directory(gossip_port).ok()?,
        masquerade::masquerade_table_name(gossip_port),
    );
    let problem = Problem::warning(
        "kernel",
        "the BPF programs of an earlier agent may still send clients to outdated instances",
    );
    let cause = format!(
        "an agent with SIDECAR_PROXY=kernel exited without removing its nftables table, and this one has no access to \
         {BPF_FS_PATH}"
    );
    let command = format!(
        "sudo rm -rf {} && sudo nft delete table inet {table}",
        directory.display()
    );
    Some(
        problem
            .with_cause(cause)
            .with_remedy("remove both on the host")
            .with_command(command),
    )
}

/// Whether this process could detach BPF programs. It cannot if the BPF file system is mounted
/// read-only, as it is for many systemd services.
pub fn can_detach_programs() -> bool {
    access(BPF_FS_PATH, Access::WRITE_OK) != Err(Errno::ROFS)
}

fn has_all_pinned_objects(directory: &Path) -> bool {
    let mut names = PROGRAM_NAMES
        .into_iter()
        .chain(MAP_CAPACITIES.map(|(name, _)| name));
    names.all(|name| directory.join(name).exists())
}

/// Lists the pin directories of all versions, which are siblings of `directory`.
fn all_pin_directories(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = directory.parent().and_then(|base| fs::read_dir(base).ok());
    let entries = entries.into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

fn load_and_attach(directory: &Path, group: &File, bind: IpAddr) -> Result<(), KernelError> {
    for (name, program) in load_programs(bind, Some(directory))?.programs_mut() {
        // Despite its name, `Single` only means that no flags are passed. A BPF link is always
        // attached alongside the cgroup's other programs.
        let mode = CgroupAttachMode::Single;
        let link = if let Program::CgroupSock(program) = program {
            let link = program.attach(group, mode)?;
            FdLink::try_from(program.take_link(link)?)?
        } else {
            let program: &mut CgroupSockAddr = program.try_into()?;
            let link = program.attach(group, mode)?;
            FdLink::try_from(program.take_link(link)?)?
        };
        link.pin(directory.join(name))?;
    }
    Ok(())
}

/// Loads the BPF programs and maps, and pins the maps in `directory`. A map that is already pinned
/// there is reused.
fn load_programs(bind: IpAddr, directory: Option<&Path>) -> Result<Ebpf, KernelError> {
    raise_memlock_limit();
    let is_small = relevant_memlock_kib().is_some_and(|limit| limit < FULL_SIZE_MEMLOCK_KIB);
    let divisor = if is_small { MAP_SHRINK_FACTOR } else { 1 };
    let ip = ip_to_ipv6_bytes(bind);
    let mut loader = EbpfLoader::new();
    loader.override_global("bind_ip", &ip, true);
    for (map, size) in MAP_CAPACITIES {
        if let Some(directory) = directory {
            loader.map_pin_path(map, directory.join(map));
        }
        if let Some(size) = size {
            loader.map_max_entries(map, size / divisor);
        }
    }
    let mut object = loader.load(BPF_OBJECT)?;
    for (_, program) in object.programs_mut() {
        match program {
            Program::CgroupSock(program) => program.load()?,
            program => <&mut CgroupSockAddr>::try_from(program)?.load()?,
        }
    }
    Ok(object)
}

fn remove_directory(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// Returns the directory in which this agent pins all versions of its programs.
fn pin_base_directory(gossip_port: u16) -> io::Result<PathBuf> {
    let namespace = fs::read_link("/proc/self/ns/net")?;
    // The link's target looks like `net:[4026531840]`.
    let namespace = namespace.to_string_lossy();
    let number: String = namespace.chars().filter(char::is_ascii_digit).collect();
    Ok(Path::new(BPF_FS_PATH).join(format!("sidecar-{number}-{gossip_port}")))
}

/// Mounts the BPF file system if it is not mounted yet. Usually the service manager has mounted it.
fn mount_bpffs_if_missing() -> Result<(), KernelError> {
    let path = Path::new(BPF_FS_PATH);
    if has_filesystem_type(path, BPF_FS_MAGIC) {
        return Ok(());
    }
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount("bpf", path, "bpf", flags, None)
        .map_err(|error| KernelError::NoBpfFileSystem(error.into()))
}

/// Tests write access by creating and removing a directory, because access(2) ignores AppArmor.
fn check_bpffs_writable() -> Result<(), KernelError> {
    let path = format!("{BPF_FS_PATH}/sidecar-test-{}", rand::random::<u32>());
    let tested = fs::create_dir(&path).and_then(|()| fs::remove_dir(&path));
    tested.map_err(KernelError::from_bpffs_error)
}

fn has_filesystem_type(path: &Path, wanted: u32) -> bool {
    // Cast, because the width of `f_type` varies between architectures.
    statfs(path).is_ok_and(|status| status.f_type as u32 == wanted)
}

/// Validates the settings, and returns the cgroup to attach the programs to.
fn target_cgroup(settings: &KernelPlaneSettings) -> Result<PathBuf, KernelError> {
    if let Some(reason) = eligibility::unusable_bind_reason(settings.bind) {
        return Err(KernelError::Bind(reason));
    }
    let path = settings
        .control_group
        .clone()
        .map_or_else(root_cgroup, Ok)?;
    if !has_filesystem_type(&path, CGROUP2_SUPER_MAGIC) {
        return Err(KernelError::NotControlGroup(path));
    }
    Ok(path)
}

/// Returns the root cgroup, provided that it is the machine's root rather than a container's.
fn root_cgroup() -> Result<PathBuf, KernelError> {
    let mount_points = sys::process::cgroups::mount_points()?;
    let path = mount_points
        .into_iter()
        .next()
        .ok_or(KernelError::NoControlGroups)?;
    // Every cgroup except the real root has this file.
    if path.join("cgroup.events").exists() {
        return Err(KernelError::OwnControlGroup);
    }
    // Only the machine's initial network namespace has this sysctl.
    if !Path::new("/proc/sys/net/core/dev_weight").exists() {
        return Err(KernelError::Namespace);
    }
    Ok(path)
}
