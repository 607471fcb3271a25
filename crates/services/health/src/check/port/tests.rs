//! Ports of containers as daemons list them, and the checks made of them.

use std::{net::SocketAddr, time::Duration};

use crate::{
    check::{Check, CheckDefaults, CheckPlan, build_plan},
    tests::instance,
};
use catalog::Port;
use discovery::{
    Instance,
    binding::{HostAddress, PublishedTcpPort},
};

/// A container at 172.17.0.2 with these published ports (host address, host port, container port,
/// service port).
fn container(ports: &[(&str, u16, u16, u16)], kind: Option<&str>, args: &str) -> Instance {
    let announced = ports.iter().map(|(ip, port, _, service_port)| Port {
        kind: "tcp".to_owned(),
        port: *port,
        service_port: *service_port,
        ip: if ip.is_empty() { "10.20.0.11" } else { ip }.to_owned(),
        reachability: catalog::PortReachability::Public,
        claim_state: catalog::ServicePortOwnership::Holding,
    });
    let bindings = ports
        .iter()
        .map(|(ip, port, container_port, _)| PublishedTcpPort {
            container_port: *container_port,
            host: HostAddress::parse(ip).unwrap(),
            port: *port,
            container_ips: vec!["172.17.0.2".parse().unwrap()],
        });
    let mut instance = instance("a", kind, Some(args).filter(|args| !args.is_empty()));
    instance.record.ports = Some(announced.collect());
    instance.bindings = bindings.collect();
    instance
}

fn planned(instance: &Instance) -> CheckPlan {
    let (ip, interval) = ([10, 20, 0, 11].into(), Duration::from_secs(3));
    build_plan(
        instance,
        &CheckDefaults::new(ip, [192, 168, 168, 168].into(), "/", interval, interval),
    )
}

fn notices(plan: &CheckPlan) -> String {
    let notices = plan.notices.iter().map(ToString::to_string);
    notices.collect::<Vec<_>>().join("; ")
}

