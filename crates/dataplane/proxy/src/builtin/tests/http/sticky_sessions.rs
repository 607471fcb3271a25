//! Sticky routes, and connections that end with their instance.

use catalog::StickyMode;
use routes::{Endpoint, LoadBalancingSettings};

use super::*;
use crate::test_data::endpoint;

fn sticky(kind: &str, endpoints: &[Endpoint], draining: &[Endpoint]) -> Route {
    let balancing = LoadBalancingSettings {
        sticky: StickyMode::parse(kind),
        draining: draining.to_vec(),
        ..LoadBalancingSettings::default()
    };
    Route {
        endpoints: endpoints.to_vec(),
        balancing: Some(balancing.into()),
        ..route("web", ProxyMode::Http, &[])
    }
}

async fn apply(rig: &mut Rig, route: Route) {
    let port = rig.address.port();
    rig.change(|routes| routes.by_port = [(port, route.into())].into())
        .await;
}

/// Returns the number of the instance for each head, with instances of these weights. The weight 0
/// leaves one out.
fn choices(
    kind: &str,
    weights: &[u8],
    heads: impl IntoIterator<Item = String>,
) -> Vec<Option<u16>> {
    let present = (1..).zip(weights).filter(|(_, weight)| **weight > 0);
    let endpoints = Vec::from_iter(present.map(|(number, weight)| {
        endpoint(
            &format!("i{number}"),
            ([10, 0, 0, 1], number).into(),
            *weight,
        )
    }));
    let port = ServedPort::new(([127, 0, 0, 1], 9000).into(), Arc::default());
    port.apply_route(&sticky(kind, &endpoints, &[]));
    let choose = |head: String| {
        let affinity = port
            .stickiness()?
            .request_affinity(format!("GET / HTTP/1.1\r\n{head}\r\n\r\n").as_bytes());
        Some(
            port.pool
                .pick_sticky(affinity, &[], Instant::now())?
                .destination()
                .address
                .port(),
        )
    };
    heads.into_iter().map(choose).collect()
}

fn users(weights: &[u8]) -> Vec<u16> {
    let heads = (0..10_000).map(|user| format!("x-user: {user}"));
    choices("header:X-User", weights, heads)
        .into_iter()
        .flatten()
        .collect()
}

#[test]
fn clients_divide_by_weight_and_only_those_of_a_leaving_instance_move() {
    let heavy = users(&[90, 10])
        .into_iter()
        .filter(|instance| *instance == 1)
        .count();
    assert!(heavy.abs_diff(9_000) <= 100, "{heavy}");
    let moves = users(&[100, 30, 70, 100])
        .into_iter()
        .zip(users(&[100, 30, 0, 100]));
    assert!(
        moves
            .into_iter()
            .all(|(before, after)| (before == 3) == (before != after))
    );
}

#[test]
fn hash_is_the_same_in_all_versions() {
    assert_eq!(
        users(&[100, 30, 70, 100])[..12],
        [1, 3, 4, 1, 1, 1, 4, 1, 2, 1, 1, 2]
    );
}

#[test]
fn key_is_found_in_all_its_forms_and_nowhere_else() {
    for (kind, heads) in [
        (
            "cookie:id",
            [
                "cookie: id=7",
                "cookie: sid=1; id2=2;id=7",
                "cookie: a=b\r\ncookie: id=7; c=d",
            ],
        ),
        (
            "client",
            [
                "x-forwarded-for: 10.1.2.3",
                "x-forwarded-for: 10.1.2.3, 10.0.0.1",
                "x-forwarded-for: 10.1.2.3:555",
            ],
        ),
        (
            "client",
            [
                "x-forwarded-for: fd00::1",
                "x-forwarded-for: fd00::1,10.0.0.1",
                "x-forwarded-for: [fd00::1]:555",
            ],
        ),
    ] {
        let chosen = choices(kind, &[1; 200], heads.map(str::to_owned));
        assert_eq!(chosen, [Some(chosen[0].unwrap()); 3], "{heads:?}");
    }
    let others = [
        "cookie: id=",
        "cookies: id=7",
        "host: web\r\n\r\ncookie: id=7",
    ];
    assert_eq!(
        choices("cookie:id", &[1, 1], others.map(str::to_owned)),
        [None; 3]
    );
}

