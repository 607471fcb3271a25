//! The container in which this process runs.

/// Returns the ID of this process's container; `None` outside a Docker or Podman container.
pub fn own_id() -> Option<String> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    id_from_mountinfo(&mounts).map(str::to_owned)
}

/// Finds the ID in the text of `mountinfo`. It is in the path of the file that is mounted at
/// `/etc/hostname`.
pub fn id_from_mountinfo(mounts: &str) -> Option<&str> {
    let is_id = |part: &&str| part.len() == 64 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    mounts.lines().find_map(|line| {
        let mut fields = line.split(' ').skip(3);
        let (root, target) = (fields.next()?, fields.next()?);
        // Take the last ID in the path, because the Docker daemon may itself run in a container.
        root.rsplit('/')
            .find(is_id)
            .filter(|_| target == "/etc/hostname")
    })
}
