//! Names of local users and groups. A static binary cannot ask libc for them.

use std::fs;

/// Looks up a UID in `/etc/passwd` or a GID in `/etc/group`.
pub fn name_of(file: &str, number: u32) -> Option<String> {
    fs::read_to_string(file).ok()?.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)?.parse() == Ok(number)).then(|| name.to_owned())
    })
}

/// Returns the ID of the user as which this process runs.
pub fn own_user() -> u32 {
    rustix::process::geteuid().as_raw()
}