/// The endpoints in the container that a TCP check tests behind its address.
fn behind(plan: &CheckPlan) -> Option<Vec<SocketAddr>> {
    match &plan.check {
        Check::Tcp { container, .. } => container.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn default_port_is_independent_of_listing_order() {
    let mut ports = vec![
        ("", 32771, 9000, 0),
        ("", 32770, 443, 10443),
        ("", 32772, 80, 10080),
        ("", 32773, 22, 0),
    ];
    for _ in 0..ports.len() {
        ports.rotate_left(1);
        for (kind, target) in [
            (None, "http://10.20.0.11:32772/"),
            (Some("Tcp"), "10.20.0.11:32772"),
            (Some("Grpc"), "grpc://10.20.0.11:32772/"),
        ] {
            let plan = planned(&container(&ports, kind, ""));
            assert_eq!(plan.check.to_string(), target, "{ports:?}");
        }
        // Without any service port, the lowest container port.
        let mut plain = ports.clone();
        plain.iter_mut().for_each(|port| port.3 = 0);
        let plan = planned(&container(&plain, Some("Tcp"), ""));
        assert_eq!(plan.check.to_string(), "10.20.0.11:32773", "{plain:?}");
    }
}

#[test]
fn container_without_announced_port_is_checked_directly() {
    let mut instance = container(&[("::", 32769, 80, 10080)], Some("Tcp"), "");
    instance.record.ports = Some(Vec::new());
    let plan = planned(&instance);
    assert_eq!(plan.check.to_string(), "172.17.0.2:80");
    assert_eq!(notices(&plan), "");
}

#[test]
fn tcp_check_of_a_published_port_includes_the_container() {
    let everywhere = ("", 32768, 80, 10080);
    let here = ("127.0.0.1", 8082, 80, 10080);
    let ipv6 = ("fd00::1", 8083, 80, 10080);
    for (port, args, is_known) in [
        (everywhere, "", true),
        (everywhere, "{{ host }}:{{ tcp 10080 }}", true),
        (everywhere, "127.0.0.1:32768", true),
        (everywhere, ":32768", true),
        (everywhere, "localhost:32768", true),
        (here, "", true),
        (here, "tcp://127.0.0.1:8082", true),
        (ipv6, "", true),
        (ipv6, "[fd00::1]:8083", true),
        // Another port, another address, and the container itself.
        (everywhere, "127.0.0.1:5432", false),
        (here, "10.20.0.50:8082", false),
        (everywhere, "172.17.0.2:80", false),
    ] {
        let plan = planned(&container(&[port], Some("Tcp"), args));
        let endpoint = "172.17.0.2:80".parse().unwrap();
        assert_eq!(behind(&plan), is_known.then(|| vec![endpoint]), "{args}");
        assert_eq!(notices(&plan), "", "{args}");
    }
}

#[test]
fn container_without_an_address_has_a_notice() {
    let mut instance = container(&[("", 32768, 80, 10080)], Some("Tcp"), "");
    instance.bindings[0].container_ips.clear();
    let notices = notices(&planned(&instance));
    assert!(notices.contains("Docker reports no address"), "{notices}");
    // A container that is announced by its own address is checked there.
    let mut instance = container(&[("172.17.0.2", 80, 80, 10080)], Some("Tcp"), "");
    instance.record.ports.as_mut().unwrap()[0].ip = "172.17.0.2".to_owned();
    let plan = planned(&instance);
    assert_eq!(behind(&plan), None);
}

#[test]
fn missing_port_suggests_a_service_port() {
    let two = [("", 32768, 80, 10080), ("", 32769, 443, 10443)];
    for (ports, call, remedy) in [
        (&two[..], "tcp 80", "write {{ tcp 10080 }}"),
        (&two, "tcp 32769", "write {{ tcp 10443 }}"),
        (&two, "tcp 81", "write {{ tcp 10080 }} or {{ tcp 10443 }}"),
        (
            &[("", 32768, 80, 0)],
            "tcp 80",
            "has no ServicePort 80, so {{ tcp 80 }} is -1",
        ),
        (
            &[],
            "udp 53",
            "has no ServicePort 53, so {{ udp 53 }} is -1",
        ),
    ] {
        let args = format!("http://{{{{ host }}}}:{{{{ {call} }}}}/");
        let plan = planned(&container(ports, Some("HttpGet"), &args));
        let check = plan.check.to_string();
        assert!(check.starts_with("unusable: "), "{check}");
        assert!(check.ends_with(remedy), "{check}");
        // The check runs where it can.
        let args = format!("/bin/check {{{{ {call} }}}}");
        let plan = planned(&container(ports, Some("External"), &args));
        assert_eq!(plan.check.to_string(), "/bin/check -1");
        assert!(notices(&plan).ends_with(remedy), "{}", notices(&plan));
    }
}

/// Adds a private port 80 with the service port 9500.
fn with_private(mut instance: Instance) -> Instance {
    instance.record.ports.get_or_insert_default().push(Port {
        kind: "tcp".to_owned(),
        port: 80,
        service_port: 9500,
        ip: "172.17.0.2".to_owned(),
        reachability: catalog::PortReachability::Local,
        claim_state: catalog::ServicePortOwnership::Holding,
    });
    instance
}

#[test]
fn private_port_is_checked_at_the_container_address() {
    let default = planned(&with_private(container(&[], None, "")));
    assert_eq!(default.check.to_string(), "http://172.17.0.2:80/");
    // Port 80 of the host leads to another port of the container.
    let published = [("", 80, 8080, 10080)];
    for (ports, args) in [(&[][..], ""), (&published, "{{ host }}:{{ tcp 9500 }}")] {
        let plan = planned(&with_private(container(ports, Some("Tcp"), args)));
        assert_eq!(plan.check.to_string(), "172.17.0.2:80");
        assert_eq!(behind(&plan), None);
        assert_eq!(notices(&plan), "");
    }
}

#[test]
fn private_port_does_not_change_the_default_check() {
    let mut udp = container(&[("", 32770, 53, 10053)], None, "");
    udp.record.ports.as_mut().unwrap()[0].kind = "udp".to_owned();
    udp.bindings.clear();
    for instance in [
        container(&[("", 32770, 443, 10443)], None, ""),
        container(&[("", 32770, 9000, 0)], None, ""),
        udp,
    ] {
        let before = planned(&instance);
        assert_eq!(planned(&with_private(instance)), before);
    }
}

#[test]
fn default_check_of_a_known_port_is_tcp() {
    let kind = |instance: &Instance| planned(instance).kind.as_str();
    // The port number inside the container decides.
    let mut database = container(&[("", 8080, 3306, 0)], None, "");
    assert_eq!(planned(&database).check.to_string(), "10.20.0.11:8080");
    assert_eq!(kind(&container(&[("", 3306, 80, 0)], None, "")), "HttpGet");
    let mut private = with_private(container(&[], None, ""));
    private.record.ports.as_mut().unwrap()[0].port = 5432;
    assert_eq!(kind(&private), "Tcp");
    // Configuring a header forces an HTTP check.
    database.check.headers.0.insert("Host".into(), "db".into());
    assert_eq!(kind(&database), "HttpGet");
    // Other exposed ports only count for an unlabelled container.
    let mut moved = container(&[("", 3307, 3307, 0)], None, "");
    moved.container_ports = [3306, 3307].into();
    assert_eq!(kind(&moved), "HttpGet");
    moved.is_unlabelled = true;
    let check = planned(&moved).check;
    assert!(
        matches!(
            check,
            Check::Tcp {
                may_confirm: false,
                ..
            }
        ),
        "{check:?}"
    );
}
