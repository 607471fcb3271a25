//! Tests of the problems reported for instances that are not routed.

use super::*;

#[test]
fn problem_names_the_instance_the_cause_and_the_remedy() {
    use ExclusionReason::*;
    const JOIN_TOKEN: &str = "sidecar join-token";
    for (reason, cause, remedy, command) in [
        (
            PortOwnedBy("wiki".into()),
            "belongs to wiki",
            "another service port",
            "",
        ),
        (PortReserved, "previous owner", "wait", ""),
        (
            PortOfDeadHost {
                service: "wiki".into(),
                host: "beta".into(),
            },
            "wiki on the dead host beta",
            "forget beta",
            "sidecar members --forget beta",
        ),
        (
            UnknownMode("grpc".into()),
            "\"grpc\"",
            "http, tcp or ws",
            "",
        ),
        (
            ModeDiffers(ProxyMode::Ws),
            "is ws",
            "all instances of web",
            "",
        ),
        (
            NoAddress("db.lab".into()),
            "db.lab",
            "make db.lab resolve",
            "",
        ),
        (
            NoAddress("0.0.0.0".into()),
            "0.0.0.0",
            "SIDECAR_ADVERTISE_IP on alpha",
            "",
        ),
        (
            OnLoopback("::1".into()),
            "at ::1",
            "enable tunnels",
            JOIN_TOKEN,
        ),
        (NoPort, "port is 0", "publish", ""),
        (NoKey, "gossip key", "start all agents", JOIN_TOKEN),
        (NoTunnel, "accepts none", "key on alpha", ""),
    ] {
        let exclusion = RouteExclusion {
            service_port: 53,
            protocol: Protocol::Udp,
            service: "web".into(),
            hostname: "alpha".into(),
            id: "c0ffee".into(),
            is_static: false,
            reason,
        };
        let problem = exclusion.to_problem();
        assert_eq!(
            problem.what,
            "instance c0ffee of web on alpha is not routed at udp port 53"
        );
        assert!(problem.cause.contains(cause), "{problem:?}");
        assert!(problem.remedy.contains(remedy), "{problem:?}");
        assert_eq!(problem.command, command);
    }
}
