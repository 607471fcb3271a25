//! The container in which this process runs.

/// Files that Docker and Podman mount into each container, from a directory named after the
/// container's ID. A user may mount another file over any of them.
const RUNTIME_MOUNTED_FILES: [&str; 3] = ["/etc/hostname", "/etc/hosts", "/etc/resolv.conf"];
const CONTAINER_ID_DIGITS: usize = 64;

/// Returns the ID of this process's container; `None` outside a Docker or Podman container.
pub fn own_container_id() -> Option<String> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    id_from_mountinfo(&mounts).map(str::to_owned)
}

/// Finds the container's ID in the text of `/proc/PID/mountinfo`.
pub fn id_from_mountinfo(mounts: &str) -> Option<&str> {
    let is_id = |part: &&str| {
        part.len() == CONTAINER_ID_DIGITS && part.bytes().all(|byte| byte.is_ascii_hexdigit())
    };
    RUNTIME_MOUNTED_FILES.iter().find_map(|file| {
        mounts.lines().find_map(|line| {
            let mut fields = line.split(' ').skip(3);
            let source = fields.next()?;
            if fields.next()? != *file {
                return None;
            }
            // Take the last ID in the path, because the Docker daemon may itself run in a
            // container.
            source.rsplit('/').find(is_id)
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_container_is_found_from_its_mounts() {
        let id = "3eadbec0201bd48e4a77e771d133e04a7343611d94af90eadc4906a84140d741";
        let other = id.replace('3', "4");
        for mounts in [
            format!(
                "110 98 8:1 /data/{other}/x /data rw - ext4 /dev/vda rw\n\
                 111 98 8:1 /var/lib/docker/containers/{id}/hosts /etc/hosts rw - ext4 /dev/vda rw"
            ),
            format!("111 98 0:25 /overlay-containers/{id}/userdata/hostname /etc/hostname rw"),
            format!("111 98 8:1 /volumes/{other}/_data/containers/{id}/hostname /etc/hostname rw"),
        ] {
            assert_eq!(id_from_mountinfo(&mounts), Some(id), "{mounts}");
        }
        for mounts in ["22 1 254:0 / / rw - ext4 /dev/vda rw", "22 1\n\n"] {
            assert_eq!(id_from_mountinfo(mounts), None, "{mounts}");
        }
    }
}
