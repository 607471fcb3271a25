//! Registers a DNS zone with systemd-resolved.
//!
//! systemd-resolved treats all global name servers as equivalent, and accepts "no such name" from
//! any of them. A name server can be limited to one zone only if it belongs to an interface other
//! than loopback. This module therefore creates a dummy interface for the zone.
//!
//! The interface's DNS settings are written to the file that systemd-resolved reads when it first
//! sees an interface. Debian's ifupdown does the same. Unlike a D-Bus call, this also works if
//! systemd-resolved starts later.

use std::{
    fs, io,
    net::SocketAddr,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
    path::{Path, PathBuf},
};

use super::rtnetlink;

const INTERFACE_NAME: &str = "sidecar-dns";
/// Index of the dummy interface. It is fixed because the settings file is named after the index,
/// and must exist before the interface does. The kernel assigns indexes from 1 up, so such a high
/// one is free.
const DUMMY_INTERFACE_INDEX: u32 = 168_168_168;
const RUNTIME_DIRECTORY: &str = "/run/systemd/resolve";

fn link_state_directory() -> PathBuf {
    Path::new(RUNTIME_DIRECTORY).join("netif")
}

/// Makes systemd-resolved send queries for `zone`, and no others, to `server` on this host. Does
/// nothing on a host without systemd.
///
/// # Errors
/// If the settings file or the interface cannot be created, for example without root.
pub fn register_zone(zone: &str, server: SocketAddr) -> io::Result<()> {
    if !Path::new("/lib/systemd/systemd").exists() {
        return Ok(());
    }
    // systemd-resolved before version 246 accepts no port, so omit the default one.
    let address = match server.port() {
        53 => server.ip().to_string(),
        _ => server.to_string(),
    };
    let settings = format!(
        "LLMNR=no\nMDNS=no\nDNSSEC=no\nDNSOVERTLS=no\nDEFAULT_ROUTE=no\nSERVERS={address}\nDOMAINS=~{zone}\n"
    );
    let file = link_state_directory().join(DUMMY_INTERFACE_INDEX.to_string());
    if fs::read_to_string(&file).ok().as_ref() != Some(&settings) {
        unregister_zone();
        fs::create_dir_all(link_state_directory())?;
        // systemd-resolved must own the directory, because it stores the settings of other
        // interfaces there.
        let owner = fs::metadata(RUNTIME_DIRECTORY)?;
        chown(link_state_directory(), Some(owner.uid()), Some(owner.gid()))?;
        fs::write(&file, settings)?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644))?;
    }
    rtnetlink::add_dummy_interface(INTERFACE_NAME, DUMMY_INTERFACE_INDEX, server.ip())
        .map_err(io::Error::other)
}

/// Removes the interface and its settings, if they exist.
pub fn unregister_zone() {
    if rtnetlink::delete_link(DUMMY_INTERFACE_INDEX).is_err() {
        return;
    }
    // If systemd-resolved is running, it soon deletes the settings file itself. Wait for that, so
    // that it does not delete the file of a later registration instead.
    let file = link_state_directory().join(DUMMY_INTERFACE_INDEX.to_string());
    for _ in (0..20).take_while(|_| file.exists()) {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    let _ = fs::remove_file(file);
}
