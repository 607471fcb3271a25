//! Tests with kubeconfigs as users and programs write them.

use std::{fs, os::unix::fs::symlink, path::PathBuf};

use super::{
    super::{
        ApiAccess,
        access::CredentialCache,
        tests::{Server, count_instances},
    },
    *,
};

const ROOT: &[u8] = include_bytes!("../../../../../base/net/tests/vectors/tls/root.der");
const CERTIFICATE: &[u8] =
    include_bytes!("../../../../../base/net/tests/vectors/tls/localhost.der");
const KEY: &[u8] = include_bytes!("../../../../../base/net/tests/vectors/tls/localhost.key.der");

fn pem(label: &str, der: &[u8]) -> String {
    let text = BASE64.encode(der);
    format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n")
}

/// A kubeconfig in `directory` with this cluster and user.
fn write(directory: &Path, cluster: &Value, user: &Value) -> PathBuf {
    let text = json!({
        "current-context": "main",
        "contexts": [{ "name": "main", "context": { "cluster": "c", "user": "u" } }],
        "clusters": [{ "name": "c", "cluster": cluster }],
        "users": [{ "name": "u", "user": user }],
    });
    let path = directory.join("config");
    fs::write(&path, text.to_string()).unwrap();
    path
}

async fn read(path: &Path) -> Result<ClusterCredentials, String> {
    read_credentials(path, &mut CredentialPluginRunner::default()).await
}

/// Lists the cluster of a kubeconfig, and returns the number of instances.
async fn list(path: &Path) -> Result<usize, String> {
    count_instances(ApiAccess::Kubeconfig(path.to_owned())).await
}

/// Starts a server that requires this token, and returns its port.
async fn serve(token: &str, has_tls: bool) -> u16 {
    let server = Server::new(&format!("authorization: Bearer {token}\r\n"));
    server.start(has_tls).await
}

#[tokio::test]
async fn reads_server_ca_and_credentials() {
    let directory = tempfile::tempdir().unwrap();
    let mut server = Server::new("authorization: Bearer secret\r\n");
    server.prefix = "/k8s/c-1".to_owned();
    let url = format!("https://127.0.0.1:{}/k8s/c-1/", server.start(true).await);
    let list_as =
        async |cluster: &Value, user| list(&write(directory.path(), cluster, &user)).await;
    let root = BASE64.encode(pem("CERTIFICATE", ROOT).as_bytes());
    let cluster = json!({ "server": url, "certificate-authority-data": root });
    let token_file = directory.path().join("token");
    fs::write(&token_file, "secret").unwrap();
    let credential = r#"{"kind":"ExecCredential","apiVersion":"client.authentication.k8s.io/v1","status":{"token":"secret"}}"#;
    for user in [
        json!({ "token": "secret" }),
        json!({ "tokenFile": token_file }),
        json!({ "exec": { "command": "echo", "args": [credential], "interactiveMode": "Never" } }),
    ] {
        assert_eq!(list_as(&cluster, user).await, Ok(0));
    }

    let insecure = json!({ "server": url, "insecure-skip-tls-verify": true });
    for (cluster, reason) in [
        (cluster, "401"),
        (json!({ "server": url }), "TLS"),
        (insecure, "certificate-authority"),
    ] {
        let error = list_as(&cluster, json!({ "token": "other" })).await;
        let error = error.unwrap_err();
        assert!(error.contains(reason), "{error}");
        assert!(!error.contains("other"), "{error}");
    }
    let error = list(Path::new("/none")).await.unwrap_err();
    assert!(error.starts_with("/none: "), "{error}");
}

#[tokio::test]
async fn paths_are_relative_to_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let at = |name: &str| directory.path().join(name);
    let port = serve("secret", true).await;
    fs::create_dir(at("pki")).unwrap();
    fs::write(at("pki/ca.pem"), pem("CERTIFICATE", ROOT)).unwrap();
    fs::write(at("pki/us.pem"), pem("CERTIFICATE", CERTIFICATE)).unwrap();
    fs::write(at("pki/us.key"), pem("PRIVATE KEY", KEY)).unwrap();
    fs::write(at("token"), "secret\n").unwrap();
    symlink("/bin/echo", at("pki/echo")).unwrap();
    let credential = json!({ "status": { "token": "secret" } });
    for identity in [
        "tokenFile: token".to_owned(),
        format!("exec: {{ command: ./pki/echo, args: ['{credential}'] }}"),
    ] {
        let text = format!(
            "\
apiVersion: v1
kind: Config
preferences: {{}}
current-context: main # of two
contexts:
- name: other
- name: main
  context:
    cluster: c
    user: u
clusters:
- name: c
  cluster:
    server: https://127.0.0.1:{port}
    certificate-authority: pki/ca.pem
users:
- name: u
  user:
    client-certificate: pki/us.pem
    client-key: pki/us.key
    {identity}
"
        );
        fs::write(at("config"), text).unwrap();
        assert_eq!(list(&at("config")).await, Ok(0));
        let tls = read(&at("config")).await.unwrap().tls.unwrap();
        assert!(tls.config.client_auth_cert_resolver.has_certs());
    }
}

