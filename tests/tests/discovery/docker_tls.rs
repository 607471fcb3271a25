//! Docker daemons over TCP, with and without TLS, configured by the variables of the Docker CLI.

use blackbox::{DockerDaemon, Identity, Lab, Relay, Status, eventually};

use crate::fixtures::{
    check::WAIT_TIMEOUT,
    docker::{PAGE, WEB},
    source::{has_parts, local_status, with_variables},
};

const TLS_URL: &str = "tcp://10.88.0.1:2376";
/// Creates the files of a client in the directory `$0`, beside those of an [`Identity`].
const CLIENT_FILES: &str = "cd \"$0\" && cp ca.crt ca.pem && openssl req -x509 -days 2 -CA ca.crt -CAkey ca.key \
    -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=agent -keyout key.pem -out cert.pem \
    -addext extendedKeyUsage=clientAuth -addext basicConstraints=critical,CA:FALSE";

/// The same with a certificate of X.509 version 1, in the directory `v1`. OpenSSL 3.2 and later need an option for that.
const CLIENT_FILES_V1: &str = "cd \"$0\" && mkdir v1 && cp ca.crt v1/ca.pem && \
    openssl req -x509 -config /dev/null $(openssl req -help 2>&1 | grep -o -e -x509v1 | head -n 1) -days 2 \
    -CA ca.crt -CAkey ca.key -newkey rsa:2048 -nodes -subj /CN=agent -keyout v1/key.pem -out v1/cert.pem && \
    openssl x509 -in v1/cert.pem -noout -text | grep -q 'Version: 1' && cp -r v1 mixed && cp key.pem mixed";

#[test]
fn reaches_the_engine_by_socket_tcp_and_tls() {
    let lab = Lab::new(&["dock"]);
    let (host, directory) = (lab.host(0), lab.dir().display().to_string());
    Identity::generate(lab.dir(), "10.88.0.1");
    host.output(&["sh", "-c", CLIENT_FILES, &directory]);
    host.output(&["sh", "-c", CLIENT_FILES_V1, &directory]);
    let [version_1, mixed] = ["v1", "mixed"].map(|name| format!("{directory}/{name}"));
    // The daemon runs in the lab's directory.
    let files = "--tlscacert=ca.crt --tlscert=server.crt --tlskey=server.key".split(' ');
    let options = Vec::from_iter(files.chain(["--tlsverify", "--host", TLS_URL]));
    let daemon = DockerDaemon::start_with(&lab, host, PAGE, &options);
    // The plain port is a relay, because a daemon uses TLS on all of its TCP ports or on none.
    Relay::start(
        host,
        (host.ip, 2375).into(),
        &daemon.socket().display().to_string(),
    );
    daemon.run("web", WEB);
    let start = |url: &str, variables: &[(&str, &str)]| {
        let agent = daemon.agent(&lab, 0).env("SIDECAR_PROXY", "none");
        with_variables(agent.env("DOCKER_URL", url), variables).start()
    };

    let verify = ("DOCKER_TLS_VERIFY", "1");
    let certificates = ("DOCKER_CERT_PATH", directory.as_str());
    for (url, variables) in [
        (daemon.url().as_str(), &[][..]),
        ("tcp://10.88.0.1:2375", &[]),
        ("", &[("DOCKER_HOST", TLS_URL), verify, certificates]),
        ("https://10.88.0.1:2376", &[certificates]),
        (TLS_URL, &[("DOCKER_CERT_PATH", &version_1)]),
    ] {
        let agent = start(url, variables);
        eventually(
            &format!("{url:?} leads to the container"),
            WAIT_TIMEOUT,
            || agent.expect_instances("web", &[("dock", Status::Alive)]),
        );
    }
    for (variables, reason) in [
        (&[][..], "unreachable … DOCKER_TLS_VERIFY"),
        (&[verify], "unreachable … ca.pem: there is no such file"),
        (
            &[("DOCKER_CERT_PATH", &mixed)],
            "cert.pem with … key.pem: the private key does not match the certificate",
        ),
    ] {
        let agent = start(TLS_URL, variables);
        eventually("the reason is shown", WAIT_TIMEOUT, || {
            has_parts(local_status(&agent), reason)
        });
    }
}
