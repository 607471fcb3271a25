//! Settings of the discovery sources: which ones to use, Docker, and Kubernetes.
//!
//! Kubernetes is never chosen automatically: every pod has a service account, but few should
//! announce other pods.

use std::path::Path;

use discovery::{
    SourceName,
    docker::{DaemonEndpoint, Encryption, ServiceNaming},
    kubernetes::{ApiAccess, KubernetesConfig},
};
use net::{connector::Address, http_client::without_credentials};

use super::{SettingsReader, parse::service_name_regex, variables::*};

/// Variables with the address of the Kubernetes API server, which the kubelet sets in every
/// container. That address always uses TLS.
const KUBERNETES_API_HOST_VARIABLE: &str = "KUBERNETES_SERVICE_HOST";
const KUBERNETES_API_PORT_VARIABLE: &str = "KUBERNETES_SERVICE_PORT";
/// Ports on which an explicitly configured Kubernetes API server is assumed to use TLS. Go Sidecar
/// assumes that only for 443.
const KUBERNETES_TLS_PORTS: [u16; 2] = [443, 6443];

/// Discovery sources of this host's services.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiscoverySourceSelection {
    /// Use every source that is found on this host, such as the socket of a Docker daemon or a
    /// static services file.
    Automatic,
    /// Only these sources; an empty list for a host that only consumes services.
    Chosen(Vec<SourceName>),
}

impl SettingsReader<'_> {
    pub(super) fn read_discovery_sources(&mut self) -> DiscoverySourceSelection {
        let mut chosen = self.read_setting(&DISCOVERY);
        chosen.dedup();
        match self.is_unset(&DISCOVERY) {
            true => DiscoverySourceSelection::Automatic,
            false => DiscoverySourceSelection::Chosen(chosen),
        }
    }

    /// Reads the endpoint of the Docker daemon from `DOCKER_URL`, and its TLS settings from the
    /// same variables as the Docker CLI.
    pub(super) fn read_docker_endpoint(&mut self) -> DaemonEndpoint {
        let home = self.environment.get("HOME").filter(|home| !home.is_empty());
        let encryption = match (
            self.read_setting(&DOCKER_TLS_VERIFY),
            self.read_setting(&DOCKER_CERT_PATH),
        ) {
            // Without the TLS variables, an `https://` URL still uses TLS, with the system's root
            // certificates.
            (false, None) => Encryption::None,
            (_, directory) => Encryption::Tls {
                certificates: directory.or_else(|| Some(Path::new(home?).join(".docker"))),
            },
        };
        let endpoint =
            DaemonEndpoint::parse_with_encryption(&self.read_setting(&DOCKER_URL), &encryption);
        endpoint.expect("invariant: a valid URL is valid with any encryption")
    }

    pub(super) fn read_service_naming(&mut self) -> ServiceNaming {
        let (is_regex, label) = (
            self.read_setting(&SERVICES_NAMER),
            self.read_setting(&SERVICES_NAME_LABEL),
        );
        let pattern = self.read_setting(&SERVICES_NAME_MATCH);
        if !is_regex {
            return ServiceNaming::Label(label);
        }
        let naming = self.value_or_record_errors(
            SERVICES_NAME_MATCH.name(),
            &pattern,
            service_name_regex(&pattern),
        );
        naming.unwrap_or_default()
    }

    /// Reads the Kubernetes settings. Go Sidecar's variables have short names that other programs
    /// may also use, so invalid values are errors only if Kubernetes is a discovery source.
    pub(super) fn read_kubernetes_config(&mut self) -> KubernetesConfig {
        let error_count = self.errors.len();
        let (server, has_tls) = self.read_kubernetes_server();
        let account = ApiAccess::Account {
            server,
            has_tls,
            directory: self.read_setting(&K8S_CREDS_PATH),
        };
        let config = KubernetesConfig {
            access: self
                .read_setting(&KUBECONFIG)
                .map_or(account, ApiAccess::Kubeconfig),
            namespace: self.read_setting(&K8S_NAMESPACE),
            all_nodes: self.read_setting(&K8S_ANNOUNCE_ALL_NODES),
            timeout: self.read_setting(&K8S_KUBE_TIMEOUT),
            hold: self.read_setting(&KUBERNETES_HOLD),
        };
        if !self
            .recorded_setting(&DISCOVERY)
            .value
            .contains(SourceName::Kubernetes.as_str())
        {
            self.errors.truncate(error_count);
        }
        config
    }

    /// Returns the address of the Kubernetes API server, and whether it uses TLS.
    fn read_kubernetes_server(&mut self) -> (Address, bool) {
        let (host, port) = (
            self.read_setting(&K8S_KUBE_API_IP),
            self.read_setting(&K8S_KUBE_API_PORT),
        );
        // Strip credentials from the recorded value. When Kubernetes discovery is off, an invalid
        // value such as a URL with a password is not rejected, and would be printed with the other
        // settings.
        let setting = self.recorded_setting(&K8S_KUBE_API_IP);
        setting.value = without_credentials(&setting.value);
        let of_pod = [KUBERNETES_API_HOST_VARIABLE, KUBERNETES_API_PORT_VARIABLE]
            .map(|name| self.environment.get(name).cloned());
        if let [Some(host), Some(port_text)] = of_pod
            && let Ok(port) = port_text.parse()
            && self.is_unset(&K8S_KUBE_API_IP)
            && self.is_unset(&K8S_KUBE_API_PORT)
        {
            self.set_implied_default(&K8S_KUBE_API_IP, &host, KUBERNETES_API_HOST_VARIABLE);
            self.set_implied_default(&K8S_KUBE_API_PORT, &port_text, KUBERNETES_API_PORT_VARIABLE);
            return (Address { host, port }, true);
        }
        (Address { host, port }, KUBERNETES_TLS_PORTS.contains(&port))
    }
}