#[tokio::test]
async fn client_certificate_of_version_1_is_used_with_its_own_key() {
    let certificate = include_bytes!("../../../../../base/net/tests/vectors/tls/v1.der");
    let own_key = include_bytes!("../../../../../base/net/tests/vectors/tls/v1.key.der");
    let directory = tempfile::tempdir().unwrap();
    let data = |label, der| BASE64.encode(pem(label, der).as_bytes());
    let cluster = json!({
        "server": "https://127.0.0.1:16443",
        "certificate-authority-data": data("CERTIFICATE", ROOT),
    });
    let with_key = |key| {
        let user = json!({
            "client-certificate-data": data("CERTIFICATE", certificate),
            "client-key-data": data("PRIVATE KEY", key),
        });
        write(directory.path(), &cluster, &user)
    };
    let tls = read(&with_key(own_key)).await.unwrap().tls.unwrap();
    assert!(tls.config.client_auth_cert_resolver.has_certs());
    let error = read(&with_key(KEY)).await.err().unwrap();
    let expected = "client-certificate with client-key: the private key does not match";
    assert!(error.contains(expected), "{error}");
}

#[tokio::test]
async fn exec_plugin_runs_again_after_a_rejected_token() {
    // The script records its input, and prints its first argument on the first run and its second
    // one afterwards.
    let script = r#"
        echo "$KUBERNETES_EXEC_INFO" >> "$RUNS"
        [ $(wc -l < "$RUNS") -eq 1 ] || shift
        echo "a warning" >&2
        echo "{\"status\": {\"token\": \"$1\", \"expirationTimestamp\": \"$END\"}}""#;
    let runs = async |first: &str, end: &str, faults: &[&'static str]| {
        let server = Server {
            faults: faults.to_vec().into(),
            ..Server::new("authorization: Bearer secret\r\n")
        };
        let port = server.start(false).await;
        let directory = tempfile::tempdir().unwrap();
        let runs = directory.path().join("runs");
        let cluster = json!({ "server": format!("http://127.0.0.1:{port}") });
        let exec = json!({
            "apiVersion": "client.authentication.k8s.io/v1",
            "command": "sh",
            "args": ["-c", script, "sh", first, "secret"],
            "env": [{ "name": "RUNS", "value": runs }, { "name": "END", "value": end }],
            "provideClusterInfo": true,
        });
        let path = write(directory.path(), &cluster, &json!({ "exec": exec }));
        assert_eq!(list(&path).await, Ok(0));
        let inputs = fs::read_to_string(runs).unwrap();
        let info: Value = serde_json::from_str(inputs.lines().next().unwrap()).unwrap();
        assert_eq!(info["apiVersion"], exec["apiVersion"]);
        assert_eq!(info["spec"]["cluster"]["server"], cluster["server"]);
        inputs.lines().count()
    };
    let far = "2999-01-01T00:00:00Z";
    assert_eq!(runs("secret", far, &[]).await, 1);
    assert_eq!(runs("refused", far, &[]).await, 2);
    assert_eq!(runs("secret", far, &["401-expired"]).await, 2);
    // Other errors say nothing about the credentials.
    let busy = ["429-throttled", "403-start", "504-etcd"];
    assert_eq!(runs("secret", far, &busy).await, 1);
}

#[tokio::test]
async fn exec_plugin_runs_again_after_a_change_or_expiry() {
    let directory = tempfile::tempdir().unwrap();
    let runs = directory.path().join("runs");
    let script = "echo run >> \"$0\"; echo \"{\\\"status\\\": {\\\"token\\\": \\\"secret\\\", \\\"expirationTimestamp\\\": \\\"$END\\\"}}\"";
    let user = |end: &str| json!({ "exec": { "command": "sh", "args": ["-c", script, runs], "env": [{ "name": "END", "value": end }] } });
    let cluster = json!({ "server": "https://10.0.0.2" });
    let path = write(directory.path(), &cluster, &user("2999-01-01T00:00:00Z"));
    let cache = CredentialCache::new(ApiAccess::Kubeconfig(path));
    let runs = async || {
        let credentials = cache.current().await.unwrap();
        cache.discard_failed(&credentials, false).await;
        fs::read_to_string(&runs).unwrap().lines().count()
    };
    assert_eq!((runs().await, runs().await), (1, 1));
    write(directory.path(), &cluster, &user("2001-01-01T00:00:00Z"));
    assert_eq!((runs().await, runs().await), (2, 3));
}

