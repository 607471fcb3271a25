//! Files with secrets, broken in the ways in which people break them: no error, log line or `Debug`
//! output repeats a part of the secret, in any encoding.
#![allow(
    clippy::unwrap_used,
    reason = "outside of test functions clippy does not see that this is a test"
)]

use std::{
    collections::BTreeMap,
    fmt::{Debug, Display},
    fs, io,
    path::Path,
    process::Stdio,
    sync::{Arc, Mutex},
    time::Duration,
};

use api::{
    api_tokens,
    http::{TlsFiles, TlsTerminator},
};
use config::{Config, FlagValues, LogFormat};
use data_encoding::{BASE64, HEXLOWER};
use discovery::{
    docker::{DaemonEndpoint, Encryption, ping_daemon},
    kubernetes::{self, ApiAccess, KubernetesConfig},
    static_file::{self, StaticConfig},
};
use drivers::envoy::service_settings::SettingsByService;
use futures_util::future::join_all;
use haproxy_api::settings::{HaproxyApiFlags, Settings};
use keys::{key_file, store::state_files, token::JoinToken};
use memberlist::Key;
use net::{connector::Address, resolver::Resolver};
use proptest::{
    prelude::any,
    strategy::{Strategy, ValueTree as _},
    test_runner::TestRunner,
};
use serde_json::{Value, json};
use sys::{lock, subprocess::command::SECRET_ENV_VARS};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    process::Command,
    sync::watch,
    time::sleep,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

const CERTIFICATE: &[u8] = include_bytes!("../../base/net/tests/vectors/tls/localhost.der");
const KEY: &[u8] = include_bytes!("../../base/net/tests/vectors/tls/localhost.key.der");
/// Length in bytes of the secret fragments to search for. `PART_DISTANCE` is their spacing, which
/// covers every Base64 alignment.
const PART_BYTES: usize = 12;
const PART_DISTANCE: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(10);

fn pem(label: &str, der: &[u8]) -> String {
    let text = BASE64.encode(der);
    let lines = text.as_bytes().chunks(64).map(String::from_utf8_lossy);
    let lines = lines.collect::<Vec<_>>().join("\n");
    format!("-----BEGIN {label}-----\n{lines}\n-----END {label}-----\n")
}

/// Files with a key that is not where it belongs, or broken.
fn broken_files() -> Vec<Vec<u8>> {
    let (key, certificate) = (pem("PRIVATE KEY", KEY), pem("CERTIFICATE", CERTIFICATE));
    let both = format!("{key}{certificate}");
    let joined = both.replace('\n', " ");
    let reversed: Vec<&str> = both.lines().rev().collect();
    let texts = [
        &*key,
        joined.trim(),
        &joined,
        &joined.replace(' ', ""),
        &both.replace("-----\n", "-----"),
        &key[..key.len() / 2],
        &key[key.len() / 2..],
        &key.replacen("-----\n", "----\n", 1),
        &key.replace("\nM", "\n%M"),
        &reversed.join("\n"),
        &format!("key: {key}"),
        &json!(key).to_string(),
        &json!([{ "key": key }]).to_string(),
        &BASE64.encode(key.as_bytes()),
    ];
    let mut files = texts.map(|text| text.as_bytes().to_vec()).to_vec();
    for (mark, text) in [("", &both), ("\u{feff}", &both), ("\u{feff}", &joined)] {
        let units = mark.encode_utf16().chain(text.encode_utf16());
        files.push(units.flat_map(u16::to_le_bytes).collect());
    }
    files.push([b"\xfc\n", both.as_bytes()].concat());
    files.push(KEY.to_vec());
    files
}

/// Copies of the JSON document, each with `value` in place of a different part.
fn with_misplaced(document: &Value, value: &Value) -> Vec<Value> {
    let mut copies = vec![value.clone()];
    let keys = match document {
        Value::Object(fields) => fields.keys().cloned().collect(),
        Value::Array(parts) => (0..parts.len()).map(|index| index.to_string()).collect(),
        _ => Vec::new(),
    };
    for pointer in keys.iter().map(|key| format!("/{key}")) {
        for part in with_misplaced(document.pointer(&pointer).unwrap(), value) {
            let mut copy = document.clone();
            *copy.pointer_mut(&pointer).unwrap() = part;
            copies.push(copy);
        }
    }
    copies
}

