//! Start files of HAProxy: its configuration with the current servers, and the map of ports.
//!
//! They hold the last good state: a HAProxy that is restarted while no agent runs serves the latest
//! services. All files change atomically, by replacing one symbolic link. HAProxy's working
//! directory contains them, so they need no absolute paths.
//!
//! They contain only names made by [`super::plan`], typed addresses, numbers, and the configured
//! user and group.
//!
//! The files are at most a second behind the routes.

use std::{
    fs, io,
    net::SocketAddr,
    os::unix::fs::{DirBuilderExt, PermissionsExt, symlink},
    path::Path,
};

use super::{
    layout::{STATISTICS_PORT, StartupLayout},
    plan::{ObservedHaproxyState, PORT_MAP_PATH, PoolKind},
    rotation::rotated,
};
use crate::haproxy::{error::HaproxyError, statistics_page};

/// Name of the symbolic link that points to the active one of [`ALTERNATING_CONFIG_DIRS`].
const ACTIVE_CONFIG_SYMLINK: &str = "current";
const ALTERNATING_CONFIG_DIRS: [&str; 2] = ["boot-a", "boot-b"];
const CONFIG_FILE: &str = "haproxy.cfg";
const PORT_MAP_FILE: &str = "ports.map";
pub(crate) const LOCK_FILE: &str = "lock";
const LAYOUT_FILE: &str = "layout.json";
/// HAProxy condition that matches gRPC requests. It excludes gRPC-Web, which has another content
/// type and whose servers mostly support only HTTP/1.1.
const GRPC_ACL_CONDITION: &str = "req.fhdr(content-type) -m reg ^application/grpc([+;]|$)";

/// Returns a closure that converts an I/O error into a [`HaproxyError::Files`] for `path`.
fn file_error(path: &Path) -> impl FnOnce(io::Error) -> HaproxyError {
    move |error| HaproxyError::Files(path.to_owned(), error)
}

/// Creates HAProxy's runtime directory. Only the agent's user may write to it, because anyone with
/// write access could control HAProxy.
fn create_directory(dir: &Path) -> Result<(), HaproxyError> {
    let mut builder = fs::DirBuilder::new();
    builder
        .recursive(true)
        .mode(0o755)
        .create(dir)
        .map_err(file_error(dir))
}