#[tokio::test(start_paused = true)]
async fn hanging_exec_plugin_times_out() {
    let directory = tempfile::tempdir().unwrap();
    let user = json!({ "exec": { "command": "sleep", "args": ["3600"] } });
    let path = write(directory.path(), &json!({}), &user);
    let error = read(&path).await.err().unwrap();
    let reason = "exec: the program did not finish within 30s and was killed";
    assert!(error.ends_with(reason), "{error}");
}

#[tokio::test]
async fn server_without_scheme_uses_tls_if_configured() {
    let directory = tempfile::tempdir().unwrap();
    let port = serve("secret", true).await;
    let server = format!("127.0.0.1:{port}");
    // Programs wrap long lines.
    let mut authority = BASE64.encode(pem("CERTIFICATE", ROOT).as_bytes());
    authority.insert(76, '\n');
    let cluster = json!({ "server": server, "certificate-authority-data": authority });
    let path = write(directory.path(), &cluster, &json!({ "token": "secret" }));
    assert_eq!(list(&path).await, Ok(0));
    let path = write(directory.path(), &json!({ "server": server }), &json!({}));
    let credentials = read(&path).await.unwrap();
    assert_eq!(credentials.server.to_string(), server);
    assert!(credentials.tls.is_none());
}

#[tokio::test]
async fn token_file_wins_over_token() {
    let directory = tempfile::tempdir().unwrap();
    let port = serve("new", false).await;
    let cluster = json!({ "server": format!("http://127.0.0.1:{port}") });
    let user = json!({ "token": "old", "tokenFile": "token" });
    let path = write(directory.path(), &cluster, &user);
    // The file is missing.
    let error = list(&path).await.unwrap_err();
    assert!(error.contains("HTTP status 401: Unauthorized"), "{error}");
    // It has no token.
    fs::write(directory.path().join("token"), "\n").unwrap();
    let credentials = read(&path).await.unwrap();
    assert_eq!(credentials.headers["authorization"], "Bearer old");
    fs::write(directory.path().join("token"), "new").unwrap();
    assert_eq!(list(&path).await, Ok(0));
}

#[tokio::test]
async fn server_certificate_with_preamble_is_accepted_as_ca() {
    let directory = tempfile::tempdir().unwrap();
    let port = Server::new("").start(true).await;
    let server = format!("https://127.0.0.1:{port}");
    let cluster = json!({ "server": server, "certificate-authority": "ca.pem" });
    let path = write(directory.path(), &cluster, &json!({}));
    let name = b"friendlyName: Schl\xfcssel\n";
    let pem = pem("CERTIFICATE", CERTIFICATE);
    let content = [name, pem.as_bytes()].concat();
    fs::write(directory.path().join("ca.pem"), content).unwrap();
    assert_eq!(list(&path).await, Ok(0));
}

#[tokio::test]
async fn sends_basic_auth_and_impersonation_headers() {
    let directory = tempfile::tempdir().unwrap();
    let user = json!({ "username": "a", "password": "b", "as": "c", "as-groups": ["d", "e"] });
    let cluster = json!({ "server": "http://[::1]/x/" });
    let path = write(directory.path(), &cluster, &user);
    let credentials = read(&path).await.unwrap();
    let headers = credentials.headers.iter();
    let headers = headers.map(|(name, value)| (name.as_str(), value.to_str().unwrap()));
    let wanted = [
        ("authorization", "Basic YTpi"),
        ("impersonate-user", "c"),
        ("impersonate-group", "d"),
        ("impersonate-group", "e"),
    ];
    assert_eq!(Vec::from_iter(headers), wanted);
    assert_eq!(credentials.server.to_string(), "[::1]:80");
    assert_eq!(credentials.path, "/x");
}

