//! Scripts that replace HAProxy in tests, and settings for them.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use super::{HaproxyConfig, HaproxyMode, HaproxyPlane, HaproxyPoolCounts};
use proxy::plane::DataPlaneRunner;

/// Creates an executable script `haproxy` with this `text` in `dir`, and returns its path.
///
/// The script is copied into place by the `install` command. If this process opened it for writing,
/// a child started by another test could inherit the descriptor for a moment, and the system
/// refuses to execute a file that is open for writing.
pub(super) fn write_fake_haproxy(dir: &Path, text: &str) -> PathBuf {
    let (draft, script) = (dir.join("draft"), dir.join("haproxy"));
    fs::write(&draft, text).unwrap();
    let mut install = Command::new("install");
    let installed = install.arg("-m755").args([&draft, &script]).status();
    assert!(installed.unwrap().success());
    script
}

/// Settings of classic mode with commands that always succeed.
pub(super) fn classic_mode_test_config(dir: &Path) -> HaproxyConfig {
    HaproxyConfig {
        mode: HaproxyMode::Classic,
        template_file: None,
        config_file: dir.join("haproxy.cfg"),
        pid_file: dir.join("haproxy.pid"),
        reload_command: Some("true".to_owned()),
        verify_command: Some("true".to_owned()),
        user: String::new(),
        group: String::new(),
        use_hostnames: false,
        binary: "haproxy".to_owned(),
        hold_down: Duration::ZERO,
        dir: dir.to_owned(),
        ports: Vec::new(),
        pools: HaproxyPoolCounts { http: 1, tcp: 1 },
        restricts_statistics: false,
    }
}

pub(super) fn runtime_mode_test_config(dir: &Path, binary: &str) -> HaproxyConfig {
    HaproxyConfig {
        mode: HaproxyMode::Runtime,
        binary: binary.to_owned(),
        ..classic_mode_test_config(dir)
    }
}

pub(super) fn plane_for_test(config: &HaproxyConfig) -> HaproxyPlane {
    let (_, views_rx) =
        tokio::sync::watch::channel(Arc::new(routes::RoutingView::empty("here", "lab")));
    let planes = DataPlaneRunner::new(views_rx, tokio_util::sync::CancellationToken::new());
    let bind = [192, 168, 168, 168].into();
    HaproxyPlane::new(config.clone(), bind, Vec::new(), &planes)
}
