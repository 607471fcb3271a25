//! Finds the processes that occupy service ports. `doctor` does this because an agent cannot see
//! the processes of other users.

use std::net::SocketAddr;

use api::schema::ProxyPort;
use catalog::Protocol;
use net::port_owner;
use problem::{Problem, ProblemCode};

use crate::api_client::agent::AgentClient;

/// Process ID of the service manager, which holds the sockets of units that it starts on demand.
const INIT_PID: u32 = 1;
/// The text by which a "port in use" problem from an older agent is recognised. Such agents send no
/// problem code.
const LEGACY_PORT_IN_USE_TEXT: &str =
    "another program listens there, or on this port of all addresses";

/// Extends each "service port in use" problem with the process that holds the port, and with a
/// command that stops that process.
pub(super) async fn add_port_owners(agent: &AgentClient, problems: &mut [Problem]) {
    add_missing_problem_codes(agent, problems).await;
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

/// Fills in the problem code for "port in use" problems from an older agent, which sends no codes.
/// Such problems are recognised by their text, and the port's protocol is taken from the agent's
/// proxy status.
async fn add_missing_problem_codes(agent: &AgentClient, problems: &mut [Problem]) {
    let is_uncoded =
        |problem: &&mut Problem| problem.code.is_none() && problem.cause == LEGACY_PORT_IN_USE_TEXT;
    let uncoded = Vec::from_iter(problems.iter_mut().filter(is_uncoded));
    if uncoded.is_empty() {
        return;
    }
    let Ok(proxy) = agent.fetch_builtin_proxy_stats().await else {
        return;
    };
    for problem in uncoded {
        if proxy
            .ports
            .iter()
            .any(|port| is_problem_about_port(problem, port))
        {
            problem.code = Some(ProblemCode::TcpPortInUse);
        } else if proxy
            .udp_ports
            .iter()
            .any(|port| is_problem_about_port(problem, port))
        {
            problem.code = Some(ProblemCode::UdpPortInUse);
        }
    }
}

fn is_problem_about_port(problem: &Problem, port: &ProxyPort) -> bool {
    let listen_error = port.trouble.as_deref().unwrap_or_default();
    problem.subject.parse() == Ok(port.service_port)
        && problem.what.starts_with(&format!("{}: ", port.service))
        && listen_error.contains(LEGACY_PORT_IN_USE_TEXT)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api_client::scripted::{self, ResponseScript};

    #[tokio::test]
    async fn owner_is_found_by_the_code_or_by_the_text_of_an_older_agent() {
        let socket = std::net::UdpSocket::bind("127.77.9.4:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        let status =
            json!({ "service_port": port, "service": "dns", "trouble": LEGACY_PORT_IN_USE_TEXT });
        let script = ResponseScript::default()
            .with_v2_response("routes", r#"{"bind_ip":"127.77.9.4"}"#)
            .with_v2_response("proxy", &json!({ "udp_ports": [status] }).to_string());
        let (agent, _heads_rx) = scripted::start_mock_agent(script).await;
        let problem = Problem::failed("services", "dns: cannot listen").with_subject(port);
        let mut later = json!(problem.clone().with_cause(LEGACY_PORT_IN_USE_TEXT));
        later["code"] = "of-a-later-version".into();
        let mut problems = [
            problem
                .clone()
                .with_cause("reworded")
                .with_code(ProblemCode::UdpPortInUse),
            problem.clone().with_cause(LEGACY_PORT_IN_USE_TEXT),
            problem.with_code(ProblemCode::TcpPortInUse),
            serde_json::from_value(later).unwrap(),
        ];
        add_port_owners(&agent, &mut problems).await;
        let kill = format!("sudo kill {}", std::process::id());
        assert_eq!(
            problems.map(|problem| problem.command),
            [&*kill, &kill, "", ""]
        );
    }
}
