//! Parses a kubeconfig, the file that `kubectl` reads, to get the server, the trusted certificates
//! and the credentials of its current context. An error names the faulty key and what is expected
//! there, but never quotes a value.

use std::path::Path;

use data_encoding::{BASE64, BASE64_MIME_PERMISSIVE};
use hyper::{
    HeaderMap, Uri,
    header::{AUTHORIZATION, HeaderName, HeaderValue},
};
use net::{connector::Address, pem, trusted_certs};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value, json};
use sys::{files::user_file, text::invisible};
use zeroize::Zeroizing;

use super::{
    credentials::{
        ClientIdentity, ClusterCredentials, FILE_BYTES_MAX, bearer_header, build_tls_settings,
    },
    exec_auth::{CredentialPlugin, CredentialPluginRunner},
    yaml::parse,
};

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct KubeconfigFile {
    current_context: Option<String>,
    contexts: Option<Vec<NamedEntry<Context>>>,
    clusters: Option<Vec<NamedEntry<Cluster>>>,
    users: Option<Vec<NamedEntry<User>>>,
}

#[derive(Deserialize)]
struct NamedEntry<T> {
    name: String,
    #[serde(alias = "context", alias = "cluster", alias = "user")]
    what: Option<T>,
}

#[derive(Deserialize)]
struct Context {
    cluster: String,
    user: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Cluster {
    server: Option<String>,
    certificate_authority: Option<String>,
    certificate_authority_data: Option<String>,
    tls_server_name: Option<String>,
    insecure_skip_tls_verify: Option<bool>,
    proxy_url: Option<String>,
    extensions: Option<Vec<ClusterExtension>>,
}

#[derive(Deserialize)]
struct ClusterExtension {
    name: String,
    extension: Value,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct User {
    client_certificate: Option<String>,
    client_certificate_data: Option<String>,
    client_key: Option<String>,
    client_key_data: Option<String>,
    token: Option<String>,
    #[serde(rename = "tokenFile")]
    token_file: Option<String>,
    username: Option<String>,
    password: Option<String>,
    exec: Option<CredentialPlugin>,
    auth_provider: Option<IgnoredAny>,
    /// User to impersonate.
    #[serde(rename = "as")]
    as_user: Option<String>,
    as_uid: Option<String>,
    as_groups: Option<Vec<String>>,
    as_user_extra: Option<IgnoredAny>,
}

/// Reads the credentials of a kubeconfig file's current context.
///
/// # Errors
/// Returns the name of the file, and the problem in it.
pub(super) async fn read_credentials(
    path: &Path,
    plugins: &mut CredentialPluginRunner,
) -> Result<ClusterCredentials, String> {
    let credentials = parse_kubeconfig_file(path, plugins).await;
    credentials.map_err(|error| format!("{}: {error}", path.display()))
}

async fn parse_kubeconfig_file(
    path: &Path,
    plugins: &mut CredentialPluginRunner,
) -> Result<ClusterCredentials, String> {
    let text = user_file::read_async(path, FILE_BYTES_MAX).await;
    let text = text.map_err(|error| error.to_string())?;
    // Reject invisible characters: YAML would treat them as part of a key, which would then be
    // silently ignored.
    invisible::reject_outside_comments(&text)
        .map_err(|(line, found)| format!("line {line}: {found}"))?;
    let file: KubeconfigFile = parse(text.as_bytes())?;
    let context = non_empty(&file.current_context).ok_or("current-context: it is not set")?;
    let context = find_named(&file.contexts, context)
        .flatten()
        .ok_or("current-context: contexts has no such name")?;
    let cluster = find_named(&file.clusters, &context.cluster)
        .flatten()
        .ok_or("clusters: the entry for the current context is missing")?;
    // Like kubectl, accepts a context without a user, which has no credentials.
    let user = match non_empty(&context.user) {
        Some(name) => find_named(&file.users, name)
            .ok_or("users: the entry for the current context is missing")?,
        None => None,
    };
    let nobody = User::default();
    let user = user.unwrap_or(&nobody);
    reject_unsupported(cluster, user)?;

    let directory = path.parent().unwrap_or(path);
    let (data, file) = (
        &cluster.certificate_authority_data,
        &cluster.certificate_authority,
    );
    let authority = read_data_or_file(directory, "certificate-authority", data, file).await?;
    let exec_cluster_info = cluster.cluster_info_for_plugin(authority.as_deref());
    let (headers, certified) =
        client_credentials(directory, user, &exec_cluster_info, plugins).await?;

    let has_tls_settings = authority.is_some() || certified.is_some();
    let url = server_url(cluster, has_tls_settings)?;
    let is_encrypted = url.scheme_str() == Some("https");
    let host = url.host().ok_or("server: it names no host")?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let tls = if is_encrypted {
        let trusted = match authority {
            Some(text) => pem::parse_ca_bundle(&text)
                .map_err(|error| format!("certificate-authority: {error}"))?,
            None => sys::task::spawn_blocking(trusted_certs::load_system_roots)
                .await
                .map_err(|error| error.to_string())?
                .map_err(|error| error.to_string())?,
        };
        let name = non_empty(&cluster.tls_server_name).unwrap_or(host);
        Some(build_tls_settings(trusted, certified, name)?)
    } else {
        None
    };
    Ok(ClusterCredentials {
        server: Address {
            host: host.to_owned(),
            port: url
                .port_u16()
                .unwrap_or(if is_encrypted { 443 } else { 80 }),
        },
        path: url.path().trim_end_matches('/').to_owned(),
        tls,
        headers,
    })
}

/// Parses the server's URL. As in kubectl, a missing scheme means HTTPS if TLS is configured, and
/// HTTP otherwise.
fn server_url(cluster: &Cluster, has_tls_settings: bool) -> Result<Uri, &'static str> {
    let text = non_empty(&cluster.server).ok_or("server: it is not set")?;
    let url = match text.contains("://") {
        true => text.parse(),
        false if has_tls_settings => format!("https://{text}").parse(),
        false => format!("http://{text}").parse(),
    };
    url.ok()
        .filter(|url: &Uri| matches!(url.scheme_str(), Some("https" | "http")))
        .ok_or("server: it is not an https or http URL")
}

fn reject_unsupported(cluster: &Cluster, user: &User) -> Result<(), &'static str> {
    if cluster.insecure_skip_tls_verify == Some(true) {
        return Err(
            "insecure-skip-tls-verify is not supported; set the cluster's certificate-authority",
        );
    }
    if non_empty(&cluster.proxy_url).is_some() {
        return Err("proxy-url is not supported; specify a server that this host reaches directly");
    }
    if user.auth_provider.is_some() {
        return Err("auth-provider is not supported; specify a program under exec");
    }
    if user.as_user_extra.is_some() {
        return Err("as-user-extra is not supported");
    }
    Ok(())
}

