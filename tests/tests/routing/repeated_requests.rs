//! Requests whose instance closes the connection after it has read them.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    sync::mpsc,
    thread,
};

use blackbox::{Lab, Request};

use crate::fixtures::{check::*, plane::*};

const WEB: u16 = 10_000;

#[test]
fn no_data_plane_sends_a_write_twice() {
    const HOSTS: [&str; 6] = [
        "builtin", "private", "kernel", "runtime", "classic", "envoy",
    ];
    let lab = Lab::new(&HOSTS);
    let (listener, (lost_tx, lost_rx)) = (lab.host(0).listen(any(8000)), mpsc::channel());
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let lost_tx = lost_tx.clone();
            thread::spawn(move || {
                let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
                while let Some(request) = lines.next() {
                    lines.find(String::is_empty)?;
                    if request.contains(" /lost ") {
                        return lost_tx.send(request).ok();
                    }
                    let response = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
                    (&stream).write_all(response).ok()?;
                }
                None
            });
        }
    });
    let planes = [Plane::Builtin].into_iter().chain(Plane::ALL);
    let proxies = Vec::from_iter(planes.enumerate().map(|(host, plane)| plane.on(&lab, host)));
    let services = [vec![target("web", "http", 8000, WEB)]];
    let agents = Vec::from_iter(proxies.iter().enumerate().map(|(host, proxy)| {
        proxy
            .agent(services.get(host).map_or(&[], Vec::as_slice))
            .env("SIDECAR_GOSSIP_KEY", "MDEyMzQ1Njc4OWFiY2RlZg==")
            .env("SIDECAR_PRIVATE", &(HOSTS[host] == "private").to_string())
            .start()
    }));
    for (number, agent) in agents.iter().enumerate() {
        let times_sent = |method| {
            // This also leaves an idle connection, whose loss is the most tempting one to retry.
            wait("the service is routed", || serves(&agent.host, WEB, "ok"));
            let request = Request {
                method,
                ..Request::get("/lost")
            };
            let response = agent.host.request(proxied(WEB), &request);
            assert!(!response.is_ok_and(|response| response.status == 200));
            lost_rx.try_iter().count()
        };
        for method in ["PUT", "DELETE", "POST"] {
            assert_eq!(times_sent(method), 1, "{method} on {}", HOSTS[number]);
        }
        if number < 2 {
            assert_eq!(times_sent("GET"), 2, "{}", HOSTS[number]);
        }
    }
}
