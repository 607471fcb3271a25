//! The names of containers.

use std::cell::OnceCell;

use blackbox::{AgentBuilder, Engine, PROXY_IP, Traffic};

use super::{Site, appearance::assert_readable};

const LABELS: &str = "-P -l ServiceName=cart -l ServicePort_80=9600 -l HealthCheck=Tcp";

#[test]
fn instances_of_another_host_have_the_names_of_their_containers() {
    let engine = OnceCell::new();
    let site = Site::start(2, |lab, host| match host {
        0 => AgentBuilder::new(lab, host),
        _ => engine
            .get_or_init(|| Engine::start(lab, lab.host(host), "page"))
            .agent(lab, host),
    });
    let engine = engine.into_inner().expect("the site has started it");
    site.open("#services?open=cart");
    let blue = engine.run("cart-blue", LABELS);
    engine.run("cart-green", LABELS);
    let id = &blue[..12];
    let await_names = |cells: &str, names: &[&str]| {
        let texts = format!("[...new Set(all('{cells}').map(cell => cell.textContent))].sort()");
        site.until_eq(&texts, names);
    };
    let both = ["cart-blue", "cart-green"];
    await_names(".instances .id", &both);
    site.until(&format!("visibleText('.instances').includes('{id}')"));
    let _client = Traffic::start(site.lab.host(0), (PROXY_IP, 9600).into(), 10);
    await_names(".breakdown .mono", &both);
    assert_readable(&site, || {});

    for filter in ["blue", "id%3Acart-blue", id] {
        site.open("#services?open=cart");
        await_names(".instances .id", &both);
        site.open(&format!("#services?q={filter}"));
        await_names(".instances .id", &both[..1]);
    }
    site.open("#routes?q=blue&open=9600");
    await_names(".endpoints [data-label=Instance]", &both);

    // A removed container keeps its name, even if another one takes it.
    engine.cli("rm -f cart-blue");
    engine.run("cart-blue", LABELS);
    site.open(&format!("#changes?q={id}"));
    site.browser.reload();
    site.until("text('#changes .timeline').includes('Gone')");
    await_names("#changes .timeline .of-id", &both[..1]);

    // The page of the containers' own host has the names, too.
    site.browser
        .open("http://10.88.0.2:7777/ui/#services?open=cart");
    await_names(".instances .id", &both);
    site.assert_no_errors();
}
