//! Stubs of BPF steering, nftables redirects and stand-in containers for systems other than Linux,
//! where the agent uses none of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    path::PathBuf,
    sync::Arc,
    time::Instant,
};

use routes::{PortKey, Routes};
use tokio::net::TcpListener;

use super::{StandInsStatus, proxy_state::ProxyState, served_port::ServedPort};

#[derive(Debug)]
pub(super) struct StandIns;

impl StandIns {
    pub(super) fn new(_directory: Option<PathBuf>, _shared: Arc<ProxyState>) -> Self {
        Self
    }

    pub(super) fn apply_routes(&mut self, _routes: &Routes) {}

    pub(super) fn reopen_socket_if_needed(&mut self) {}

    pub(super) fn ports(&self) -> Vec<Arc<ServedPort>> {
        Vec::new()
    }

    pub(super) fn descriptor_count(&self) -> usize {
        0
    }

    pub(super) fn status(&self, _now: Instant) -> StandInsStatus {
        StandInsStatus::default()
    }

    pub(super) async fn close(&mut self) {}
}

#[derive(Debug)]
pub(super) enum SteeringBpfProgram {}

impl SteeringBpfProgram {
    pub(super) fn attach(_bind: IpAddr) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn listen(&mut self, _port: u16, _backlog: i32) -> io::Result<TcpListener> {
        match *self {}
    }

    pub(super) fn stop_steering_port(&mut self, _port: u16) {
        match *self {}
    }

    pub(super) fn bind_pasta_markers(&mut self) {
        match *self {}
    }

    pub(super) fn extra_descriptor_count(&self) -> usize {
        match *self {}
    }

    pub(super) fn set_refused_ports(&mut self, _ports: BTreeSet<u16>) -> io::Result<()> {
        match *self {}
    }
}

#[derive(Debug)]
pub(super) struct Redirects;

impl Redirects {
    pub(super) fn new(_bind: IpAddr, _gossip_port: u16) -> Self {
        Self
    }

    pub(super) fn last_target(&self, _port: PortKey) -> Option<u16> {
        None
    }

    pub(super) fn set_targets(
        &mut self,
        _targets: BTreeMap<PortKey, u16>,
        _steered: BTreeSet<u16>,
        _is_required: bool,
    ) {
    }

    pub(super) fn create_or_repair_table(&mut self) {}

    pub(super) async fn wait_for_firewall_change(&mut self) {
        std::future::pending().await
    }

    pub(super) fn failure_reason(&self) -> Option<String> {
        None
    }

    pub(super) async fn clear_redirects(&mut self) {}

    pub(super) async fn remove_table(&mut self) {}
}
