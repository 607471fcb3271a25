//! The cost of sticky routes with 100 instances, against the same route without the label.
//!
//! All routes get the same requests: those of many users behind a reverse proxy, with the header fields of a browser.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use blackbox::{Agent, AgentBuilder, Host, Lab, PROXY_IP, eventually, sidecar, usage};

use crate::{
    rounds::{self, Figures, Rounds, SMALL},
    ways::{self, Way},
};

const INSTANCES: u8 = 100;
const USERS: usize = 10_000;
/// Names of the routes, with the value of their label. Users return the proxy's cookie only to the second one.
const ROUTES: [(&str, Option<&str>); 6] = [
    ("no label", None),
    ("cookie", Some("cookie")),
    ("cookie, set in each response", Some("cookie")),
    ("cookie:id", Some("cookie:id")),
    ("header:X-User", Some("header:X-User")),
    ("client", Some("client")),
];
const FIRST_PORT: u16 = 9100;
const ROUTED: Duration = Duration::from_secs(30);
/// `USERS` and `COOKIES` are defined before it.
const SCRIPT: &str = r#"
local requests = {}
function init()
  for user = 1, USERS do
    requests[user] = table.concat({
      "GET / HTTP/1.1",
      "Host: shop.example",
      "User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0",
      "Accept: text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
      "Accept-Encoding: gzip, deflate, br, zstd",
      "Accept-Language: en-US,en;q=0.5",
      "Cookie: theme=dark; id=" .. user .. "; " .. COOKIES[user % #COOKIES + 1],
      "X-Forwarded-For: 10.9." .. math.floor(user / 256) .. "." .. user % 256,
      "X-Forwarded-Proto: https",
      "X-User: " .. user,
      "\r\n",
    }, "\r\n")
  end
end
function request()
  return requests[math.random(USERS)]
end
"#;

pub(crate) fn run() {
    let lab = Lab::alone(&["plain", "before"]);
    let backends = [0, 1].map(|host| ways::backend(&lab, host));
    let backends = backends.each_ref().map(|backend| backend.pid());
    let (_agent, mut ways) = serve(&lab, 0, &sidecar(), &ROUTES);
    let before = std::env::var_os("SIDECAR_BIN_BEFORE").map(PathBuf::from);
    let before = before.map(|program| serve(&lab, 1, &program, &ROUTES[..1]));
    ways.extend(before.iter().map(|(_, ways)| ways[0].clone()));

    let script = lab.dir().join("users.lua");
    let cookies = Vec::from_iter(cookies(lab.host(0), &ways[1])).join("', '");
    fs::write(
        &script,
        format!("USERS = {USERS}\nCOOKIES = {{ '{cookies}' }}{SCRIPT}"),
    )
    .unwrap();
    let rounds = Rounds::new(&lab, &backends, "PROXIES").with_script(&script);
    let taken = rounds.run(&ways, SMALL);

    let plain = Figures::median(&taken[0]).proxy.unwrap();
    println!(
        "\nWithout the label, a request takes {:.1} µs of the proxy's CPU time.",
        plain * 1e6
    );
    println!(
        "\n| Sticky, {INSTANCES} instances | CPU time of a request, against no label |\n|---|---|"
    );
    for ((name, _), rounds) in ROUTES.iter().zip(&taken).skip(1) {
        println!("| {name} | {} |", ratio(rounds, &taken[0]));
    }
    if let Some(before) = taken.get(ROUTES.len()) {
        println!(
            "| no label, against the build before | {} |",
            ratio(&taken[0], before)
        );
    }
}

/// Starts an agent with these routes.
fn serve(
    lab: &Lab,
    host: usize,
    program: &Path,
    routes: &[(&'static str, Option<&str>)],
) -> (Agent, Vec<Way>) {
    let mut services = Vec::new();
    for ((_, label), port) in routes.iter().zip(FIRST_PORT..) {
        for number in 1..=INSTANCES {
            let mut target = ways::target(&format!("web{port}"), "http", port);
            if let Some(label) = *label {
                target["Service"]["Sticky"] = label.into();
            }
            target["Service"]["Ports"][0]["IP"] = format!("127.0.1.{number}").into();
            services.push(target);
        }
    }
    let agent = AgentBuilder::new(lab, host)
        .program(program)
        .without("SIDECAR_SEEDS")
        .env("SIDECAR_PROXY_THREADS", "1")
        .services(&services)
        .start();
    let ways = Vec::from_iter(routes.iter().zip(FIRST_PORT..).map(|((name, _), port)| {
        let at = (PROXY_IP, port).into();
        ways::serves(lab.host(host), at);
        Way {
            name,
            host,
            at,
            proxies: vec![ways::worker(lab.host(host))],
        }
    }));
    usage::pin(ways[0].proxies[0], 0);
    (agent, ways)
}

/// Returns the proxy's cookie for each instance.
fn cookies(host: &Host, way: &Way) -> BTreeSet<String> {
    let mut cookies = BTreeSet::new();
    eventually("each instance has set its cookie", ROUTED, || {
        for _ in 0..INSTANCES {
            let response = host.get(way.at, "/").unwrap();
            let (cookie, _) = response
                .header("set-cookie")
                .unwrap()
                .split_once(';')
                .unwrap();
            cookies.insert(cookie.to_owned());
        }
        let is_complete = cookies.len() == usize::from(INSTANCES);
        is_complete
            .then_some(())
            .ok_or_else(|| format!("{} cookies", cookies.len()))
    });
    cookies
}

/// Formats the median of the rounds' ratios of CPU time, with the least and the largest.
fn ratio(one: &[Figures], other: &[Figures]) -> String {
    let pairs = one.iter().zip(other);
    let mut ratios =
        Vec::from_iter(pairs.filter_map(|(one, other)| Some(one.proxy? / other.proxy?)));
    ratios.sort_by(f64::total_cmp);
    rounds::with_spread(Some(ratios[ratios.len() / 2]), &ratios, 2)
}