/// Broken versions of a JSON file: each part is replaced in turn by the key's text, a list with it,
/// and an object with it as key and value.
fn broken_documents(document: &Value) -> Vec<Vec<u8>> {
    let key = pem("PRIVATE KEY", KEY);
    let values = [json!(key), json!([key]), json!({ &*key: key })];
    let copies = values.map(|value| with_misplaced(document, &value));
    let copies = copies.iter().flatten().map(|copy| copy.to_string().into());
    copies.chain(broken_files()).collect()
}

/// The log of this process.
static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());

struct Log;

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        lock(&LOG).extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs a task until it has logged a line with this word, and returns the log.
async fn logged(word: &str, task: impl Future<Output = ()>) -> String {
    let log = || String::from_utf8_lossy(&lock(&LOG)).into_owned();
    let has_line = async {
        while !log().contains(word) {
            sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
    () = task => {}
    waited = tokio::time::timeout(TIMEOUT, has_line) => waited.expect(word),
    }
    take_log()
}

fn take_log() -> String {
    String::from_utf8_lossy(&std::mem::take(&mut *lock(&LOG))).into_owned()
}

/// Errors of one kind of file.
#[derive(Default)]
struct Errors(String);

impl Errors {
    fn add<T>(&mut self, result: Result<T, impl Display + Debug>) {
        if let Err(error) = result {
            self.0 += &format!("{error}\n{error:?}\n");
        }
    }
}

/// Collects the errors of one kind of file, and searches them and the log for parts of the key.
async fn check(kind: &str, collect: impl AsyncFn(&Path, &mut Errors)) {
    let (directory, mut errors) = (tempfile::tempdir().unwrap(), Errors::default());
    collect(directory.path(), &mut errors).await;
    assert!(!errors.0.is_empty(), "{kind}: no error");
    let base64 = BASE64.encode(KEY);
    let wide = base64.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let secrets = [base64.into_bytes(), wide, KEY.to_vec()];
    expect_hidden(kind, &(errors.0 + &take_log()), &secrets);
}

/// Searches a text for parts of the secrets, in any encoding.
fn expect_hidden(kind: &str, output: &str, secrets: &[Vec<u8>]) {
    // A scan for each form would be slow, so a form is searched for only if the output has a window
    // with its checksum.

    let checksum = |part: &[u8]| crc32fast::hash(&part[..PART_BYTES]) as usize >> 8;
    let mut checksums = vec![false; 1 << 24];
    for window in output.as_bytes().windows(PART_BYTES) {
        checksums[checksum(window)] = true;
    }
    for secret in secrets {
        for part in secret.windows(PART_BYTES).step_by(PART_DISTANCE) {
            let numbers: Vec<_> = part.iter().map(u8::to_string).collect();
            let hex = HEXLOWER.encode(part);
            let forms = [
                String::from_utf8(part.to_vec()).unwrap_or_else(|_| hex.clone()),
                part.escape_ascii().to_string(),
                percent_encoded(part),
                numbers.join(", "),
                numbers.join(","),
                hex.to_uppercase(),
                hex,
                BASE64.encode(part),
            ];
            for form in forms
                .iter()
                .filter(|form| checksums[checksum(form.as_bytes())])
            {
                let line = output.lines().find(|line| line.contains(form));
                assert_eq!(line, None, "{kind}: {form}");
            }
        }
    }
}

fn percent_encoded(bytes: &[u8]) -> String {
    let encoded = bytes.iter().map(|byte| match byte {
        byte if byte.is_ascii_alphanumeric() => char::from(*byte).to_string(),
        byte => format!("%{byte:02X}"),
    });
    encoded.collect()
}

/// A server that closes each connection at once.
async fn server() -> (u16, AbortOnDropHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let accepting = tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    (port, AbortOnDropHandle::new(accepting))
}

async fn ask_kubernetes(access: ApiAccess) -> Result<(), String> {
    let config = KubernetesConfig {
        access,
        namespace: None,
        all_nodes: true,
        timeout: TIMEOUT,
        hold: None,
    };
    let preview = kubernetes::preview_discovery(config, "n1", Resolver::default());
    preview
        .await
        .map(drop)
        .map_err(|problem| problem.to_string())
}

async fn api_certificate_and_key(dir: &Path, errors: &mut Errors) {
    let [good, key, bad] = ["good.pem", "good.key", "bad.pem"].map(|name| dir.join(name));
    fs::write(&good, pem("CERTIFICATE", CERTIFICATE)).unwrap();
    fs::write(&key, pem("PRIVATE KEY", KEY)).unwrap();
    for content in broken_files() {
        fs::write(&bad, content).unwrap();
        for (certificate, key) in [(&bad, &key), (&good, &bad)] {
            let (certificate, key) = (certificate.clone(), key.clone());
            let (_tls, follower) = TlsTerminator::new();
            let (_reloads_tx, reloads_rx) = watch::channel(0);
            let files = TlsFiles { certificate, key };
            let following = follower.watch_files(files, reloads_rx);
            errors.0 += &logged("API", following).await;
        }
    }
}

async fn api_tokens(dir: &Path, errors: &mut Errors) {
    let file = dir.join("tokens");
    for content in broken_files() {
        fs::write(&file, content).unwrap();
        let (tokens_tx, _tokens_rx) = watch::channel(Arc::default());
        let following =
            api_tokens::watch_token_file(file.clone(), tokens_tx, CancellationToken::new());
        errors.0 += &logged("API token", following).await;
    }
}

async fn gossip_keys(dir: &Path, errors: &mut Errors) {
    let stored = json!({ "revision": 1, "protection": "private", "key": "", "old": [""] });
    for content in broken_documents(&stored) {
        fs::write(dir.join("keys"), &content).unwrap();
        errors.add(key_file::load_file(&dir.join("keys")).await);
        fs::write(dir.join(state_files::GOSSIP_KEYS_FILE_NAME), &content).unwrap();
        errors.add(state_files::read_stored_keys(dir));
    }
}

async fn engine_certificates(dir: &Path, errors: &mut Errors) {
    let (port, _server) = server().await;
    let certificates = Some(dir.to_owned());
    let url = format!("tcp://127.0.0.1:{port}");
    let endpoint =
        DaemonEndpoint::parse_with_encryption(&url, &Encryption::Tls { certificates }).unwrap();
    for content in broken_files() {
        for broken in ["ca.pem", "cert.pem", "key.pem"] {
            fs::write(dir.join("ca.pem"), pem("CERTIFICATE", CERTIFICATE)).unwrap();
            fs::write(dir.join("cert.pem"), pem("CERTIFICATE", CERTIFICATE)).unwrap();
            fs::write(dir.join("key.pem"), pem("PRIVATE KEY", KEY)).unwrap();
            fs::write(dir.join(broken), &content).unwrap();
            errors.add(ping_daemon(&endpoint, &Resolver::default(), TIMEOUT).await);
        }
    }
}

async fn kubeconfig(dir: &Path, errors: &mut Errors) {
    let (port, _server) = server().await;
    let (config, file) = (dir.join("config"), dir.join("file"));
    let with_user = |user: Value| {
        json!({
            "current-context": "main",
            "contexts": [{ "name": "main", "context": { "cluster": "c", "user": "u" } }],
            "clusters": [{ "name": "c", "cluster": {
                "server": format!("https://127.0.0.1:{port}"),
                "certificate-authority-data": BASE64.encode(pem("CERTIFICATE", CERTIFICATE).as_bytes()),
                "tls-server-name": "a",
            } }],
            "users": [{ "name": "u", "user": user }],
        })
    };
    let key = BASE64.encode(pem("PRIVATE KEY", KEY).as_bytes());
    let certificate = BASE64.encode(pem("CERTIFICATE", CERTIFICATE).as_bytes());
    for user in [
        json!({ "client-certificate-data": certificate, "client-key-data": key, "token": "a" }),
        json!({ "client-certificate": "a", "client-key": "a", "username": "a", "password": "a" }),
        json!({ "exec": { "command": "./none", "args": ["a"], "env": [{ "name": "a", "value": "a" }] } }),
    ] {
        for content in broken_documents(&with_user(user)) {
            fs::write(&config, content).unwrap();
            errors.add(ask_kubernetes(ApiAccess::Kubeconfig(config.clone())).await);
        }
    }
    for content in broken_files() {
        fs::write(&file, &content).unwrap();
        let data = BASE64.encode(&content);
        for user in [
            json!({ "client-certificate": "file", "client-key-data": key }),
            json!({ "client-certificate-data": data, "client-key-data": key }),
            json!({ "client-certificate-data": certificate, "client-key": "file" }),
            json!({ "client-certificate-data": certificate, "client-key-data": data }),
            json!({ "tokenFile": "file" }),
            json!({ "exec": { "command": "cat", "args": [file] } }),
        ] {
            fs::write(&config, with_user(user).to_string()).unwrap();
            errors.add(ask_kubernetes(ApiAccess::Kubeconfig(config.clone())).await);
        }
    }
}

async fn service_account(dir: &Path, errors: &mut Errors) {
    let (port, _server) = server().await;
    for content in broken_files() {
        for (token, authority) in [(&content[..], &b""[..]), (b"token", &content)] {
            fs::write(dir.join("token"), token).unwrap();
            fs::write(dir.join("ca.crt"), authority).unwrap();
            let access = ApiAccess::Account {
                server: Address::parse(&format!("127.0.0.1:{port}")).unwrap(),
                has_tls: true,
                directory: dir.to_owned(),
            };
            errors.add(ask_kubernetes(access).await);
        }
    }
}

async fn static_services(dir: &Path, errors: &mut Errors) {
    let config = StaticConfig {
        path: dir.join("static.json"),
        hostname: "n1".to_owned(),
        advertise_ip: [127, 0, 0, 1].into(),
    };
    let document = json!([{
        "Service": {
            "Name": "a", "Image": "a", "ProxyMode": "http", "Weight": 1, "Locality": "any",
            "Ports": [{ "Type": "tcp", "Port": 1, "ServicePort": 1, "IP": "127.0.0.1" }],
        },
        "Check": {
            "Type": "HttpGet", "Args": "a", "Headers": { "a": "a" },
            "Interval": "1s", "Timeout": "1s", "Rise": 1, "Fall": 1,
        },
        "ListenPort": 1,
    }]);
    for content in broken_documents(&document) {
        fs::write(&config.path, content).unwrap();
        errors.add(static_file::read_static_services(&config).await);
    }
    // A valid file.
    let key = HEXLOWER.encode(KEY);
    let check = json!({ "Args": format!("http://a:{key}@a"), "Headers": { "Authorization": key } });
    let document = json!([{ "Service": { "Name": "a" }, "Check": check }]);
    fs::write(&config.path, document.to_string()).unwrap();
    let read = static_file::read_static_services(&config).await.unwrap();
    assert!(!errors.0.is_empty());
    errors.0 += &format!("{read:?}");
}

async fn settings(dir: &Path, errors: &mut Errors) {
    let envoy = json!({ "a": {
        "connect_timeout": "1s", "max_connections": 1, "outlier_detection": { "interval": "1s" },
    } });
    for content in broken_documents(&envoy) {
        errors.add(SettingsByService::parse(&String::from_utf8_lossy(&content)));
    }
    let file = dir.join("haproxy-api.toml");
    let variables = [("HAPROXY_API_CONFIG_FILE".into(), file.display().to_string())].into();
    let key = json!(pem("PRIVATE KEY", KEY));
    let misplaced = "a haproxy haproxy.user.a haproxy_api.bind_port sidecar.subscribe".split(' ');
    let misplaced = misplaced.map(|place| format!("{place} = {key}").into_bytes());
    let unknown = format!("haproxy.{key} = 1").into_bytes();
    for content in broken_files().into_iter().chain(misplaced).chain([unknown]) {
        fs::write(&file, content).unwrap();
        errors.add(Settings::read(HaproxyApiFlags::default(), &variables));
    }
}

/// Secrets in variables, as they are and broken.
async fn variables(_: &Path, errors: &mut Errors) {
    for content in broken_files() {
        let content = String::from_utf8_lossy(&content);
        for name in SECRET_ENV_VARS
            .iter()
            .copied()
            .chain(["SIDECAR_API_TLS_CERT"])
        {
            let variables = BTreeMap::from([(name.to_owned(), content.clone().into_owned())]);
            let resolved = Config::resolve(&FlagValues::new(), &variables, "n1");
            errors.add(resolved.map_err(|errors| format!("{errors:?}")));
        }
    }
}

fn program(dir: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sidecar"));
    command.args(arguments).current_dir(dir).env_clear();
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

async fn output_of(mut command: Command) -> String {
    let output = command.output().await.unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// The certificates and tokens of operators' commands.
async fn commands(dir: &Path, errors: &mut Errors) {
    let (port, _server) = server().await;
    let (file, agent) = (dir.join("file"), format!("https://127.0.0.1:{port}"));
    let path = file.to_str().unwrap();
    for content in broken_files() {
        fs::write(&file, content).unwrap();
        for (arguments, variable) in [
            (&["--addr", &agent, "--ca", path][..], "HOME"),
            (&["--addr", &agent, "--token-file", path], "HOME"),
            (&["--addr", &agent], "SSL_CERT_FILE"),
            (&[], "SIDECAR_API_TLS_CERT"),
        ] {
            let mut command = program(dir, &["members"]);
            command.args(arguments).env(variable, path);
            command.env("SIDECAR_HTTP_BIND", format!("127.0.0.1:{port}"));
            errors.0 += &output_of(command).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_and_logs_contain_no_secret() {
    logging::start_with_output(tracing::Level::TRACE, LogFormat::Text, || Log);
    check("API certificate and key", api_certificate_and_key).await;
    check("API tokens", api_tokens).await;
    check("gossip keys", gossip_keys).await;
    check("engine certificates", engine_certificates).await;
    check("kubeconfig", kubeconfig).await;
    check("service account", service_account).await;
    check("static services", static_services).await;
    check("settings", settings).await;
    check("variables", variables).await;
    check("commands", commands).await;
}

/// Number of agents, each with other secrets; all but the first have a broken file or variable.
const AGENTS: usize = 12;
/// The API endpoints and the web page to fetch.
const PATHS: [&str; 14] = [
    "/",
    "/metrics",
    "/state.json",
    "/services.json",
    "/api/v2/overview",
    "/api/v2/services",
    "/api/v2/services/web",
    "/api/v2/instances",
    "/api/v2/hosts",
    "/api/v2/routes",
    "/api/v2/local",
    "/api/v2/settings",
    "/api/v2/proxy",
    "/api/v2/history",
];
/// Commands that read the settings, or ask the agent.
const COMMANDS: [&[&str]; 7] = [
    &["config"],
    &["config", "--json"],
    &["doctor"],
    &["doctor", "--json"],
    &["explain", "web"],
    &["members"],
    &["static", "check"],
];

/// A deterministic source of random secrets.
struct Random {
    runner: TestRunner,
    secrets: Vec<Vec<u8>>,
}

impl Random {
    fn pick<T: Debug>(&mut self, strategy: impl Strategy<Value = T>) -> T {
        strategy.new_tree(&mut self.runner).unwrap().current()
    }

    fn bytes(&mut self) -> Vec<u8> {
        let bytes = self.pick(any::<[u8; 32]>()).to_vec();
        self.secrets.push(bytes.clone());
        bytes
    }

    fn base64(&mut self) -> String {
        let text = BASE64.encode(&self.bytes());
        self.secrets.push(text.clone().into_bytes());
        text
    }

    /// A URL with a password, which is encoded as the URL requires it.
    fn url(&mut self, port: u16) -> String {
        let password = percent_encoded(self.base64().as_bytes());
        format!("http://me:{password}@127.0.0.1:{port}/hook")
    }

    /// Corrupts a text by dropping or repeating a part, or inserting a character.
    fn broken(&mut self, text: &str) -> String {
        let (start, length) = self.pick((0..text.len(), 1..9_usize));
        let end = (start + length).min(text.len());
        let (before, part, after) = (&text[..start], &text[start..end], &text[end..]);
        match self.pick(0..5) {
            0 => before.to_owned(),
            1 => format!("{before}{after}"),
            2 => format!("{before}{part}{part}{after}"),
            3 => format!("{before}\n{part}{after}"),
            _ => format!("{before}{}{part}{after}", self.pick("[ -~]")),
        }
    }
}

/// Variables, or files, by name.
type Texts = Vec<(&'static str, String)>;

/// The variables and files of an agent, with a secret wherever there can be one. Some settings
/// exclude each other, so there are two variants.
fn secret_settings(random: &mut Random, port: u16, is_first: bool) -> (Texts, Texts) {
    let check = |kind: &str, args: String, headers: Value| {
        let service = json!({ "Name": "web", "Image": "a" });
        let check = json!({ "Type": kind, "Args": args, "Headers": headers });
        json!({ "Service": service, "Check": check })
    };
    let fields = json!({ "Authorization": random.base64() });
    let services = json!([
        check("HttpGet", random.url(port), fields),
        check("External", format!("false {}", random.url(port)), json!({})),
        check("Tcp", random.url(port), json!({})),
        check("Grpc", random.url(port), json!({})),
    ]);
    let listeners = format!("{},{}", random.url(port), random.url(port));
    let reload = format!("curl {}", random.url(port));
    let mut variables = vec![
        ("LISTENERS_URLS", listeners),
        ("HAPROXY_RELOAD_COMMAND", reload),
    ];
    let mut files = vec![("static.json", services.to_string())];
    if is_first {
        let join = JoinToken {
            key: Key::new(&random.bytes()).unwrap(),
            is_invitation: false,
            is_open: false,
            is_private: false,
            cluster_name: "lab".to_owned(),
            seeds: Vec::new(),
        };
        let join = join.encode().to_string();
        random.secrets.push(join["sidecar1-".len()..].into());
        variables.push(("SIDECAR_JOIN", join));
        let kubeconfig = json!({
            "current-context": "main",
            "contexts": [{ "name": "main", "context": { "cluster": "c", "user": "u" } }],
            "clusters": [{ "name": "c", "cluster": { "server": random.url(port) } }],
            "users": [{ "name": "u", "user": { "token": random.base64() } }],
        });
        files.push(("SIDECAR_KUBECONFIG", kubeconfig.to_string()));
        let tokens = format!("# A comment\n{}\n", random.base64());
        files.push(("SIDECAR_API_TOKEN_FILE", tokens));
    } else {
        variables.push(("SIDECAR_API_TOKEN", random.base64()));
        let keys = format!("{}\n{}\n", random.base64(), random.base64());
        files.push(("SIDECAR_GOSSIP_KEY_FILE", keys));
        // The credentials of a Kubernetes service account and of a Docker TLS client.
        files.push(("token", random.base64()));
        for name in ["ca.pem", "cert.pem", "key.pem"] {
            files.push((name, pem("PRIVATE KEY", &random.bytes())));
        }
    }
    (variables, files)
}

async fn get(port: u16, path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

async fn free_port() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    listener.local_addr().unwrap().port()
}

/// Runs an agent, and returns its log with the responses of its API and the output of commands.
async fn all_output(dir: &Path, variables: &Texts, port: u16) -> String {
    let (api, gossip) = (free_port().await, free_port().await);
    let own = [
        ("PATH", "/usr/bin:/bin"),
        ("SIDECAR_HTTP_BIND", &format!("127.0.0.1:{api}")),
        ("SIDECAR_GOSSIP_BIND_IP", "127.0.0.1"),
        ("SIDECAR_BIND_PORT", &gossip.to_string()),
        ("SIDECAR_BIND_IP", "127.0.0.1"),
        ("SIDECAR_PROXY", "none"),
        ("SIDECAR_ENVOY_ADMIN", ""),
        ("ENVOY_USE_GRPC_API", "false"),
        ("SIDECAR_DISCOVERY", "docker,static,kubernetes_api"),
        ("K8S_KUBE_API_IP", "127.0.0.1"),
        ("K8S_KUBE_API_PORT", &port.to_string()),
        ("K8S_KUBE_TIMEOUT", "100ms"),
        ("K8S_CREDS_PATH", dir.to_str().unwrap()),
        ("DOCKER_URL", &format!("tcp://127.0.0.1:{port}")),
        ("DOCKER_CERT_PATH", dir.to_str().unwrap()),
        ("SIDECAR_STATE_DIR", &format!("{}/state", dir.display())),
        ("SIDECAR_LOGGING_LEVEL", "debug"),
    ];
    let program = |arguments: &[&str]| {
        let mut command = program(dir, arguments);
        command.envs(own).envs(variables.clone());
        command
    };
    let log = fs::File::create(dir.join("log")).unwrap();
    let mut agent = program(&[]).stderr(log).spawn().unwrap();
    let is_ready = async {
        // An agent with invalid settings exits.
        while agent.try_wait().unwrap().is_none() {
            if get(api, "/health").await.is_ok() {
                return true;
            }
            sleep(Duration::from_millis(10)).await;
        }
        false
    };
    let is_ready = tokio::time::timeout(TIMEOUT, is_ready).await.unwrap();
    let commands = COMMANDS.map(|arguments| output_of(program(arguments)));
    let mut output = join_all(commands).await.concat();
    for path in PATHS.iter().filter(|_| is_ready) {
        output += &get(api, path).await.unwrap();
    }
    agent.kill().await.unwrap();
    output + &fs::read_to_string(dir.join("log")).unwrap()
}

/// Runs itself in a network namespace of its own: a broken URL or check may name any host.
#[ignore = "needs ip, and the right to create namespaces; tests/run runs it"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_output_contains_no_secret() {
    const ISOLATED: &str = "SIDECAR_TEST_IS_ISOLATED";
    if std::env::var_os(ISOLATED).is_some() {
        return search_output_of_agents().await;
    }
    let script = "ip link set lo up && exec \"$0\" --exact \"$1\" --ignored --nocapture";
    let mut isolated = Command::new("unshare");
    isolated.args(["--map-root-user", "--net", "sh", "-c", script]);
    isolated.arg(std::env::current_exe().unwrap());
    isolated.arg("agent_output_contains_no_secret");
    isolated.env(ISOLATED, "");
    let output = output_of(isolated).await;
    assert!(output.contains("test result: ok. 1 passed"), "{output}");
}

async fn search_output_of_agents() {
    let (port, _server) = server().await;
    let mut random = Random {
        runner: TestRunner::deterministic(),
        secrets: Vec::new(),
    };
    for number in 0..AGENTS {
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path();
        let is_first = number % 2 == 0;
        let (mut variables, mut files) = secret_settings(&mut random, port, is_first);
        // A broken variable often stops the agent before it reads a file, so most agents get a
        // broken file.
        let texts = match number % 3 {
            2 => &mut variables,
            _ => &mut files,
        };
        let index = random.pick(0..texts.len());
        let (broken, text) = &mut texts[index];
        let broken = *broken;
        if number > 0 {
            *text = random.broken(text);
        }
        for (name, content) in files {
            let path = dir.join(name);
            fs::write(&path, content).unwrap();
            if name.starts_with("SIDECAR_") {
                variables.push((name, path.display().to_string()));
            }
        }
        let output = all_output(dir, &variables, port).await;
        if number == 0 {
            assert!(
                output.contains("UrlListener(http://…@127.0.0.1"),
                "{output}"
            );
        }
        expect_hidden(broken, &output, &random.secrets);
        random.secrets.clear();
    }
}
