//! The same outages in a Compose project whose `web` calls all other services by name, and the page of that project.

use blackbox::{IMAGE, ProjectDirectory};

use super::*;
use crate::{
    guests::connect,
    keys::{
        invitations::{invite, operate},
        join_token::{join_token, private},
    },
    page::appearance::assert_readable,
};

/// The hosts with a daemon, and their services. The outages of single services share one.
const CHOICES: [(&str, &str); 5] = [
    (DESK, "web"),
    ("h-apps", "orders basket mailer"),
    ("h-dark", "payments"),
    ("h-remote", "search"),
    ("h-silent", "stock"),
];

/// A server whose path `/cgi-bin/call` hangs or fails while a file says so. Its check goes on passing.
const SERVER: &str = r"
        busybox mkdir /www/cgi-bin
        busybox printf '%s\n' '#!/bin/sh' '[ -e /hang ] && busybox sleep 8' '[ -e /fail ] && echo Status: 503' echo 'echo ok' > /www/cgi-bin/call
        busybox chmod +x /www/cgi-bin/call
        busybox mkfifo /exit; busybox httpd -p 80 -h /www; read code <> /exit; exit $$code";

fn compose_file() -> String {
    format!(
        "x-server: &server
    image: {IMAGE}
    stop_signal: SIGKILL
    expose: ['80']
    command:
      - /bin/sh
      - -c
      - |{SERVER}
services:
  web: *server
  orders: {{ <<: *server, labels: [ProxyMode=http] }}
  basket: {{ <<: *server, labels: [ProxyMode=http] }}
  mailer: *server
  payments: {{ <<: *server, volumes: [/data] }}
  search: *server
  stock: *server
"
    )
}

/// Returns the number of the host that runs a service.
fn host_with(service: &str) -> usize {
    let mut choices = CHOICES.iter();
    let host = choices.position(|(_, services)| services.contains(service));
    host.expect("a service of the project")
}

impl Desk {
    /// The last host of its lab has no agent.
    fn with_project() -> Self {
        let names = CHOICES.map(|(host, _)| host);
        let lab = Lab::new(&[&names[..], &["laptop"]].concat());
        let token = join_token(&lab, lab.host(0), "").token();
        let start = |host| DockerDaemon::start(&lab, lab.host(host), PAGE);
        let daemons = Vec::from_iter((0..names.len()).map(start));
        let agents = Vec::from_iter(daemons.iter().enumerate().map(|(host, daemon)| {
            let agent = private(&lab, host, &token).env("SIDECAR_DISCOVERY", "docker");
            agent.env("DOCKER_URL", &daemon.url()).start()
        }));
        on_all("the cluster has formed", &agents, |agent| {
            agent.expect_members(&names)?;
            agent.expect_ready()
        });
        for (host, (name, services)) in CHOICES.into_iter().enumerate().rev() {
            let project = ProjectDirectory::new(&lab, host, &daemons[host], "shop");
            project.write("compose.yaml", &compose_file());
            // Only `web` calls others, so only its host needs the stand-ins.
            let options = if name == DESK {
                String::new()
            } else {
                format!("--no-deps {services}")
            };
            project.run(&format!(
                "sidecar compose {services} && docker compose up -d {options}"
            ));
        }
        for (_, _, service) in OUTAGES {
            let url = format!("http://{service}/cgi-bin/call");
            eventually("the service is routed", RENDERED, || {
                let explanation = run(lab.host(0), &format!("explain shop/{service}"));
                ensure(explanation.code == Some(0), explanation)
            });
            daemons[0].cli(&format!(
                "exec -d shop-web-1 /bin/sh -c 'while busybox sleep 1; do busybox timeout 5 busybox wget -qO- {url} & done'"
            ));
        }
        Self::watch(lab, agents, Vec::new(), daemons)
    }

    fn stage_in_project(&mut self, outage: Outage, service: &str) {
        let host = host_with(service);
        let script = match outage {
            Outage::Hang => "echo > /hang",
            Outage::FailingCalls => "echo > /fail",
            Outage::Crash => "echo 3 > /exit",
            _ => return self.lose_host(outage, host),
        };
        self.daemons[host].cli(&format!("exec -d shop-{service}-1 /bin/sh -c '{script}'"));
    }
}

