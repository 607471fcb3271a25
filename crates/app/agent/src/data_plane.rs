//! Start-up of the configured data plane.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use api::{http::Readers, schema};
use config::NetworkTrust;
#[cfg(target_os = "linux")]
use drivers::worker;
use drivers::{
    companion::{self, CompanionPlane, ForgetRequest},
    envoy::{self, EnvoyPlane},
    haproxy::HaproxyConfig,
    kinds::{BuiltinProxyPortScope, DataPlaneKind, DataPlaneSetup},
    takeover::{self, FallbackPlane, StartupPortTakeover},
};
use keys::key_file::GossipKeySource;
use net::{bind_address, connector::Dialer, http_client::HttpClient};
use problem::Problem;
use proxy::{
    builtin,
    plane::{DataPlane, DataPlaneRunner, PreviousProxy},
};
use routes::RoutingView;
use sys::files::state_file::StateDirectory;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::Agent;

/// Directory of the socket for stand-ins, below the state directory. Existing stand-in containers
/// refer to this path, so it must not change.
pub(super) const STAND_INS_DIR: &str = "stand-ins";

impl Agent {
    /// Starts the configured data plane, and the xDS server beside it.
    pub(super) fn start_data_planes(
        &self,
        views_rx: &watch::Receiver<Arc<RoutingView>>,
        state_directory: Option<&Path>,
        trust: NetworkTrust,
    ) -> (DataPlaneRunner, schema::DataPlaneInfo) {
        let planes = DataPlaneRunner {
            ports_released: CancellationToken::new(),
            leaving: self.leaving.clone(),
            ..DataPlaneRunner::new(views_rx.clone(), self.shutdown.clone())
        };
        let kind = self.config.proxy;
        let mut others = planes.clone();
        if kind.builtin_proxy_port_scope() == BuiltinProxyPortScope::Fallback {
            let (delayed, forward) = takeover::hold_routes_for_builtin(&planes);
            others = delayed;
            self.spawn_until_shutdown(forward);
        }
        let (predecessor_tx, predecessor_rx) = watch::channel(PreviousProxy::Absent);
        let bind_ip = (kind != DataPlaneKind::None)
            .then(|| self.start_external_data_plane(kind, &others, trust));
        match bind_ip {
            Some(bind) => {
                self.spawn_until_shutdown(drivers::closed_ports::run(planes.clone(), bind));
            }
            None => info!("no data plane: SIDECAR_PROXY is none"),
        }
        let stand_ins = state_directory.map(|directory| directory.join(STAND_INS_DIR));
        if let Some(directory) = &stand_ins {
            // Create the directory now, because Docker would otherwise create it with root as its
            // owner. Ignore errors: the proxy reports them when it starts, which may be later.
            let _ = std::fs::create_dir(directory);
        }
        if self.needs_builtin_proxy() {
            self.start_builtin_proxy(
                bind_ip.unwrap_or(self.config.bind_ip),
                trust,
                stand_ins.clone(),
                &planes,
                predecessor_rx,
            );
        }
        self.spawn_until_shutdown(super::stand_ins::watch_name_routing(
            self.host_tx.subscribe(),
            planes.clone(),
        ));
        self.start_xds(&others, bind_ip.filter(|_| kind == DataPlaneKind::Envoy));
        self.replace_previous_proxies(planes.clone(), bind_ip, predecessor_tx);
        let plane = kind.name().into();
        let stand_ins = stand_ins.map(|directory| schema::StandInMountDirectory {
            path: directory.display().to_string(),
            container: sys::process::container::own_container_id(),
            locks: true,
        });
        (
            planes,
            schema::DataPlaneInfo {
                plane,
                bind_ip,
                stand_ins,
            },
        )
    }

    /// Lets a companion on this host stand in for the data plane, if the agent has none. Returns
    /// the channel by which to forget the companion.
    pub(super) async fn start_companion_plane(
        &self,
        planes: &DataPlaneRunner,
        directory: &StateDirectory,
    ) -> Option<mpsc::Sender<ForgetRequest>> {
        if self.config.proxy != DataPlaneKind::None {
            companion::forget_stored_companion(directory).await;
            return None;
        }
        let (forget_tx, forget_rx) = mpsc::channel(1);
        let host = self.config.node_name.clone();
        let plane = CompanionPlane::start(host, directory.clone(), forget_rx).await;
        sys::task::spawn_tracked(&self.tasks, planes.start_control_loop(plane));
        Some(forget_tx)
    }

