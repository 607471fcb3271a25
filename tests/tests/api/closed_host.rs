//! The readers of a closed host, and the visitors of a reverse proxy. The rules have their cases in the crate `api`.

use std::net::{Ipv4Addr, SocketAddr};

use blackbox::{API_PORT, AgentBuilder, Haproxy, Host, Lab, Request};
use serde_json::json;

use crate::{
    fixtures::{
        check::{equals, wait},
        cluster::{assert_contains, own_id, run, service},
        plane::container,
    },
    keys::{
        invitations::await_members,
        join_token::{join_token, private},
    },
};

const STATISTICS_PORT: u16 = 3212;
const OPEN_READS: &str = "SIDECAR_API_TOKEN_READS=false";

/// Returns the status and the body that `curl` gets. `prefix` may change its user.
fn curl(client: &Host, prefix: &str, arguments: &str) -> (u16, String) {
    let line = format!("{prefix} curl -s --noproxy '*' -w '%{{http_code}}' {arguments} || true");
    let output = client.output(&["sh", "-c", &line]);
    let (body, status) = output.trim_end().split_at(output.trim_end().len() - 3);
    (status.parse().unwrap(), body.to_owned())
}

fn assert_only_the_cluster_reads(is_classic: bool) {
    let lab = Lab::new(&["subject", "member", "stranger"]);
    let [subject, member, stranger] = [0, 1, 2].map(|number| lab.host(number));
    let (haproxy, container) = (Haproxy::new(&lab, "subject"), container(&lab));
    let line = join_token(&lab, subject, "").token();
    let builder = || {
        let agent = private(&lab, 0, &line).services(&[service("payroll", 10_000)]);
        match is_classic {
            true => haproxy.driven_by(agent),
            false => haproxy.with_ports(agent, "10000-10009"),
        }
    };
    let mut agents = [builder().start(), private(&lab, 1, &line).start()];
    await_members(&agents, &["subject", "member"]);
    let urls = [
        (API_PORT, "api/state.json"),
        (API_PORT, "metrics"),
        (STATISTICS_PORT, ";csv"),
    ];
    let urls = urls.map(|(port, path)| format!("'http://{}:{port}/{path}'", subject.ip));
    let await_status = |client: &Host, options: &str, expected: u16| {
        for url in &urls {
            wait(&format!("{} gets {expected} at {url}", client.name), || {
                equals(curl(client, "", &format!("{options} {url}")).0, expected)
            });
        }
    };
    for client in [subject, member, &container] {
        await_status(client, "", 200);
        await_status(client, "-H 'Via: 1.1 proxy'", 403);
        await_status(
            client,
            "-H 'Host: evil.example' -H 'Accept-Language: en'",
            421,
        );
    }
    for url in &urls {
        let (status, body) = curl(stranger, "", url);
        assert_eq!(status, 403, "{url}");
        assert_contains(&body, &[OPEN_READS]);
    }
    let about_stranger = format!("peer={}", stranger.ip);
    assert_eq!(agents[0].count_log_lines(&about_stranger), 1);

    agents[1].signal(rustix::process::Signal::TERM);
    await_status(member, "", 403);

    agents[0].kill();
    agents[0].set_env("SIDECAR_API_TOKEN_READS", "false");
    agents[0].restart();
    await_status(stranger, "", 200);
}

#[test]
fn only_the_cluster_reads_with_haproxy_in_runtime_mode() {
    assert_only_the_cluster_reads(false);
}

#[test]
fn only_the_cluster_reads_with_haproxy_in_classic_mode() {
    assert_only_the_cluster_reads(true);
}

#[test]
fn visitors_of_a_reverse_proxy_neither_drain_nor_read_a_password() {
    let lab = Lab::new(&["server", "visitor"]);
    let (server, visitor) = (lab.host(0), lab.host(1));
    let mut shop = service("shop", 10_000);
    shop["Check"] = json!({ "Type": "External", "Args": "env PASSWORD=of-the-check true" });
    let agent = AgentBuilder::new(&lab, 0).services(&[shop]).start();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {};", lab.dir().display()))
        .concat();
    // The first server sends HTTP/1.0. The second gives no sign, and runs as `nobody` like the first.
    let upstream = "proxy_pass http://127.0.0.1:7777;";
    let config = format!(
        "daemon off; pid {}/nginx.pid; events {{}} http {{ access_log off; {}
            server {{ listen 81; location / {{ {upstream} proxy_http_version 1.0; }} }}
            server {{ listen 82; location / {{ {upstream} proxy_http_version 1.1; }} }} }}",
        lab.dir().display(),
        temporary.replace(';', "/nginx;"),
    );
    let config = lab.write("nginx.conf", &config).display().to_string();
    let _nginx = lab.spawn(0, "nginx", &["nginx", "-e", "stderr", "-c", &config]);
    let drain = format!("/api/v2/instances/{}/drain", own_id(&agent, "shop"));
    for port in [81, 82] {
        let proxy = SocketAddr::from((server.ip, port));
        let local = wait("nginx forwards", || {
            let response = visitor.get(proxy, "/api/v2/local");
            response.map_err(|error| error.to_string())
        });
        assert!(
            local.status == 200 && !local.body.contains("of-the-check"),
            "{local:?}"
        );
        let refusal = visitor.request(proxy, &Request::post(&drain)).unwrap();
        assert_eq!(refusal.status, 403, "{refusal:?}");
        assert_contains(&refusal.body, &["SIDECAR_API_TOKEN"]);
    }
    run(server, "explain shop").assert_prints(0, &["of-the-check"]);
    // Other users of the host stay operators.
    let user = "setpriv --reuid 4711 --regid 4711 --clear-groups";
    let url = format!("-X POST http://{}:{API_PORT}{drain}", Ipv4Addr::LOCALHOST);
    assert_eq!(curl(server, user, &url).0, 202);
}