#[tokio::test]
async fn cookie_keeps_a_draining_instance_and_is_replaced_after_its_end() {
    let [old, new] = [("old", named("old.").await), ("new", named("new.").await)]
        .map(|(id, address)| [endpoint(id, address, 100)]);
    let mut rig = Rig::new(quick());
    apply(&mut rig, sticky("cookie", &old, &[])).await;
    let mut client = rig.connect().await;
    let first = get(&mut client, "old.").await;
    assert_contains(&first, "cache-control: private=\"set-cookie\"\r\n");
    let cookie = first
        .split_once("set-cookie: ")
        .unwrap()
        .1
        .split_once("; Path=/; HttpOnly\r\n\r\n")
        .unwrap()
        .0;
    let again = format!(
        "GET / HTTP/1.1\r\nHost: web\r\nX-Forwarded-Proto: https\r\nCookie: {cookie}\r\n\r\n"
    );

    apply(&mut rig, sticky("cookie", &new, &old)).await;
    for _ in 0..3 {
        get(&mut client, "new.").await;
        send(&mut client, &again).await;
        assert!(!read_until(&mut client, "old.").await.contains("set-cookie"));
    }
    // The old instance has exited, but the routes do not show that yet.
    apply(
        &mut rig,
        sticky("cookie", &new, &[endpoint("old", free_address(), 100)]),
    )
    .await;
    send(&mut client, &again).await;
    let moved = read_until(&mut client, "new.").await;
    assert_contains(
        &moved,
        &format!(
            "={:016x}; Path=/; HttpOnly; Secure; SameSite=None",
            new[0].stable_instance_hash()
        ),
    );
}

#[tokio::test]
async fn connection_outlasts_its_route_and_ends_with_its_instance() {
    for mode in [ProxyMode::Tcp, ProxyMode::Http] {
        let (mut rig, mut peer) = Rig::scripted(quick()).await;
        let mut route = route("db", mode, &[peer.address]);
        route.balancing = Some(
            LoadBalancingSettings {
                closes: true,
                ..LoadBalancingSettings::default()
            }
            .into(),
        );
        rig.change(|routes| {
            routes.retained_instances =
                Arc::new([route.endpoints[0].stable_instance_hash()].into());
        })
        .await;
        apply(&mut rig, route).await;
        let mut client = rig.send(GET).await;
        let mut server = peer.request().await;
        rig.unroute().await;
        send(&mut server, &ok(100, "drained")).await;
        read_until(&mut client, "drained").await;
        rig.change(|routes| routes.retained_instances = Arc::default())
            .await;
        assert_eq!(read_to_end(&mut client).await, RESET);
        assert!(read_to_end(&mut server).await.0.is_empty());
    }
}

#[tokio::test]
async fn connection_from_before_the_label_is_closed_too() {
    let (mut rig, mut peer) = Rig::scripted(quick()).await;
    let mut route = route("db", ProxyMode::Tcp, &[peer.address]);
    apply(&mut rig, route.clone()).await;
    let mut client = rig.send(GET).await;
    let mut server = peer.request().await;

    route.balancing.get_or_insert_default().closes = true;
    rig.change(|routes| {
        routes.retained_instances = Arc::new([route.endpoints[0].stable_instance_hash()].into());
    })
    .await;
    apply(&mut rig, route).await;
    send(&mut server, "labelled").await;
    read_until(&mut client, "labelled").await;
    rig.unroute().await;
    rig.change(|routes| routes.retained_instances = Arc::default())
        .await;
    assert_eq!(read_to_end(&mut client).await, RESET);
}

#[tokio::test]
async fn connection_outlasts_its_instance_and_ends_with_its_home() {
    let (mut rig, mut peer) = Rig::scripted(quick()).await;
    let mut route = route("shop/db", ProxyMode::Tcp, &[peer.address]);
    route.home = Some(route.endpoints[0].hostname.clone());
    let token = route.home_hash_for(&route.endpoints[0]).unwrap();
    rig.change(|routes| routes.homes = Arc::new([token].into()))
        .await;
    apply(&mut rig, route).await;
    let mut client = rig.send(GET).await;
    let mut server = peer.request().await;
    rig.unroute().await;
    send(&mut server, "unrouted").await;
    read_until(&mut client, "unrouted").await;
    rig.change(|routes| routes.homes = Arc::new([token + 1].into()))
        .await;
    assert_eq!(read_to_end(&mut client).await, RESET);
}