    /// Starts the data plane `kind`, and returns the address that was chosen for it to serve the
    /// services at. For the built-in proxy, this function only chooses the address;
    /// `start_builtin_proxy` starts that proxy.
    fn start_external_data_plane(
        &self,
        kind: DataPlaneKind,
        planes: &DataPlaneRunner,
        trust: NetworkTrust,
    ) -> IpAddr {
        let config = &self.config;
        let of_envoy = (config.envoy.bind_ip).filter(|_| kind == DataPlaneKind::Envoy);
        let bind = self.set_up_bind_ip(of_envoy.unwrap_or(config.bind_ip), kind.display_name());
        kind.start(DataPlaneSetup {
            planes,
            tasks: &self.tasks,
            bind,
            gossip_port: config.gossip_bind.port(),
            reserved_ports: self.reserved_agent_ports(),
            control_group: config.control_group.clone(),
            haproxy: HaproxyConfig {
                restricts_statistics: trust.is_closed()
                    && trust.readers(config) != Readers::Everybody,
                ..config.haproxy.clone()
            },
            envoy_admin: envoy::EnvoyAdminClient::new(
                config.envoy.admin.clone(),
                HttpClient::new(Dialer::new(self.resolver.clone())),
            ),
        });
        bind
    }

    /// Whether this host needs the built-in proxy. Even without a data plane, a host with gossip
    /// keys needs it to accept tunnels from other hosts.
    fn needs_builtin_proxy(&self) -> bool {
        self.config.proxy != DataPlaneKind::None
            || self.config.gossip_security.keys != GossipKeySource::None
    }

    fn start_builtin_proxy(
        &self,
        bind: IpAddr,
        trust: NetworkTrust,
        stand_in_directory: Option<PathBuf>,
        planes: &DataPlaneRunner,
        predecessor_rx: watch::Receiver<PreviousProxy>,
    ) {
        let builtin = self.create_builtin_proxy(bind, trust, stand_in_directory);
        match self.config.proxy.builtin_proxy_port_scope() {
            BuiltinProxyPortScope::All => {
                sys::task::spawn_tracked(&self.tasks, planes.start_control_loop(builtin))
            }
            share => {
                let fallback = FallbackPlane::new(
                    builtin,
                    share,
                    self.config.gossip_bind.port(),
                    predecessor_rx,
                );
                sys::task::spawn_tracked(&self.tasks, planes.start_control_loop(fallback))
            }
        };
    }

    /// Starts the xDS server for Envoy. As in Go Sidecar, the server runs by default even if Envoy
    /// is not the data plane. If Envoy is the data plane, `bind` is the address at which it serves
    /// the services; otherwise it is `None`.
    fn start_xds(&self, planes: &DataPlaneRunner, bind: Option<IpAddr>) {
        let config = &self.config.envoy;
        let settings = envoy::Settings {
            node: self.config.node_name.clone(),
            port: config.grpc_port,
            bind: bind.or(config.bind_ip).unwrap_or(self.config.bind_ip),
            hostnames: config.use_hostnames.then(|| self.resolver.clone()),
            settings_file: config.settings_file.clone(),
            is_main_plane: bind.is_some(),
        };
        if config.use_grpc_api {
            sys::task::spawn_tracked(
                &self.tasks,
                planes.start_control_loop(EnvoyPlane::new(settings)),
            );
        } else if bind.is_some() {
            let problem = Problem::failed("envoy", "xDS for Envoy is disabled");
            self.report_permanent_problem(
                problem
                    .with_cause("ENVOY_USE_GRPC_API is false")
                    .with_command("ENVOY_USE_GRPC_API=true"),
            );
        }
    }