/// Builds a kubeconfig user's credentials: the headers for each request, and the client
/// certificate, if any.
async fn client_credentials(
    directory: &Path,
    user: &User,
    cluster: &Value,
    plugins: &mut CredentialPluginRunner,
) -> Result<(HeaderMap, Option<ClientIdentity>), String> {
    let (data, file) = (&user.client_certificate_data, &user.client_certificate);
    let mut certificate = read_data_or_file(directory, "client-certificate", data, file).await?;
    let (data, file) = (&user.client_key_data, &user.client_key);
    let mut key = read_data_or_file(directory, "client-key", data, file).await?;
    let token_file = read_data_or_file(directory, "tokenFile", &None, &user.token_file).await;
    let token_file = token_file.and_then(|token| {
        let token = token.map(|file| bearer_header(&"tokenFile", &String::from_utf8_lossy(&file)));
        token.transpose()
    });
    // Like kubectl, prefer `tokenFile`, which may be newer. Fall back to the inline `token` if the
    // file yields no token.
    let token_file = match token_file {
        Err(_) if non_empty(&user.token).is_some() => None,
        token => token?,
    };
    let authorization = if let Some(token) = token_file {
        Some(token)
    } else if let Some(token) = non_empty(&user.token) {
        Some(bearer_header(&"token", token)?)
    } else if let (Some(name), Some(password)) = (&user.username, &user.password) {
        let both = BASE64.encode(format!("{name}:{password}").as_bytes());
        Some(parse_header_value("username", &format!("Basic {both}"))?)
    } else if let Some(plugin) = &user.exec {
        let credential = plugins.credential(plugin, directory, cluster).await?;
        let pem = |text: Option<String>| text.map(|key| Zeroizing::new(key.into_bytes()));
        certificate = pem(credential.client_certificate_data).or(certificate);
        key = pem(credential.client_key_data).or(key);
        let token = non_empty(&credential.token);
        token
            .map(|token| bearer_header(&"exec", token))
            .transpose()?
    } else {
        None
    };
    let mut headers = HeaderMap::new();
    headers.extend(authorization.map(|value| (AUTHORIZATION, value)));
    let groups = user.as_groups.iter().flatten();
    let groups = groups.map(|group| ("impersonate-group", group));
    let acts_as = user.as_user.iter().map(|user| ("impersonate-user", user));
    let uid = user.as_uid.iter().map(|uid| ("impersonate-uid", uid));
    for (name, value) in acts_as.chain(uid).chain(groups) {
        headers.append(
            HeaderName::from_static(name),
            parse_header_value("as", value)?,
        );
    }
    let certified = match (certificate, key) {
        (Some(certificate), Some(key)) => Some(parse_client_certificate(&certificate, &key)?),
        (Some(_), None) => return Err("client-key: client-certificate needs it".to_owned()),
        (None, _) => None,
    };
    Ok((headers, certified))
}

