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