/// Locks HAProxy's runtime directory, so that only one agent controls this HAProxy. Two agents
/// would revert each other's changes.
pub(super) fn lock(dir: &Path) -> Result<fs::File, HaproxyError> {
    create_directory(dir)?;
    let path = dir.join(LOCK_FILE);
    let file = fs::File::create(&path).map_err(file_error(&path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => Err(HaproxyError::Locked(dir.display().to_string())),
        Err(fs::TryLockError::Error(error)) => Err(file_error(&path)(error)),
    }
}

/// Writes new startup files for HAProxy, and replaces the current ones atomically.
pub(super) fn write(
    dir: &Path,
    layout: &StartupLayout,
    state: &ObservedHaproxyState,
    hostname: &str,
) -> Result<(), HaproxyError> {
    let link = dir.join(ACTIVE_CONFIG_SYMLINK);
    let now = fs::read_link(&link).unwrap_or_default();
    let next = ALTERNATING_CONFIG_DIRS[usize::from(now == Path::new(ALTERNATING_CONFIG_DIRS[0]))];
    let into = dir.join(next);
    create_directory(&into)?;
    let json = serde_json::to_string(layout).map_err(io::Error::from);
    for (name, text) in [
        (CONFIG_FILE, render_config(layout, state, hostname)),
        (PORT_MAP_FILE, render_port_map(state)),
        (LAYOUT_FILE, json.map_err(file_error(&into))?),
    ] {
        let path = into.join(name);
        fs::write(&path, text).map_err(file_error(&path))?;
        let mode = fs::Permissions::from_mode(0o600);
        fs::set_permissions(&path, mode).map_err(file_error(&path))?;
    }
    let fresh = dir.join("current.new");
    sys::files::ignore_not_found(fs::remove_file(&fresh)).map_err(file_error(&fresh))?;
    symlink(next, &fresh).map_err(file_error(&fresh))?;
    fs::rename(&fresh, &link).map_err(file_error(&link))
}

/// Returns the layout (listening ports and pre-allocated backends) that is stored with the current
/// startup files; `None` if it is missing or invalid.
pub(super) fn read_active_layout(dir: &Path) -> Option<StartupLayout> {
    read_layout_file(&dir.join(ACTIVE_CONFIG_SYMLINK))
}

fn read_layout_file(generation: &Path) -> Option<StartupLayout> {
    serde_json::from_slice(&fs::read(generation.join(LAYOUT_FILE)).ok()?).ok()
}

/// Returns the stored layout (listening ports and pre-allocated backends) of the HAProxy that
/// reports this `description`.
///
/// New startup files are written to two directories in turn. Both are searched, because HAProxy may
/// be running from the inactive one. That happens if a reload succeeded only after the agent had
/// given up on it.
pub(super) fn find_layout(dir: &Path, description: &str) -> Option<StartupLayout> {
    let generations = [ACTIVE_CONFIG_SYMLINK]
        .into_iter()
        .chain(ALTERNATING_CONFIG_DIRS);
    let mut layouts = generations.filter_map(|generation| read_layout_file(&dir.join(generation)));
    layouts.find(|layout| layout.description() == description)
}

fn render_port_map(state: &ObservedHaproxyState) -> String {
    let mut text = String::new();
    for (port, values) in &state.ports {
        text.extend(values.iter().map(|value| format!("{port} {value}\n")));
    }
    text
}

fn render_config(layout: &StartupLayout, state: &ObservedHaproxyState, hostname: &str) -> String {
    let mut text = String::from(
        "# Made by sidecar, which writes it anew with every change: do not edit.\n\
         # HAProxy starts with this; after that it is told over admin.sock.\n\n",
    );
    text += &render_global_section(layout);
    text += &render_frontend(layout);
    if layout.has_statistics {
        text += &format!(
            "\nfrontend stats\n    mode http\n    bind 0.0.0.0:{STATISTICS_PORT}\n    \
             timeout client 1m\n    stats enable\n    stats uri /\n    stats refresh 5s\n{}",
            statistics_page::access_rules(layout.asked.restricts_statistics)
        );
    }
    // WebSocket connections, database connections and gRPC streams may be idle for a long time, so
    // their timeouts are 24 h. TCP keepalive still detects a lost host within 22 s.
    for (kind, name, mode, timeout) in [
        (PoolKind::Http, "http", "http", "1m"),
        (PoolKind::Grpc, "grpc", "http", "24h"),
        (PoolKind::Tcp, "tcp", "tcp", "1m"),
    ] {
        text += &format!(
            "\ndefaults {name}-pools\n    mode {mode}\n    log global\n    retries 3\n    \
             timeout connect 5s\n    timeout client 1m\n    timeout server {timeout}\n    \
             timeout tunnel 24h\n    option redispatch\n    option srvtcpka\n    \
             srvtcpka-idle 10s\n    srvtcpka-intvl 3s\n    srvtcpka-cnt 4\n    \
             balance roundrobin\n"
        );
        text += &render_pool_backends(kind, state, hostname);
    }
    text
}

fn render_global_section(layout: &StartupLayout) -> String {
    let mut text = format!("global\n    description {}\n", layout.description());
    for (word, name) in [("user", &layout.asked.user), ("group", &layout.asked.group)] {
        // Only root can change the user.
        if !name.is_empty() && rustix::process::geteuid().is_root() {
            text += &format!("    {word} \"{}\"\n", escape_double_quoted(name));
        }
    }
    text += &format!("    maxconn {}\n", layout.connections);
    if let Some(threads) = layout.threads {
        text += &format!("    nbthread {threads}\n");
    }
    if !layout.is_silent {
        // The trailing `err` caps the severity of HAProxy's messages. Without the cap, HAProxy logs
        // a service without instances as an emergency, which syslog prints on all terminals.
        text += "    log 127.0.0.1 local0 debug err\n    log 127.0.0.1 local1 notice err\n";
    }
    // Raise `mworker-max-reloads`, because since HAProxy 3.3 an old worker and its connections are
    // by default killed after 50 reloads.
    //
    // On versions that support it, also give each gRPC stream its own server connection, so that a
    // slow reader does not delay the other streams.
    text + ".if version_atleast(2.8)\n    tune.h2.be.max-concurrent-streams 1\n.endif\n    \
            mworker-max-reloads 2147483647\n    \
            stats socket unix@admin.sock mode 660 level admin expose-fd listeners\n    \
            stats timeout 1m\n\n"
}

/// Renders the single frontend that serves all ports. It looks up each port's backend pool in the
/// port map, and rejects connections to ports that are not in the map.
///
/// The client timeout is long, because a gRPC client may be idle within a request. A separate,
/// short timeout applies between requests.
fn render_frontend(layout: &StartupLayout) -> String {
    let mut text = String::from("frontend sidecar\n    mode tcp\n");
    for range in &layout.open {
        let first = SocketAddr::new(layout.asked.bind, *range.start());
        text += &format!("    bind {first}-{}\n", range.end());
    }
    text + &format!(
        "    log global\n    option dontlognull\n    option clitcpka\n    timeout client 24h\n    \
         timeout http-request 1m\n    timeout http-keep-alive 1m\n    \
         tcp-request connection reject unless {{ dst_port,map({PORT_MAP_PATH}) -m found }}\n    \
         tcp-request content switch-mode http if {{ dst_port,map({PORT_MAP_PATH}) -m beg h }}\n    \
         use_backend %[dst_port,map({PORT_MAP_PATH}),regsub(^h,g)] if {{ {GRPC_ACL_CONDITION} }}\n    \
         use_backend %[dst_port,map({PORT_MAP_PATH})]\n"
    )
}

fn render_pool_backends(kind: PoolKind, state: &ObservedHaproxyState, hostname: &str) -> String {
    let mut text = String::new();
    for (pool, servers) in state.pools.iter().filter(|(pool, _)| pool.kind == kind) {
        text += &format!("backend {pool}\n");
        for (name, server) in rotated(servers, hostname) {
            if let Some(address) = server.address {
                let (weight, options) = (server.weight, kind.server_options());
                text += &format!("    server {name} {address} weight {weight}{options}\n");
            }
        }
    }
    text
}

/// Escapes text for use inside double quotes in HAProxy's configuration. White space and control
/// characters need no escaping, because the agent rejects settings that contain them.
fn escape_double_quoted(word: &str) -> String {
    let mut text = String::with_capacity(word.len());
    for character in word.chars() {
        if matches!(character, '"' | '\\' | '$') {
            text.push('\\');
        }
        text.push(character);
    }
    text
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::{super::plan, *};
    use crate::haproxy::runtime::layout::tests::settings;

    fn layout() -> StartupLayout {
        StartupLayout {
            asked: settings(std::slice::from_ref(&(24_100..=24_110))),
            open: vec![24_100..=24_104, 24_106..=24_106],
            http: 2,
            tcp: 1,
            has_statistics: true,
            connections: 100,
            threads: None,
            is_silent: false,
        }
    }

    fn state() -> ObservedHaproxyState {
        let target = |name: &str, address: &str| plan::DesiredServer {
            name: name.to_owned(),
            address: address.parse().unwrap(),
            weight: 100,
        };
        let desired_backend = |kind, targets: &[plan::DesiredServer]| plan::DesiredBackend {
            kind,
            targets: targets.iter().cloned().collect(),
        };
        let web = [target("a-1", "10.0.0.1:80"), target("a-1", "[fd00::1]:80")];
        let db = [target("b-2", "10.0.0.2:5432")];
        let wanted = BTreeMap::from([
            (24_100, desired_backend(PoolKind::Http, &web)),
            (24_101, desired_backend(PoolKind::Tcp, &db)),
        ]);
        plan::predict_state_after_plan(
            &ObservedHaproxyState::default(),
            &wanted,
            plan::PreallocatedBackend::all(2, 1),
        )
    }

    #[test]
    fn files_contain_ports_pools_and_servers() {
        let text = render_config(&layout(), &state(), "a");
        for part in [
            "    bind 127.77.0.1:24100-24104\n    bind 127.77.0.1:24106-24106\n",
            "    server a-1 10.0.0.1:80 weight 100\n",
            "    server a-1.2 [fd00::1]:80 weight 100\n",
            "    server a-1 10.0.0.1:80 weight 100 proto h2\n",
            "backend t0\n    server b-2 10.0.0.2:5432 weight 100\n",
            &format!("    description {}\n", layout().description()),
        ] {
            assert!(text.contains(part), "{part}\n{text}");
        }
        assert!(!text.contains("user"), "{text}");
        let is_rotated =
            |host| render_config(&layout(), &state(), host).contains("h0\n    server a-1.2 ");
        let rotations = ["a", "b", "c", "d", "e", "f"].map(is_rotated);
        assert!(rotations.contains(&true) && rotations.contains(&false));
        assert_eq!(render_port_map(&state()), "24100 h0\n24101 t0\n");
    }

    #[test]
    fn all_files_change_at_once_and_are_read_back() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_active_layout(dir.path()), None);
        let mut layout = layout();
        write(dir.path(), &layout, &ObservedHaproxyState::default(), "a").unwrap();
        let before = fs::read_link(dir.path().join(ACTIVE_CONFIG_SYMLINK)).unwrap();
        let first = layout.clone();
        layout.tcp = 9;
        write(dir.path(), &layout, &state(), "a").unwrap();
        assert_eq!(read_active_layout(dir.path()), Some(layout.clone()));
        for written in [&layout, &first] {
            let read = find_layout(dir.path(), &written.description());
            assert_eq!(read.as_ref(), Some(written));
        }
        assert_eq!(find_layout(dir.path(), "sidecar-runtime-0"), None);
        // The previous files stay complete: HAProxy may still be reading them.
        let old = dir.path().join(before);
        let config = fs::read_to_string(old.join(CONFIG_FILE)).unwrap();
        assert!(config.contains("frontend sidecar"));
        assert_eq!(fs::read_to_string(old.join(PORT_MAP_FILE)).unwrap(), "");
    }

    #[test]
    fn unwritable_directory_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let error = write(&file, &layout(), &ObservedHaproxyState::default(), "a").unwrap_err();
        assert!(error.to_string().contains("/file/boot-a: "), "{error}");
    }

    #[test]
    fn quotes_backslashes_and_dollars_are_escaped() {
        assert_eq!(escape_double_quoted(r#"a"b\c$d"#), r#"a\"b\\c\$d"#);
    }
}
