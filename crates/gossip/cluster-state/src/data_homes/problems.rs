//! Problems with homes that an agent finds while syncing the table with peers. Pure.

use catalog::HomeError;
use problem::Problem;
use routes::DATA_AT_RISK_COMPONENT;
use sys::text::format_list;

pub(super) fn unconfirmed_homes_problem(services: &[&str]) -> Problem {
    let services = format_list(services);
    Problem::warning(DATA_AT_RISK_COMPONENT, format!("no other host confirms that this one is still the home of {services}"))
        .with_cause("no other host responds, so local clients use the local data, which may be outdated")
        .with_remedy("if the data was restored elsewhere, stop this copy; otherwise restore the connection, or forget hosts that are gone")
        .with_command("sidecar members")
}

pub(super) fn homes_table_full_problem(homeless: &[(String, String)]) -> Problem {
    let services = format_list(homeless.iter().map(|(service, _)| service));
    Problem::failed(
        DATA_AT_RISK_COMPONENT,
        format!("no home is recorded for {services}"),
    )
    .with_cause(HomeError::Full)
    .with_remedy("forget the homes of removed services with `sidecar home SERVICE --forget`")
    .with_command("sidecar home")
}
