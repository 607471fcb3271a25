//! Finds the processes that occupy service ports. `doctor` does this because an agent cannot see
//! the processes of other users.

use std::net::SocketAddr;

use catalog::Protocol;
use net::port_owner;
use problem::{Problem, ProblemCode};

use crate::api_client::agent::AgentClient;

/// Process ID of the service manager, which holds the sockets of units that it starts on demand.
const INIT_PID: u32 = 1;

/// Extends each "service port in use" problem with the process that holds the port, and with a
/// command that stops that process.
pub(super) async fn add_port_owners(agent: &AgentClient, problems: &mut [Problem]) {
    if !problems
        .iter()
        .any(|problem| port_in_use_from_problem(problem).is_some())
    {
        return;
    }
    let Ok(bind_ip) = agent.fetch_bind_ip().await else {
        return;
    };
    for problem in problems {
        let owner = port_in_use_from_problem(problem).and_then(|(protocol, port)| {
            port_owner::find_owner(protocol, SocketAddr::new(bind_ip, port))
        });
        let Some(owner) = owner else {
            continue;
        };
        problem.cause = format!("{owner} holds this port");
        if owner.pid != INIT_PID {
            "stop that program".clone_into(&mut problem.remedy);
            problem.command = format!("sudo kill {}", owner.pid);
        }
    }
}

fn port_in_use_from_problem(problem: &Problem) -> Option<(Protocol, u16)> {
    let protocol = match problem.code? {
        ProblemCode::TcpPortInUse => Protocol::Tcp,
        ProblemCode::UdpPortInUse => Protocol::Udp,
        _ => return None,
    };
    Some((protocol, problem.subject.parse().ok()?))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api_client::scripted::{self, ResponseScript};

    #[tokio::test]
    async fn owner_is_found_by_the_code() {
        let socket = std::net::UdpSocket::bind("127.77.9.4:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        let script =
            ResponseScript::default().with_v2_response("routes", r#"{"bind_ip":"127.77.9.4"}"#);
        let (agent, _heads_rx) = scripted::start_mock_agent(script).await;
        let problem = Problem::failed("services", "dns: cannot listen").with_subject(port);
        let mut later = json!(problem);
        later["code"] = "of-a-later-version".into();
        let mut problems = [
            problem
                .clone()
                .with_cause("reworded")
                .with_code(ProblemCode::UdpPortInUse),
            problem.with_code(ProblemCode::TcpPortInUse),
            serde_json::from_value(later).unwrap(),
        ];
        add_port_owners(&agent, &mut problems).await;
        let kill = format!("sudo kill {}", std::process::id());
        assert_eq!(problems.map(|problem| problem.command), [&*kill, "", ""]);
    }
}
