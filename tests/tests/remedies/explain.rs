//! Mistakes that leave a service without a route, and the remedies of `explain`.

use blackbox::{AgentBuilder, Engine, IMAGE, Route};

use super::*;

const EXPLAIN: &str = "explain cart";

/// A host on which the container `cart-1` of the service `cart` is routed.
struct Shop {
    agent: Agent,
    engine: Engine,
    shell: Shell,
    _lab: Lab,
}

impl Shop {
    fn open() -> Self {
        let lab = Lab::new(&["shop"]);
        let engine = Engine::start(&lab, lab.host(0), "cart\n");
        let agent = AgentBuilder::new(&lab, 0)
            .env("SIDECAR_DISCOVERY", "docker")
            .env("DOCKER_URL", &engine.url())
            .start();
        let shell = Shell::new(&lab, 0).with("DOCKER_HOST", &engine.url());
        shell.types(&format!(
            "docker run -d --name cart-1 -p 8300:80 -l ServiceName=cart -l ServicePort_80=9600 \
             -l HealthCheck=AlwaysSuccessful {IMAGE}"
        ));
        let shop = Self {
            agent,
            engine,
            shell,
            _lab: lab,
        };
        shop.expect_routed();
        shop
    }

    fn expect_routed(&self) {
        eventually("cart is routed", SETTLED, || {
            let answer = Route::Answer("cart".to_owned());
            self.agent.host.expect_route(9600, &answer)?;
            let output = self.shell.run("sidecar explain cart");
            output
                .status
                .success()
                .then_some(())
                .ok_or_else(|| format!("{output:?}"))
        });
    }
}

#[test]
fn drained_instance() {
    let shop = Shop::open();
    shop.shell.types("sidecar drain cart");
    shop.shell.corrects(EXPLAIN, "drained");
    shop.expect_routed();
}

#[test]
fn stopped_container() {
    let shop = Shop::open();
    shop.engine.docker(&["stop", "-t", "0", "cart-1"]);
    shop.shell.corrects(EXPLAIN, "it is not running");
    shop.expect_routed();
}

#[test]
fn paused_container() {
    let shop = Shop::open();
    shop.engine.docker(&["pause", "cart-1"]);
    shop.shell.corrects(EXPLAIN, "it is paused");
    shop.expect_routed();
}

#[test]
fn unpublished_port_without_a_gossip_key() {
    let lab = Lab::new(&["shop", "client"]);
    let engine = Engine::start(&lab, lab.host(0), "cart\n");
    let owner = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_DISCOVERY", "docker")
        .env("DOCKER_URL", &engine.url());
    let mut agents = [owner.start(), AgentBuilder::new(&lab, 1).start()];
    let shells = [0, 1].map(|host| Shell::new(&lab, host).with("DOCKER_HOST", &engine.url()));
    shells[0].types(&format!(
        "docker run -d -l ServiceName=cart -l ServicePort_80=9600 -l HealthCheck=Tcp {IMAGE}"
    ));
    let cause = "without a gossip key there is no tunnel";
    let [own, other] = shells.each_ref().map(|shell| shell.remedy(EXPLAIN, cause));
    assert_eq!(own, other);
    for shell in &shells {
        let waited = format!("{:?}", shell.run("sidecar wait cart --timeout 1s"));
        assert!(waited.contains(cause), "{waited}");
    }

    let line = shells[0].types(&own);
    for (shell, agent) in shells.iter().zip(&mut agents) {
        shell.restart_with(agent, line.trim());
    }
    eventually("all hosts have the line", SETTLED, || {
        let output = shells[0].run("sidecar join-token --finish");
        let is_finished = output.status.success();
        is_finished
            .then_some(())
            .ok_or_else(|| format!("{output:?}"))
    });
    for (shell, agent) in shells.iter().zip(&agents) {
        eventually("cart is routed", SETTLED, || {
            agent
                .host
                .expect_route(9600, &Route::Answer("cart".to_owned()))
        });
        shell.expect_gone(EXPLAIN, cause);
    }
    let explanation = shells[1].types("sidecar explain cart");
    assert!(explanation.contains("through a tunnel to"), "{explanation}");
    shells[1].types("sidecar wait cart && sidecar services cart | grep private");
    shells[0].types("sidecar drain cart --wait");
}

#[test]
fn misspelt_service_name() {
    let shop = Shop::open();
    let remedy = shop.shell.remedy("explain crat", "similar names");
    assert!(shop.shell.types(&remedy).contains(": routed on shop"));
}

#[test]
fn name_of_the_container_instead_of_its_service() {
    let shop = Shop::open();
    let remedy = shop.shell.remedy("explain cart-1", "runs as cart");
    assert!(shop.shell.types(&remedy).contains(": routed on shop"));
}
