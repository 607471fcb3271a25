//! Real reverse proxies in another project reach a service after every kind of deploy.

use std::fmt::Write as _;

use blackbox::{Image, WAIT_TIMEOUT, eventually, require};

use super::*;

/// Number of locations of the nginx with a resolver. Each has its own cache, which is filled at another moment of a deploy.
const CACHES: usize = 1500;
/// The name of each caller's container, and its `http` block if it is an nginx.
const CALLERS: [(&str, &str); 5] = [
    (
        "nginx-once",
        "server { location / { proxy_pass http://web/; } }",
    ),
    ("nginx-resolver", ""),
    (
        "nginx-valid-10s",
        "resolver 127.0.0.11 valid=10s ipv6=off; server { set $app web; location / { proxy_pass http://$app/; } }",
    ),
    (
        "container-name",
        "resolver 127.0.0.11 valid=1s ipv6=off; server { set $app shop-web-1; location / { proxy_pass http://$app/; } }",
    ),
    ("caddy", ""),
];

fn start_callers(lab: &Lab, daemon: &DockerDaemon, host: &ProjectDirectory<'_>) {
    let mut locations = String::new();
    for number in 0..CACHES {
        let _ = writeln!(
            locations,
            "location = /{number} {{ resolver 127.0.0.11 ipv6=off; proxy_pass http://$app/; }}"
        );
    }
    let with_caches = format!("server {{ set $app web; {locations} }}");
    let group = lab.write("group", "root:x:0:\n");
    let passwd = lab.write("passwd", "root:x:0:0::/:/bin/sh\n");
    let (nginx, caddy) = (require("nginx"), require("caddy"));
    let files = [
        (&*nginx, "nginx"),
        (&*caddy, "caddy"),
        (&*group, "etc/group"),
        (&*passwd, "etc/passwd"),
    ];
    daemon.import(&Image::from_files(lab, &files), "proxies:1", &[]);
    for (name, http) in CALLERS {
        let http = if http.is_empty() { &with_caches } else { http };
        host.write(
            name,
            &format!(
                "user root; daemon off; pid /pid; events {{ worker_connections 8192; }}
                 http {{ access_log off; {http} }}"
            ),
        );
        let command = match name {
            "caddy" => "/caddy reverse-proxy --from :80 --to web:80",
            _ => "/nginx -e stderr -c /site.conf",
        };
        host.run(&format!(
            "docker run -d --name {name} --network edge --stop-signal KILL --ulimit nofile=8192 --tmpfs /var/lib/nginx \
             -v $PWD/{name}:/site.conf:ro proxies:1 {command}"
        ));
    }
}

fn address_of(host: &ProjectDirectory<'_>, container: &str) -> String {
    host.run(&format!(
        "docker inspect -f '{{{{.NetworkSettings.Networks.edge.IPAddress}}}}' {container}"
    ))
}

/// Runs `up`, while a visitor uses each caller, and a further cache every time.
fn up_with_visitor(checkout: &ProjectDirectory<'_>, host: &ProjectDirectory<'_>) -> String {
    let urls = CALLERS.map(|(name, _)| format!("http://{}/$cache", address_of(host, name)));
    host.run("rm -f over");
    thread::scope(|scope| {
        scope.spawn(|| {
            host.run(&format!(
                "until [ -e over ]; do
                   cache=$(($(cat caches) + 1)); echo $cache > caches
                   curl -sZ --parallel-immediate -m 0.5 {} > /dev/null 2>&1 & sleep 0.4
                 done; wait",
                urls.join(" ")
            ))
        });
        let output = checkout.run("sidecar up --watch 1s || echo code $?");
        host.write("over", "");
        output
    })
}