impl Cluster {
    /// Description of the cluster for credential plug-ins.
    fn cluster_info_for_plugin(&self, authority: Option<&Vec<u8>>) -> Value {
        let mut extensions = self.extensions.iter().flatten();
        let config = extensions.find(|entry| entry.name == "client.authentication.k8s.io/exec");
        json!({
            "server": self.server,
            "tls-server-name": self.tls_server_name,
            "certificate-authority-data": authority.map(|pem| BASE64.encode(pem)),
            "config": config.map(|entry| &entry.extension),
        })
    }
}

fn parse_client_certificate(certificate: &[u8], key: &[u8]) -> Result<ClientIdentity, String> {
    let chain = pem::parse_certificates(certificate);
    let chain = chain.map_err(|error| format!("client-certificate: {error}"))?;
    let key = pem::parse_private_key(key).map_err(|error| format!("client-key: {error}"))?;
    Ok((chain, key))
}

fn parse_header_value(key: &str, text: &str) -> Result<HeaderValue, String> {
    let mut value = HeaderValue::from_bytes(text.as_bytes())
        .map_err(|_| format!("{key}: it is not valid in an HTTP header"))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Finds the list entry with this name. Returns `None` if there is no such entry, and `Some(None)`
/// if the entry has no value.
fn find_named<'a, T>(list: &'a Option<Vec<NamedEntry<T>>>, name: &str) -> Option<Option<&'a T>> {
    let mut list = list.iter().flatten();
    Some(list.find(|entry| entry.name == name)?.what.as_ref())
}

/// Treats an empty string as unset.
fn non_empty(text: &Option<String>) -> Option<&str> {
    text.as_deref().filter(|text| !text.is_empty())
}

/// Returns the base64-decoded value of the setting `{key}-data`. If that is unset, reads the file
/// that `{key}` names, relative to `directory`.
async fn read_data_or_file(
    directory: &Path,
    key: &str,
    data: &Option<String>,
    file: &Option<String>,
) -> Result<Option<Zeroizing<Vec<u8>>>, String> {
    if let Some(data) = non_empty(data) {
        // The base64 text may contain line breaks.
        let content = BASE64_MIME_PERMISSIVE.decode(data.as_bytes());
        let content = content.map_err(|_| format!("{key}-data: it is not base64"))?;
        return Ok(Some(Zeroizing::new(content)));
    }
    let Some(file) = non_empty(file) else {
        return Ok(None);
    };
    let path = directory.join(file);
    let reading = sys::task::spawn_blocking(move || user_file::read_pem(&path, FILE_BYTES_MAX));
    let content = reading.await.map_err(|error| error.to_string())?;
    // Leave the path out of the error: the user may have put the secret itself there.
    let content = content.map_err(|error| format!("{key}: {error}"))?;
    Ok(Some(Zeroizing::new(content.as_bytes().to_owned())))
}

#[cfg(test)]
mod tests;