#[test]
fn every_view_shows_each_of_six_outages_of_a_project() {
    let mut desk = Desk::with_project();
    page_shows_the_project(&desk.site);
    page_tells_guests_from_invitations(&desk.site);

    desk.site.open("#overview");
    let outages = OUTAGES.map(|(outage, _, service)| {
        let (host, _) = CHOICES[host_with(service)];
        (outage, host, format!("shop/{service}"))
    });
    desk.expect_outages(&outages, |desk, outage, service| {
        desk.stage_in_project(outage, service.trim_start_matches("shop/"));
    });

    let fixture = &desk.site;
    fixture.until_eq("text('.verdict')", "4 services down");
    fixture.open("#map?window=10s");
    // Refused clients are counted without their names, so the line of `web` stays an earlier one.
    fixture.until("all('.call[data-to=\"service:shop/payments\"] text').some(label => label.textContent === 'earlier')");
    fixture.until_eq(
        "all('.node.failing').map(node => node.querySelector('.name').textContent + ' ' + node.querySelector('.facts').textContent).join()",
        "basket calls fail,mailer down,orders calls fail,payments down,search down,stock down",
    );
    fixture.open("#services?open=shop/mailer");
    fixture.until("text('[data-key=\"shop/mailer\"] .cause').includes('exited with code 3')");
    let is_clipped =
        "all('#services .head .errors').some(cell => cell.scrollWidth > cell.clientWidth)";
    fixture.until("text('[data-key=\"shop/basket\"] .errors') !== '–'");
    assert_eq!(fixture.eval(is_clipped), false);

    fixture.open("#hosts");
    operate(&fixture.lab, 0, "expel h-dark");
    fixture.until("visibleText('.admissions').includes('h-dark')");
    fixture.until_eq("text('#tabs a[href^=\"#hosts\"] b')", "4");

    // A service that was stopped is down while its project runs.
    fixture.open("#overview");
    desk.daemons[host_with("basket")].cli("rm -f shop-basket-1");
    let sign = ("page", vec!["shop/basket", "is down", "stopped or removed"]);
    eventually("the stopped service is visible", RENDERED, || {
        desk.expect(&sign, "", true)
    });
    fixture.open("#changes");
    fixture.until("visibleText('#changes .timeline').includes('Gone')");
    assert_eq!(fixture.eval("/tombstone/i.test(text('main'))"), false);
    fixture.assert_no_errors();
}

fn page_shows_the_project(fixture: &WebUiFixture) {
    fixture.open("#services?open=shop/payments&open=shop/orders");
    let payments = |part: &str| format!("text('#services [data-key=\"shop/payments\"] {part}')");
    fixture.until_eq(&payments(".home"), "home: h-dark");
    fixture.until_eq(&payments(".hosts-of"), "h-dark");
    fixture.until_eq(&payments(".errors"), "none seen");
    fixture.until_eq(
        "all('#services .notes code').map(command => command.textContent)",
        ["--http payments"],
    );
    assert_readable(fixture, || {});

    fixture.open("#routes");
    let route = |part: &str| format!("text('#routes [data-key=\"80 shop/payments\"] {part}')");
    fixture.until_eq(&route(".of-port"), "payments:80");
    fixture.until(&format!("parseFloat({}) > 0", route(".of-rate")));
    assert_eq!(fixture.eval("text('#routes').includes('192.168.')"), false);
}

fn page_tells_guests_from_invitations(fixture: &WebUiFixture) {
    let lab = &fixture.lab;
    invite(lab, 0, "--guest --name unused");
    let line = invite(lab, 0, "--guest --name ana --only shop");
    let _guest = connect(lab, &line, "8080:shop/search:80");
    fixture.open("#hosts");
    let states = "all('.admissions tbody tr').map(row => row.cells[0].textContent + ' ' + row.cells[1].textContent)";
    fixture.until(&format!(
        "/guest-ana connected to .*guest-unused invited/.test({states}.sort().join())"
    ));
    eventually("the guest calls a service", RENDERED, || {
        let laptop = lab.host(CHOICES.len());
        let response = laptop.get(([127, 0, 0, 1], 8080).into(), "/");
        response.map_err(|error| error.to_string())
    });

    fixture.open("#map?window=10m");
    fixture.until_eq("text('.node[data-kind=guest] .facts')", "guest");
    let boxed = "all('.node').filter(node => {
        const [box, own] = [one('[data-project=shop] rect'), node].map(it => it.getBoundingClientRect());
        return own.left > box.left && own.right < box.right && own.top > box.top && own.bottom < box.bottom;
    }).map(node => node.querySelector('.name').textContent).join()";
    fixture.until_eq(boxed, "basket,mailer,orders,payments,search,stock,web");
}