/// Returns the callers that do not serve this version.
fn broken_callers(host: &ProjectDirectory<'_>, version: &str) -> Vec<&'static str> {
    let last_cache: usize = host.run("cat caches").parse().unwrap();
    let serves = |name: &str| {
        // nginx takes turns among the addresses that it has cached.
        let (path, count) = match name {
            "nginx-resolver" => (format!("[0-{last_cache}]"), 2 * (last_cache + 1)),
            _ => (String::new(), 2),
        };
        let url = format!("http://{}/{path}", address_of(host, name));
        let script = format!("curl -sf --fail-early -m 2.5 '{url}' '{url}' | grep -cx {version}");
        host.try_run(&script) == Ok(count.to_string())
    };
    // A cache of ten seconds may hold that a name was unknown.
    let recovers = |name: &str| {
        let began = std::time::Instant::now();
        eventually(name, WAIT_TIMEOUT * 2, || match serves(name) {
            false if began.elapsed() < WAIT_TIMEOUT => Err("it does not serve".to_owned()),
            verdict => Ok(verdict),
        })
    };
    let names = CALLERS.into_iter().map(|(name, _)| name);
    names.filter(|name| !recovers(name)).collect()
}

#[test]
fn proxies_of_another_project_recover_from_good_failed_and_repeated_deploys_and_from_a_crash() {
    on_hosts(|lab, checkout, [host], [daemon]| {
        let write = |version: &str| {
            let script = match version {
                "broken" => "/bin/busybox sleep 1; exit 1".to_owned(),
                _ => {
                    format!("echo {version} > /www/index.html; exec /bin/busybox httpd -f -h /www")
                }
            };
            checkout.write(
                "compose.yaml",
                &format!(
                    "networks: {{edge: {{external: true}}}}
services:
  web: {{image: {IMAGE}, stop_signal: SIGKILL, expose: [80], networks: [edge], command: [/bin/sh, -c, '{script}']}}"
                ),
            );
        };
        host.run("docker network create edge; echo 0 > caches");
        daemon.run("early", "--network edge");
        write("first");
        checkout.run(UP);
        start_callers(lab, daemon, host);
        // Docker would prefer this lower address.
        host.run("docker rm -f early");
        assert_eq!(broken_callers(host, "first"), [""; 0]);

        let members = || host.run("docker ps -aq -f network=edge").lines().count();
        let mut table = Vec::new();
        let mut counts = Vec::new();
        for (situation, versions, serving) in [
            ("a good deploy", &["second"][..], "second"),
            ("a failed deploy", &["broken"], "second"),
            ("two in a row", &["third", "fourth"], "fourth"),
            ("a deploy after a crash", &["fifth"], "fifth"),
        ] {
            if situation.ends_with("crash") {
                host.run("docker kill $(docker ps -qf label=com.docker.compose.service=web)");
            }
            for version in versions {
                write(version);
                let output = match situation.ends_with("crash") {
                    true => checkout.run(UP),
                    false => up_with_visitor(checkout, host),
                };
                let end = if *version == "broken" {
                    "code 6"
                } else {
                    "Deployed"
                };
                assert_says(&output, &[end]);
            }
            let broken = broken_callers(host, serving);
            table.extend(
                broken
                    .iter()
                    .map(|caller| format!("{caller} after {situation}")),
            );
            counts.push(members());
        }
        assert_eq!(table, [""; 0]);
        assert_eq!(
            counts, [counts[0]; 4],
            "repeated deploys take more addresses"
        );
        checkout.run("sidecar down");
        assert_eq!(members(), CALLERS.len());
    });
}

#[test]
fn proxy_that_is_trusted_by_name_causes_a_warning_until_the_calls_are_direct() {
    on_hosts(|_, checkout, [host], _| {
        checkout.write(
            "compose.yaml",
            &format!(
                "x-app: &app {{image: {IMAGE}, stop_signal: SIGKILL}}
services:
  proxy: {{<<: *app, command: [/bin/busybox, sleep, '9999']}}
  web:
    <<: *app
    expose: [80]
    environment: {{TRUSTED_PROXIES: '127.0.0.1,proxy'}}
    command: [/bin/busybox, nc, -ll, -p, '80', -e, /bin/busybox, netstat, -tn]"
            ),
        );
        let hosts = "hosts: {one: [web, proxy]}";
        checkout.write("sidecar.yaml", hosts);
        let warning = "web trusts proxy by name in TRUSTED_PROXIES";
        assert_says(&checkout.run(UP), &[warning, "`direct: true` for each"]);
        assert!(!checkout.run(UP).contains(warning));

        let direct = "services: {web: {direct: true}, proxy: {direct: true}}";
        checkout.write("sidecar.yaml", &format!("{hosts}\n{direct}"));
        assert!(!checkout.run(UP).contains(warning));
        let lookup = "/bin/busybox nslookup -type=a proxy. | /bin/busybox grep \"^Address: \"";
        let trusted = in_web(checkout, lookup).replace("Address: ", "");
        let connections = host.run(
            "docker exec $(docker ps -qf label=com.docker.compose.service=proxy) /bin/busybox nc web 80",
        );
        assert_says(&connections, &[&format!("{trusted}:")]);
    });
}
