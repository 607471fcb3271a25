//! Sessions that a proxy keeps after its replacement, when their guest or host is excluded.

use blackbox::{PROXY_IP, Release};

use super::*;
use crate::{fixtures::plane::start_again, upgrade::replace};

/// Starts private members on all hosts but the laptop. The first has a database, and runs `program`.
fn cluster(lab: &Lab, program: &std::path::Path) -> Vec<Agent> {
    let token = join_token(lab, lab.host(0), "--private").token();
    echo(lab.host(0), any(ECHO));
    let first = private(lab, 0, &token).services(&[target("db", "tcp", ECHO, DB)]);
    let mut agents = vec![first.program(program).start()];
    agents.extend((1..lab.hosts().len() - 1).map(|host| private(lab, host, &token).start()));
    on_all("all are ready", &agents, Agent::expect_ready);
    agents
}

fn session(host: &Host, address: SocketAddr) -> TcpStream {
    wait("the database answers", || {
        let stream = host.connect(address).map_err(describe)?;
        ping(&stream).map(|()| stream)
    })
}

/// Returns a guest and its session. With a program it outlasts its invitation, so only the member can end the session.
fn guest(lab: &Lab, name: &str, port: u16) -> (Process, TcpStream) {
    // The program would not start without an instance.
    operate(lab, 0, "wait db").assert_prints(0, &[]);
    let line = invite(lab, 0, &format!("--guest --name {name}"));
    let command = as_user(&line, &format!("connect {port}:db -- sleep 600"));
    let command = Vec::from_iter(command.iter().map(String::as_str));
    let process = lab.spawn(lab.hosts().len() - 1, name, &command);
    (process, session(laptop(lab), local(port)))
}

/// Replaces the proxy by a change of a setting.
fn restart(agent: &mut Agent, threads: &str) {
    stop(agent, Signal::USR1);
    agent.set_env("SIDECAR_PROXY_THREADS", threads);
    start_again(agent);
}

#[test]
fn only_sessions_of_the_excluded_end_after_several_replacements() {
    let lab = Lab::new(&["home", "stays", "goes", "laptop"]);
    let mut agents = cluster(&lab, &sidecar());
    let [stays, goes] = [1, 2].map(|host| session(lab.host(host), (PROXY_IP, DB).into()));
    let ((_ana, of_ana), (_bo, of_bo)) = (guest(&lab, "ana", 7001), guest(&lab, "bo", 7002));
    // The proxies between the first and the last have no connections, and end.
    for threads in ["1", "2", "3"] {
        restart(&mut agents[0], threads);
    }
    ping(&of_ana).expect("a session outlasts the replacements");

    operate(&lab, 1, "expel guest-ana").assert_prints(0, &["close within 10 s"]);
    assert_is_reset(of_ana);
    // The expelled host does not close its side.
    agents[2].kill();
    operate(&lab, 0, "expel goes");
    assert_is_reset(goes);
    assert_eq!([ping(&stays), ping(&of_bo)], [Ok(()), Ok(())]);
}

#[test]
fn released_proxy_ends_with_a_guest_that_it_may_serve() {
    let lab = Lab::new(&["home", "laptop"]);
    let mut agents = cluster(&lab, &Release::of("0.4.0").program());
    let (_ana, of_ana) = guest(&lab, "ana", 7001);
    replace(&mut agents[0], &sidecar());
    restart(&mut agents[0], "1");

    // The released proxy has never known this guest.
    let (_bo, of_bo) = guest(&lab, "bo", 7002);
    let (_cy, of_cy) = guest(&lab, "cy", 7003);
    operate(&lab, 0, "expel guest-bo").assert_prints(0, &["is expelled"]);
    assert_is_reset(of_bo);
    ping(&of_ana).unwrap();
    assert_eq!(agents[0].count_log_lines("stopping a replaced proxy"), 0);

    operate(&lab, 0, "expel guest-ana").assert_prints(0, &["is expelled"]);
    assert_is_reset(of_ana);
    ping(&of_cy).expect("the current proxy goes on");
}
