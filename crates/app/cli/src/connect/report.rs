//! The output of `sidecar connect`. No I/O.

use catalog::GuestScope;
use guest::{GuestPort, GuestPublisher, GuestStatus, PortState};
use keys::trust::truncate_to_seconds;

use crate::terminal::{table::Table, text::escape_for_terminal};

pub(super) fn guest_ports_heading(name: &str, status: &GuestStatus) -> String {
    let (only, until) = (
        GuestScope(status.only.clone()),
        truncate_to_seconds(status.until),
    );
    let nothing = no_services_heading_suffix(status);
    escape_for_terminal(&format!("{name} may use {only} until {until}{nothing}"))
}

pub(super) fn member_heading(name: &str, status: &GuestStatus) -> String {
    let nothing = no_services_heading_suffix(status);
    escape_for_terminal(&format!(
        "the proxy of {name} serves these services to all users of this host{nothing}"
    ))
}

fn no_services_heading_suffix(status: &GuestStatus) -> &'static str {
    match status.ports.is_empty() {
        true => "; none is running",
        false => "",
    }
}

pub(super) fn ports_table(ports: &[GuestPort]) -> Table {
    let mut table = Table::new(["LOCAL", "SERVICE", "STATE"]);
    for port in ports {
        table.add_row(port_row_cells(port));
    }
    table
}

/// Returns a line for each port that is new, has changed, or is gone.
pub(super) fn port_change_lines(before: &[GuestPort], after: &[GuestPort]) -> Vec<String> {
    let changed = after
        .iter()
        .filter(|port| !before.contains(port))
        .map(port_row_cells);
    // Do not report a port as gone if its entry has only gained or lost its port number. That
    // happens to a port that was requested on the command line: it always stays in the list,
    // although its state and number may change.
    let has_successor = |old: &GuestPort| {
        let mut same = after.iter().filter(|new| new.service == old.service);
        same.any(|new| new.port == old.port || new.port.is_none() || old.port.is_none())
    };
    let gone = before
        .iter()
        .filter(|port| !has_successor(port))
        .map(|port| {
            let [local, service, _] = port_row_cells(port);
            [local, service, "gone".to_owned()]
        });
    let lines = gone
        .chain(changed)
        .map(|cells| escape_for_terminal(&cells.join("  ")));
    lines.collect()
}

fn port_row_cells(port: &GuestPort) -> [String; 3] {
    let local = match (port.local_port, port.state) {
        // Show no address: whatever listens there is not this service.
        (None, _) | (_, PortState::Taken | PortState::Closed) => "-".to_owned(),
        (Some(local), _) => format!("{}:{local}", GuestPublisher::BIND_ADDRESS),
    };
    let state = match port.problem() {
        None if port.detail.is_empty() => "served".to_owned(),
        None => format!("served, but {}", port.detail),
        Some(problem) if problem.remedy_with_command().is_empty() => problem.cause,
        Some(problem) => format!("{} → {}", problem.cause, problem.remedy_with_command()),
    };
    [local, port.to_string(), state]
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    fn port(service: &str, number: u16, state: PortState, detail: &str) -> GuestPort {
        GuestPort {
            service: service.to_owned(),
            port: Some(number),
            udp: false,
            local_port: (state != PortState::Unasked).then_some(number),
            state,
            detail: detail.to_owned(),
        }
    }

    #[test]
    fn table_and_later_lines_name_each_port_with_its_state() {
        let before = [
            port("mail", 9025, PortState::Served, ""),
            port("shop/db", 5432, PortState::Unasked, ""),
            port(
                "web",
                8080,
                PortState::Taken,
                "port 8080 is taken by another program",
            ),
        ];
        let after = [before[1].clone(), port("web", 8080, PortState::Served, "")];
        let lines = [
            ports_table(&before).format_lines(usize::MAX),
            port_change_lines(&before, &after),
        ]
        .concat();
        expect![[r#"
            LOCAL           SERVICE       STATE
            127.0.0.1:9025  mail:9025     served
            -               shop/db:5432  it was not requested → sidecar connect shop/db:5432
            -               web:8080      port 8080 is taken by another program → sidecar connect 18080:web:8080
            127.0.0.1:9025  mail:9025  gone
            127.0.0.1:8080  web:8080  served"#]]
        .assert_eq(&lines.join("\n"));
    }
}
