//! Loads and caches the API server's address, trusted certificates and credentials, from files that
//! may change.
//!
//! A service account token is valid for an hour, and the kubelet replaces it before then. So the
//! files are reread every minute, and immediately after an error. Only a credential plug-in's
//! result is cached for longer.

use std::{
    fmt, io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use hyper::header::AUTHORIZATION;
use rustls::pki_types::CertificateDer;
use tokio::{sync::Mutex, time::Instant};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    credentials::{ClusterCredentials, FILE_BYTES_MAX, bearer_header, build_tls_settings},
    exec_auth::CredentialPluginRunner,
    kubeconfig,
};
use net::{connector::Address, pem, trusted_certs};
use sys::files::{secret_file, user_file};

/// How long credentials read from files are cached.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// Where the API server's address and credentials come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApiAccess {
    /// Use this address and a service account's files, as mounted in pods.
    Account {
        /// The API server's address.
        server: Address,
        /// Whether the server uses TLS.
        has_tls: bool,
        /// Directory with `token` and `ca.crt`. Without TLS they are optional.
        directory: PathBuf,
    },
    /// Use the current context of this kubeconfig file.
    Kubeconfig(PathBuf),
}

impl fmt::Display for ApiAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Account {
                server, has_tls, ..
            } => write!(f, "http{}://{server}", if *has_tls { "s" } else { "" }),
            Self::Kubeconfig(path) => write!(f, "{}", path.display()),
        }
    }
}

/// The credentials of one cluster, shared by all its clients.
pub(super) struct CredentialCache {
    pub(super) access: ApiAccess,
    cached: Mutex<CachedCredentials>,
    _reaper: AbortOnDropHandle<()>,
}

struct CachedCredentials {
    /// The credentials, and the time at which they were read.
    current: Option<(Instant, Arc<ClusterCredentials>)>,
    plugins: CredentialPluginRunner,
}

impl CredentialCache {
    pub(super) fn new(access: ApiAccess) -> Self {
        let plugins = CredentialPluginRunner::default();
        let reaper = sys::task::spawn(plugins.orphans.clone().run(CancellationToken::new()));
        Self {
            access,
            cached: Mutex::new(CachedCredentials {
                current: None,
                plugins,
            }),
            _reaper: AbortOnDropHandle::new(reaper),
        }
    }

    /// The current credentials. Reads the files if necessary.
    ///
    /// # Errors
    /// Returns the problem with the files, and a remedy.
    pub(super) async fn current(&self) -> Result<Arc<ClusterCredentials>, String> {
        let mut cached = self.cached.lock().await;
        if let Some((read_at, credentials)) = &cached.current
            && read_at.elapsed() < RELOAD_INTERVAL
        {
            return Ok(credentials.clone());
        }
        let read_at = Instant::now();
        let mut credentials = match &self.access {
            ApiAccess::Account {
                server,
                has_tls,
                directory,
            } => service_account_credentials(server, *has_tls, directory).await?,
            ApiAccess::Kubeconfig(path) => {
                kubeconfig::read_credentials(path, &mut cached.plugins).await?
            }
        };
        // Like kubectl, send no credentials without TLS, except to localhost for `kubectl proxy`.
        if credentials.tls.is_none() && !is_localhost(&credentials.server.host) {
            credentials.headers.clear();
        }
        let credentials = Arc::new(credentials);
        cached.current = Some((read_at, credentials.clone()));
        Ok(credentials)
    }

    /// Discards credentials that led to an error, so that the files are reread before the next
    /// request. If `is_rejected`, the credential plug-in is also run again.
    pub(super) async fn discard_failed(
        &self,
        credentials: &Arc<ClusterCredentials>,
        is_rejected: bool,
    ) {
        let mut cached = self.cached.lock().await;
        // Another client may already have replaced the credentials.
        let is_current = |entry: &mut (_, Arc<_>)| Arc::ptr_eq(&entry.1, credentials);
        if cached.current.take_if(is_current).is_some() && is_rejected {
            cached.plugins.discard_credential();
        }
    }
}

/// Whether connections to this host never leave the machine.
fn is_localhost(host: &str) -> bool {
    let ip = host.parse::<IpAddr>();
    host.is_empty() || host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
}

async fn service_account_credentials(
    server: &Address,
    has_tls: bool,
    directory: &Path,
) -> Result<ClusterCredentials, String> {
    let path = directory.join("token");
    let token = match secret_file::read(&path).await {
        Ok(text) if text.trim().is_empty() && !has_tls => None,
        Ok(text) => Some(bearer_header(&path.display(), &text)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound && !has_tls => None,
        Err(error) => {
            return Err(format!(
                "no service account token at {}: {error}; in a pod, set serviceAccountName and \
                 keep automountServiceAccountToken enabled; elsewhere, set K8S_CREDS_PATH or \
                 SIDECAR_KUBECONFIG",
                path.display()
            ));
        }
    };
    let tls = if has_tls {
        let authority = directory.join("ca.crt");
        let trusted = sys::task::spawn_blocking(move || load_trusted_certificates(&authority));
        let trusted = trusted.await.map_err(|error| error.to_string())??;
        Some(build_tls_settings(trusted, None, &server.host)?)
    } else {
        None
    };
    Ok(ClusterCredentials {
        server: server.clone(),
        path: String::new(),
        tls,
        headers: token
            .map(|token| (AUTHORIZATION, token))
            .into_iter()
            .collect(),
    })
}

/// Loads the system's root certificates, and the cluster's CA certificate if its file can be read.
fn load_trusted_certificates(authority: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let mut certificates = trusted_certs::load_system_roots().unwrap_or_default();
    let fail = |error: &dyn fmt::Display| format!("{}: {error}", authority.display());
    match user_file::read_pem(authority, FILE_BYTES_MAX) {
        Ok(text) => {
            let parsed = pem::parse_ca_bundle(text.as_bytes());
            certificates.extend(parsed.map_err(|error| fail(&error))?);
        }
        Err(error) if certificates.is_empty() || error.kind() == io::ErrorKind::InvalidData => {
            return Err(fail(&error));
        }
        Err(_) => {}
    }
    Ok(certificates)
}
