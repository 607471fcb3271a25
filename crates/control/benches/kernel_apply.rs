//! Latency of changes in the kernel data plane: 2,000 services with 5 endpoints each,
//! 100,000 changes of one endpoint of one service. Run as root in a separate network namespace:
//! `unshare -n cargo bench -p control --bench kernel_apply`. A number after `--` sets the number of
//! changes.
#![cfg_attr(not(target_os = "linux"), allow(unused))]
#![allow(clippy::print_stdout, clippy::unwrap_used, missing_docs)]

#[cfg(not(target_os = "linux"))]
fn main() {}

#[cfg(target_os = "linux")]
fn main() {
    linux::main();
}

#[cfg(target_os = "linux")]
mod linux {
    use std::{sync::Arc, time::Instant};

    use catalog::{ProxyMode, Snapshot};
    use control::kernel::{Balancer, Settings, detach};
    use routes::{Endpoint, Route, Routes};

    const SERVICES: u16 = 2_000;
    const ENDPOINTS: u8 = 5;
    const FIRST_PORT: u16 = 10_000;
    const GOSSIP_PORT: u16 = 7946;
    const BIND: [u8; 4] = [192, 168, 168, 168];

    pub(super) fn main() {
        let changes = std::env::args().find_map(|word| word.parse().ok());
        let changes: u32 = changes.unwrap_or(100_000);
        let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
        let mount = mounts
            .lines()
            .find(|line| line.contains(" cgroup2 "))
            .unwrap();
        let group = std::path::Path::new(mount.split(' ').nth(1).unwrap()).join("kernel_apply");
        std::fs::create_dir_all(&group).unwrap();
        let settings = Settings {
            bind: BIND.into(),
            gossip_port: GOSSIP_PORT,
            reserved_ports: Vec::new(),
            control_group: Some(group.clone()),
        };
        let snapshot = Snapshot::empty("here", "bench");
        let mut balancer =
            Balancer::new(settings, None, &routes::View::of(snapshot.clone())).unwrap();
        let mut routes = Routes::default();
        for service in 0..SERVICES {
            let endpoints = (0..ENDPOINTS)
                .map(|number| endpoint(service, number, 0))
                .collect();
            let route = Arc::new(Route {
                service: format!("service-{service}"),
                mode: ProxyMode::Tcp,
                endpoints,
                ..Route::default()
            });
            routes.by_port.insert(FIRST_PORT + service, route);
        }
        let began = Instant::now();
        let (_, outcome) = balancer.update(&Arc::new(routes.clone()), &snapshot);
        outcome.unwrap();
        println!("all services in {:.1?}", began.elapsed());
        let mut times = Vec::new();
        for change in 0..changes {
            let service = u16::try_from(change.wrapping_mul(7919) % u32::from(SERVICES)).unwrap();
            let port = FIRST_PORT + service;
            let mut changed = Route::clone(&routes.by_port[&port]);
            changed.endpoints[usize::from(change as u8 % ENDPOINTS)] = endpoint(service, 8, change);
            routes.by_port.insert(port, Arc::new(changed));
            let began = Instant::now();
            let (changed, outcome) = balancer.update(&Arc::new(routes.clone()), &snapshot);
            times.push(began.elapsed());
            outcome.unwrap();
            assert_eq!(changed, 1);
        }
        times.sort_unstable();
        let [median, p99, worst] =
            [50, 99, 100].map(|percent| times[(times.len() - 1) * percent / 100]);
        println!(
            "from the routes to the kernel's answer: p50 {median:.3?}, p99 {p99:.3?}, worst {worst:.3?}"
        );
        detach(GOSSIP_PORT);
        std::fs::remove_dir(group).unwrap();
    }

    fn endpoint(service: u16, number: u8, change: u32) -> Endpoint {
        let ([_, a, b, c], [high, low]) = (change.to_be_bytes(), service.to_be_bytes());
        let ip = match number < ENDPOINTS {
            true => [10, number, high, low],
            false => [11 + a, b, c, number],
        };
        Endpoint {
            hostname: "node".to_owned(),
            id: format!("{service}-{number}-{change}"),
            address: (ip, 8080).into(),
            weight: 100,
            tunnel: None,
            residence: None,
        }
    }
}