    /// Creates the built-in proxy. On Linux it runs in a separate process that outlives the agent;
    /// on other systems it runs inside the agent.
    fn create_builtin_proxy(
        &self,
        bind: IpAddr,
        trust: NetworkTrust,
        stand_in_directory: Option<PathBuf>,
    ) -> impl DataPlane + use<> {
        let options = builtin::BuiltinProxyOptions {
            limits: builtin::ProxyLimits {
                response_timeout: self.config.proxy_response_timeout,
                ..builtin::ProxyLimits::default()
            },
            access_log: self.config.proxy_access_log.clone(),
            gossip_port: self.config.gossip_bind.port(),
            gossip_ip: Some(self.config.gossip_bind.ip()).filter(|ip| !ip.is_unspecified()),
            private_clients: self.config.private_clients.clone(),
            // An operator who has chosen another address may have done so for other machines.
            restricts_all_ports: trust.is_closed() && bind == bind_address::DEFAULT_BIND_IP,
            stand_in_directory,
            spares_failing: !self.config.proxy_avoids_failing,
        };
        #[cfg(target_os = "linux")]
        let plane = {
            let config = &self.config;
            let settings = worker::WorkerSettings {
                bind,
                gossip_port: config.gossip_bind.port(),
                log_level: config.log_level.to_string(),
                log_format: config.log_format,
                threads: config.proxy_threads,
                open_files: sys::process::descriptors::open_files_limit(),
                can_steer: self.host_tx.borrow().can_steer_connections,
                can_detach: drivers::kernel::can_detach_programs(),
                follows_exclusions: true,
                options,
            };
            worker::WorkerPlane::new(
                settings,
                logging::write_preformatted_line,
                self.shutdown.clone(),
            )
        };
        #[cfg(not(target_os = "linux"))]
        let plane = builtin::BuiltinPlane::new(&options, bind, None);
        plane
    }

    /// Starts the task that replaces the proxies left by a previous agent with different settings.
    /// The old proxies keep serving until this agent has routes. The task cancels `proxy_ready`
    /// once the new proxies serve.
    fn replace_previous_proxies(
        &self,
        planes: DataPlaneRunner,
        bind: Option<IpAddr>,
        predecessor_tx: watch::Sender<PreviousProxy>,
    ) {
        let gossip_port = self.config.gossip_bind.port();
        let ready = self.proxy_ready.clone();

        let proxy_takeover = StartupPortTakeover {
            kind: self.config.proxy,
            planes,
            bind,
            gossip_port,
            haproxy: self.config.haproxy.clone(),
            predecessor_tx,
            ready,
        };
        #[cfg(target_os = "linux")]
        let predecessor = worker::find_or_stop_previous(gossip_port, self.needs_builtin_proxy());
        #[cfg(not(target_os = "linux"))]
        let predecessor = std::future::ready(PreviousProxy::Absent);
        self.spawn_until_shutdown(proxy_takeover.run(predecessor));
    }

    /// Returns the IP address at which to serve the services, and adds it to this host if
    /// necessary. The address of a seed or a gateway is never added, because this host could then
    /// no longer reach it.
    fn set_up_bind_ip(&self, wanted: IpAddr, plane: &str) -> IpAddr {
        let wanted = self
            .config
            .fallback_loopback_bind_ip(wanted)
            .unwrap_or(wanted);
        let mut seeds = self.config.seeds.iter();
        let is_seed = seeds.any(|seed| seed.host == wanted.to_string());
        let (bind, problem) = if is_seed && !bind_address::host_has_address(wanted) {
            (
                bind_address::loopback_of_same_family(wanted),
                Some(bind_address::foreign_address_problem(wanted, "a seed")),
            )
        } else {
            bind_address::assign_or_fall_back(wanted, plane)
        };
        self.publish_bind_address(bind);
        self.spawn_until_shutdown(bind_address::keep_assigned(bind, problem));
        bind
    }

    /// Publishes the address at which this host serves the services. Also publishes whether the
    /// kernel can redirect or steer connections for that address to the proxy. The routes depend on
    /// both.
    fn publish_bind_address(&self, bind: IpAddr) {
        self.host_tx.send_modify(|host| {
            host.bind = Some(bind);
            #[cfg(target_os = "linux")]
            {
                host.can_redirect_ports =
                    proxy::nft::can_redirect(bind, self.config.gossip_bind.port());
                host.can_steer_connections =
                    host.address != Some(bind) && proxy::steering::can_steer(bind);
            }
            host.agent_ports = self.reserved_agent_ports();
            host.agent_ports.extend(
                self.config
                    .envoy
                    .use_grpc_api
                    .then_some(self.config.envoy.grpc_port),
            );
            host.has_other_proxy =
                self.config.proxy.builtin_proxy_port_scope() == BuiltinProxyPortScope::Fallback;
        });
    }

    /// Ports of the agent itself, which are reserved and cannot be service ports.
    pub(super) fn reserved_agent_ports(&self) -> Vec<u16> {
        let config = &self.config;
        let own = [
            Some(config.http_bind),
            Some(config.gossip_bind),
            config.dns.bind,
        ];
        own.into_iter().flatten().map(|bind| bind.port()).collect()
    }
}