#[tokio::test]
async fn errors_name_file_and_key_without_secrets() {
    let directory = tempfile::tempdir().unwrap();
    let server = json!({ "server": "https://127.0.0.1" });
    let sh = |script: &str| json!({ "exec": { "command": "sh", "args": ["-c", script] } });
    let certificate = BASE64.encode(pem("CERTIFICATE", CERTIFICATE).as_bytes());
    let clusters = [
        (json!({}), "server: it is not set"),
        (
            json!({ "certificate-authority": "ca.pem" }),
            "certificate-authority: ",
        ),
        (
            json!({ "server": "https://a", "certificate-authority-data": "c2VjcmV0" }),
            "certificate-authority: no certificate in it",
        ),
        (
            json!({ "server": "https://a", "proxy-url": "http://b" }),
            "proxy-url is not supported",
        ),
        (
            json!({ "server": "ftp://a" }),
            "server: it is not an https or http URL",
        ),
    ];
    let users = [
        (json!({ "tokenFile": "none" }), "tokenFile: "),
        (
            json!({ "tokenFile": "/dev/null" }),
            "tokenFile: the token is empty",
        ),
        (
            json!({ "token": "secret\nsecret" }),
            "token contains more than one token",
        ),
        (
            json!({ "client-certificate-data": certificate }),
            "client-key: ",
        ),
        (
            json!({ "client-certificate-data": certificate, "client-key-data": "c2VjcmV0" }),
            "client-key: no private key in it",
        ),
        (
            json!({ "client-key-data": "%secret" }),
            "client-key-data: it is not base64",
        ),
        (
            json!({ "exec": "secret" }),
            "users[0].user.exec: invalid type",
        ),
        (
            json!({ "exec": { "command": "/none" } }),
            "exec: the program cannot be run: ",
        ),
        (
            sh("echo secret; echo why >&2; exit 3"),
            "exec: the program failed with exit status: 3: why",
        ),
        (
            sh("echo secret"),
            "exec: the program printed no valid ExecCredential: ",
        ),
        (
            json!({ "auth-provider": { "name": "gcp" } }),
            "auth-provider is not supported",
        ),
    ];
    let clusters = clusters.map(|(cluster, reason)| (cluster, json!({}), reason));
    let users = users.map(|(user, reason)| (server.clone(), user, reason));
    for (cluster, user, reason) in clusters.into_iter().chain(users) {
        let path = write(directory.path(), &cluster, &user);
        let error = read(&path).await.err().unwrap();
        let reason = format!("{}: {reason}", path.display());
        assert!(error.starts_with(&reason), "{error}, not {reason}");
        assert!(!error.contains("secret"), "{error}");
    }
    let path = write(directory.path(), &server, &json!({}));
    let text = fs::read_to_string(&path).unwrap();
    fs::write(&path, text.replace(r#""user":"u""#, r#""user":"v""#)).unwrap();
    let error = read(&path).await.err().unwrap();
    assert!(
        error.ends_with("users: the entry for the current context is missing"),
        "{error}"
    );
    // The path leads to a token file by mistake.
    let path = directory.path().join("config");
    fs::write(&path, "secret").unwrap();
    let error = read(&path).await.err().unwrap();
    assert!(
        error.contains("invalid type") && !error.contains("secret"),
        "{error}"
    );
}

#[test]
fn syntax_errors_have_a_position_and_no_content() {
    let text = "\
current-context: secret
users:
- name: secret
  user:
    token: secret
    exec: { command: secret, args: [secret] }
clusters:
- name: 'secret'
  cluster:
    server: \"secret\"
";
    assert!(parse::<KubeconfigFile>(text.as_bytes()).is_ok());
    for (at, _) in text.char_indices() {
        let (before, after) = text.split_at(at);
        for inserted in [
            "\"", "'", "\t", "{", "]", ": ", "- ", "@", "*", "!", "%", "&", "\u{1b}",
        ] {
            let broken = format!("{before}{inserted}{after}");
            let Err(error) = parse::<KubeconfigFile>(broken.as_bytes()) else {
                continue;
            };
            assert!(!error.contains("secret"), "{error}\n{broken}");
            let (_, place) = error.split_once(" at line ").expect(&error);
            let (line, rest) = place.split_once(" column ").expect(&error);
            let column = rest.split(',').next().unwrap_or_default();
            assert!(line.parse::<usize>().is_ok(), "{error}");
            assert!(column.parse::<usize>().is_ok(), "{error}");
        }
    }
    for (broken, place) in [
        ("@secret", "line 1 column 1"),
        ("secret", "line 1 column 1"),
        ("users:\n- name: se\u{1b}cret\n", "line 2 column 11"),
        ("users:\n- name: \u{fc}\u{1b}\n", "line 2 column 10"),
        ("users:\n- name: a\n\tuser: secret\n", "line 3 column 1"),
    ] {
        let error = parse::<KubeconfigFile>(broken.as_bytes()).err().unwrap();
        assert!(
            error.contains(place) && !error.contains("secret"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn invisible_characters_are_refused_with_their_position() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("config");
    fs::write(&path, "current-context: main\n\u{a0}users: []\n").unwrap();
    let error = read(&path).await.err().unwrap();
    let expected = "config: line 2: character 1 is invisible (U+00A0)";
    assert!(error.ends_with(expected), "{error}");
}
