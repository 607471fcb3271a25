//! Text of `sidecar static check`. No I/O.

use catalog::Port;
use sys::text::pluralize;

use crate::{
    static_check::StaticFilePreview,
    terminal::{output::Output, table::Table, text::printable_message},
};

/// Formats the services, routes and warnings of a static file. Empty tables are left out.
pub fn preview_lines(preview: &StaticFilePreview, output: &Output) -> Vec<String> {
    let mut announced = Table::new(["SERVICE", "ID", "HOST", "MODE", "PORTS", "CHECK"]);
    for (service, check) in &preview.instances {
        let ports: Vec<String> = service.port_list().iter().map(format_port).collect();
        announced.add_row([
            &service.name,
            &service.id,
            &service.hostname,
            &service.proxy_mode,
            &ports.join(", "),
            &format!("{} {}", check.kind, check.args),
        ]);
    }
    let mut routed = Table::new(["PORT", "SERVICE", "MODE", "TO"]);
    for (port, route) in &preview.routes.by_port {
        let endpoints = route.endpoints.iter();
        let to = Vec::from_iter(endpoints.map(|endpoint| endpoint.address.to_string())).join(", ");
        routed.add_row([&port.to_string(), &route.service, route.mode.as_str(), &to]);
    }
    let mut excluded = Table::new(["PORT", "SERVICE", "ID", "BECAUSE"]);
    for claim in &preview.routes.excluded {
        let (port, reason) = (claim.service_port.to_string(), claim.reason.to_string());
        excluded.add_row([&port, &claim.service, &claim.id, &reason]);
    }
    let path = preview.path.display();
    let services = pluralize(preview.instances.len(), "service");
    let routes = pluralize(preview.routes.by_port.len(), "route");
    let mut lines = vec![format!("{path}: {services}, {routes}")];
    let tables = [
        ("announced:", announced),
        ("routed, once the checks pass:", routed),
        ("not routed:", excluded),
    ];
    for (title, table) in tables.iter().filter(|(_, table)| table.has_rows()) {
        lines.extend([String::new(), title.to_string()]);
        let rows = table.format_lines(output.width.saturating_sub(2));
        lines.extend(rows.iter().map(|row| format!("  {row}")));
    }
    for problem in &preview.problems {
        let remark = printable_message(&format!("remark: {problem}"));
        lines.extend([String::new(), remark]);
    }
    lines
}

fn format_port(port: &Port) -> String {
    let address = format!("{}:{}/{}", port.ip, port.port, port.kind);
    match port.service_port {
        0 => address,
        service_port => format!("{address} as {service_port}"),
    }
}
