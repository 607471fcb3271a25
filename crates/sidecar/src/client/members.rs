//! `sidecar members`: hosts of the cluster as one agent sees them.

use clap::Args;

use super::{
    Exit, Failure, address::Connection, api::Agent, output::Output, table::Table, text::age,
};
use api::schema::{Counts, Host, Hosts, Overview};

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    connection: Connection,
    /// Print the API's JSON document.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<Exit, Failure> {
    let agent = Agent::of(&options.connection)?;
    let document = agent.get("/api/v2/hosts").await?;
    let hosts: Hosts = document.read()?;
    if options.json {
        output.json(&document.text)?;
        return Ok(Exit::Ok);
    }
    // Ages are relative to the agent's clock, which wrote the times.
    let overview: Overview = agent.read("/api/v2/overview").await?;
    output.table(&table(&hosts, &overview.now))?;
    Ok(Exit::Ok)
}

fn table(hosts: &Hosts, now: &str) -> Table {
    let mut headings = vec!["HOST", "STATE", "KIND", "ADDRESS", "HEARD"];
    // Most clusters have neither.
    let place = |host: &Host| {
        format!("{}/{}", host.region, host.zone)
            .trim_matches('/')
            .to_owned()
    };
    let has_places = hosts.hosts.iter().any(|host| !place(host).is_empty());
    headings.extend(has_places.then_some("PLACE"));
    let mut table = Table::new(headings.into_iter().chain(Counts::HEADINGS));
    for host in &hosts.hosts {
        let heard = match (&host.last_updated, host.own) {
            (_, true) => "itself".to_owned(),
            (Some(time), false) => age(time, now),
            (None, false) => "never".to_owned(),
        };
        let address = host.address.clone().unwrap_or_default();
        let cells = [&host.name, &host.state, &host.kind, &address, &heard];
        let cells = cells
            .into_iter()
            .cloned()
            .chain(has_places.then(|| place(host)));
        table.row(cells.chain(host.instances.cells()));
    }
    table
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::client::scripted::{self, Script};

    const HOSTS: &str = r#"{"version":7,"hosts":[
        {"name":"web-01","address":"10.0.0.1","own":true,"state":"alive","kind":"sidecar",
         "last_updated":"2026-02-03T12:00:00Z","last_changed":null,
         "instances":{"alive":2,"unhealthy":1,"unknown":0,"draining":0,"tombstone":3}},
        {"name":"old-01","address":"10.0.0.2","own":false,"state":"dead","kind":"go-sidecar",
         "last_updated":"2026-02-03T11:59:30Z","instances":{"alive":0}},
        {"name":"evil\u001b[2J","address":null,"own":false,"state":"suspect","kind":"foreign",
         "last_updated":null}]}"#;
    const OVERVIEW: &str = r#"{"hostname":"web-01","cluster_name":"lab","ready":true,
        "now":"2026-02-03T12:00:10Z","proxy":{"plane":"none","bind_ip":null}}"#;

    #[tokio::test]
    async fn hosts_are_printed_as_a_table_or_as_json() {
        let script = Script::default()
            .v2("hosts", HOSTS)
            .v2("overview", OVERVIEW);
        let (agent, _heads_rx) = scripted::agent(script).await;
        let mut options = Options {
            connection: scripted::connection(&agent),
            json: false,
        };
        let mut output = Output::kept();
        assert_eq!(run(&options, &mut output).await, Ok(Exit::Ok));
        expect![[r#"
            HOST           STATE    KIND        ADDRESS   HEARD   ALIVE  UNHEALTHY  UNKNOWN  DRAINING  GONE
            web-01         alive    sidecar     10.0.0.1  itself  2      1          0        0         3
            old-01         dead     go-sidecar  10.0.0.2  40 s    0      0          0        0         0
            evil\u{1b}[2J  suspect  foreign     -         never   0      0          0        0         0
        "#]].assert_eq(&output.text());
        let mut output = Output::kept();
        options.json = true;
        assert_eq!(run(&options, &mut output).await, Ok(Exit::Ok));
        assert_eq!(output.text().trim_end(), HOSTS);
    }
}
