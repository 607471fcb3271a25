//! The names of containers.

use std::cell::OnceCell;

use blackbox::{AgentBuilder, DockerDaemon, PROXY_IP, Traffic};

use super::{WebUiFixture, appearance::assert_readable};

const LABELS: &str = "-P -l ServiceName=cart -l ServicePort_80=9600 -l HealthCheck=Tcp";

#[test]
fn instances_of_another_host_have_the_names_of_their_containers() {
    let daemon = OnceCell::new();
    let fixture = WebUiFixture::start(2, |lab, host| match host {
        0 => AgentBuilder::new(lab, host),
        _ => daemon
            .get_or_init(|| DockerDaemon::start(lab, lab.host(host), "page"))
            .agent(lab, host),
    });
    let daemon = daemon.into_inner().expect("the site has started it");
    fixture.open("#services?open=cart");
    let blue = daemon.run("cart-blue", LABELS);
    daemon.run("cart-green", LABELS);
    let id = &blue[..12];
    let await_names = |cells: &str, names: &[&str]| {
        let texts = format!("[...new Set(all('{cells}').map(cell => cell.textContent))].sort()");
        fixture.until_eq(&texts, names);
    };
    let both = ["cart-blue", "cart-green"];
    await_names(".instances .id", &both);
    fixture.until(&format!("visibleText('.instances').includes('{id}')"));
    let _client = Traffic::start(fixture.lab.host(0), (PROXY_IP, 9600).into(), 10);
    await_names(".breakdown .mono", &both);
    assert_readable(&fixture, || {});

    for filter in ["blue", "id%3Acart-blue", id] {
        fixture.open("#services?open=cart");
        await_names(".instances .id", &both);
        fixture.open(&format!("#services?q={filter}"));
        await_names(".instances .id", &both[..1]);
    }
    fixture.open("#routes?q=blue&open=9600");
    await_names(".endpoints [data-label=Instance]", &both);

    // A removed container keeps its name, even if another one takes it.
    daemon.cli("rm -f cart-blue");
    daemon.run("cart-blue", LABELS);
    fixture.open(&format!("#changes?q={id}"));
    fixture.browser.reload();
    fixture.until("text('#changes .timeline').includes('Gone')");
    await_names("#changes .timeline .of-id", &both[..1]);

    // The page of the containers' own host has the names, too.
    fixture
        .browser
        .open("http://10.88.0.2:7777/ui/#services?open=cart");
    await_names(".instances .id", &both);
    fixture.assert_no_errors();
}
