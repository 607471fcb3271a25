//! `sidecar top`: rate, errors and latency of each service over all hosts, live on a terminal.

use std::{collections::BTreeMap, time::Duration};

use ::traffic::SUMMARY_WINDOWS;
use api::schema::{CallCountUnit, ServiceTraffic, Services, TrafficSummary, encode};
use clap::{Args, ValueEnum, builder::PossibleValuesParser};
use problem::{CommandExitCode, Error};
use sys::text::pluralize;
use tokio::time::{Instant, sleep_until};

use super::{
    projects,
    services::unknown_name_hint,
    traffic::{
        self,
        coverage::{self, ExtraStats},
        format_percent,
    },
};
use crate::{
    api_client::{address::ConnectionFlags, agent::AgentClient},
    terminal::{
        output::{Output, print_to_stderr},
        screen::{Screen, ScreenEvent},
        table::Table,
        text::{abbreviated_list, escape_for_terminal, format_number, printable_message},
        viewport::ScreenFrame,
    },
};

/// Minimum delay between two requests for traffic statistics. After a failed request, this is the
/// exact delay.
const DELAY_BETWEEN_FETCHES_MIN: Duration = Duration::from_secs(1);
/// Maximum number of projects that get a hint to switch to `http` mode, so that the table keeps
/// most of the screen.
const HTTP_MODE_HINTS_MAX: usize = 2;
const SPARKLINE_BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Show only the services of this project, or this service.
    #[arg(value_name = "PROJECT|NAME")]
    name: Option<String>,
    /// Time window. In a terminal, press w to change it.
    #[arg(long, default_value = "1m", value_parser = PossibleValuesParser::new(SUMMARY_WINDOWS.map(|(name, _)| name)))]
    window: String,
    /// Column to sort by. In a terminal, press s to change it.
    #[arg(long, value_name = "COLUMN", default_value = "rate")]
    sort: SortColumn,
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Print the API's JSON document once, with the callers of each service.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum SortColumn {
    Service,
    Rate,
    Errors,
    Median,
    P99,
    Open,
}

/// The data of one refresh of `sidecar top`.
#[derive(Debug)]
struct TrafficSnapshot {
    summary: TrafficSummary,
    /// The names of the services that are down. They need their own list because they may be
    /// missing from `summary`: a service whose ports are closed has no traffic.
    down: Vec<String>,
    /// Hints that suggest switching services to the proxy's `http` mode.
    hints: Vec<String>,
    /// A hint for the user, if the name on the command line matches no service or project.
    unknown: Option<String>,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<CommandExitCode, Error> {
    let agent = AgentClient::from_connection(&options.connection)?;
    let name = options.name.as_deref();
    if options.json && name.is_none() {
        let document = agent.fetch_traffic_response(&options.window, None).await?;
        document.deserialize()?;
        output.write_json(&document.text)?;
        return Ok(CommandExitCode::Ok);
    }
    let first = fetch_traffic_snapshot(&agent, &options.window, name).await?;
    if let Some((name, remedy)) = name.zip(first.unknown.as_ref()) {
        return Err(Error::msg(format!(
            "no project or service has the name {name:?}; {remedy}"
        )));
    }
    if options.json {
        output.write_json(&encode(&first.summary))?;
    } else if let Some(screen) = Screen::open() {
        run_live_view(&agent, options, first, screen).await?;
    } else {
        output.write_table(&traffic_table(&first.summary, options.sort))?;
        table_notes(&first)
            .iter()
            .for_each(|note| print_to_stderr(note));
    }
    Ok(CommandExitCode::Ok)
}

async fn fetch_traffic_snapshot(
    agent: &AgentClient,
    window: &str,
    name: Option<&str>,
) -> Result<TrafficSnapshot, Error> {
    let mut summary = agent.fetch_traffic(window, None).await?;
    let Services { services, .. } = agent.fetch_services().await?;
    let mut down = traffic::down_service_names(&services, &summary.services);
    let mut unknown = None;
    if let Some(name) = name {
        let selected = Vec::from_iter(
            projects::service_names_matching(name, &services)
                .into_iter()
                .map(str::to_owned),
        );
        summary
            .services
            .retain(|stats| stats.name == name || selected.contains(&stats.name));
        unknown = (selected.is_empty() && summary.services.is_empty())
            .then(|| unknown_name_hint(name, &services));
        down.retain(|down| down == name || selected.contains(down));
    }
    let has_row = |name: &str| summary.services.iter().any(|stats| stats.name == name);
    let hints = projects::http_mode_hints(&services, &has_row);
    Ok(TrafficSnapshot {
        down,
        hints: Vec::from_iter(
            hints
                .iter()
                .take(HTTP_MODE_HINTS_MAX)
                .map(|hint| printable_message(&hint.to_string())),
        ),
        summary,
        unknown,
    })
}

async fn sleep_then_fetch_sample(
    agent: &AgentClient,
    window: &str,
    name: Option<&str>,
    at: Instant,
) -> Result<TrafficSnapshot, Error> {
    sleep_until(at).await;
    fetch_traffic_snapshot(agent, window, name).await
}

/// Returns the time at which the agent will have new statistics.
fn next_refresh(latest: &Result<TrafficSnapshot, Error>) -> Instant {
    let millis = latest
        .as_ref()
        .map_or(0, |sample| sample.summary.refresh_ms);
    Instant::now() + DELAY_BETWEEN_FETCHES_MIN.max(Duration::from_millis(millis))
}

/// Shows each new sample until the user quits. While the agent is unreachable, shows the error
/// instead of old statistics.
async fn run_live_view(
    agent: &AgentClient,
    options: &Options,
    first: TrafficSnapshot,
    mut screen: Screen,
) -> Result<(), Error> {
    let (mut window, mut sort, mut latest) = (&*options.window, options.sort, Ok(first));
    let name = options.name.as_deref();
    let mut next = Box::pin(sleep_then_fetch_sample(
        agent,
        window,
        name,
        next_refresh(&latest),
    ));
    loop {
        screen.draw(|width| match &latest {
            Ok(sample) => build_frame(sample, sort, width),
            Err(failure) => ScreenFrame {
                head: vec![printable_message(&format!("{failure}; trying again"))],
                rows: Vec::new(),
            },
        })?;
        tokio::select! {
            received = &mut next => {
                latest = received;
                next = Box::pin(sleep_then_fetch_sample(agent, window, name, next_refresh(&latest)));
            }
            input = screen.next_event() => match input {
                ScreenEvent::End | ScreenEvent::Letter(b'q') => return Ok(()),
                ScreenEvent::Letter(b's') => sort = next_in_cycle(SortColumn::value_variants(), sort),
                ScreenEvent::Letter(b'w') => {
                    window = next_in_cycle(&SUMMARY_WINDOWS.map(|(name, _)| name), window);
                    next = Box::pin(sleep_then_fetch_sample(agent, window, name, Instant::now()));
                }
                ScreenEvent::Letter(_) | ScreenEvent::Redraw => {}
            },
        }
    }
}

/// Returns the choice that follows `current`, wrapping around at the end.
fn next_in_cycle<T: Copy + PartialEq>(choices: &[T], current: T) -> T {
    let position = choices.iter().position(|choice| *choice == current);
    choices[position.map_or(0, |index| (index + 1) % choices.len())]
}

fn build_frame(sample: &TrafficSnapshot, sort: SortColumn, width: usize) -> ScreenFrame {
    let summary = &sample.summary;
    let mut windows = SUMMARY_WINDOWS.iter();
    let window = windows.find(|(_, seconds)| *seconds == summary.window_seconds);
    let hosts = summary.hosts.iter();
    let heading = format!(
        "last {} on {} of {}, by {}   w: window  s: sort  q: quit",
        window.map_or("?", |(name, _)| name),
        hosts.filter(|host| host.missing.is_none()).count(),
        pluralize(summary.hosts.len(), "host"),
        format!("{sort:?}").to_lowercase(),
    );
    let mut head = [vec![heading], table_notes(sample), vec![String::new()]].concat();
    if summary.services.is_empty() {
        head.push(coverage::no_calls_message(summary));
        let rows = Vec::new();
        return ScreenFrame { head, rows };
    }
    let mut rows = traffic_table(summary, sort).lines_by_row(width);
    head.extend(rows.remove(0));
    ScreenFrame { head, rows }
}

/// Returns the notes to show with the table. The first notes name the failing services, because
/// their rows may be off screen. The others say which statistics are missing.
fn table_notes(
    TrafficSnapshot {
        summary,
        down,
        hints,
        ..
    }: &TrafficSnapshot,
) -> Vec<String> {
    let mut notes = Vec::new();
    if !down.is_empty() {
        notes.push(format!("down: {}", abbreviated_list(down)));
    }
    let (mut failing, mut waiting) = (Vec::new(), Vec::new());
    let mut names_by_gap = BTreeMap::<_, Vec<_>>::new();
    for service in &summary.services {
        let name = &service.name;
        if service.failing {
            let share = format_percent(traffic::highest_error_share(service));
            failing.push(format!("{name} ({share})"));
        }
        if service.waiting > 0 {
            waiting.push(format!("{name} ({})", service.waiting));
        }
        for gap in &service.unseen_errors {
            names_by_gap.entry(gap).or_default().push(name.clone());
        }
    }
    if !failing.is_empty() {
        notes.push(format!("failing calls: {}", abbreviated_list(&failing)));
    }
    if !waiting.is_empty() {
        notes.push(format!(
            "requests that wait for over 1 s: {}",
            abbreviated_list(&waiting)
        ));
    }
    notes.extend(coverage::coverage_notes(summary, ExtraStats::Latency));
    notes.extend_from_slice(hints);
    for (gap, names) in names_by_gap {
        let (names, gap) = (abbreviated_list(&names), escape_for_terminal(gap));
        notes.push(format!("* {names}: errors do not include {gap}"));
    }
    notes
}

fn traffic_table(summary: &TrafficSummary, sort: SortColumn) -> Table {
    let key = |service: &ServiceTraffic| match sort {
        SortColumn::Service => None,
        SortColumn::Rate => Some(service.per_second),
        SortColumn::Errors => service.error_share,
        SortColumn::Median => service.p50_ms,
        SortColumn::P99 => service.p99_ms,
        SortColumn::Open => Some(service.open as f64),
    };
    let key = |service| key(service).unwrap_or(-1.0);
    let mut services = Vec::from_iter(&summary.services);
    services.sort_by(|left, right| key(right).total_cmp(&key(left)));
    let mut table = Table::new([
        "SERVICE", "RATE", "ERRORS", "MEDIAN", "P99", "OPEN", "10MIN",
    ]);
    for service in services {
        let rate = match service.unit {
            CallCountUnit::Requests => " req/s",
            CallCountUnit::Connections => " conn/s",
        };
        let cell = |value: Option<f64>, unit| value.map(|value| format_number(value) + unit);
        let mut errors = format_percent(service.error_share);
        if !errors.is_empty() && !service.unseen_errors.is_empty() {
            errors.push('*');
        }
        let cells = [
            Some(service.name.clone()),
            cell(Some(service.per_second), rate),
            Some(errors),
            cell(service.p50_ms, " ms"),
            cell(service.p99_ms, " ms"),
            Some(service.open.to_string()),
            Some(sparkline(&service.curve)),
        ];
        table.add_row(cells.map(Option::unwrap_or_default));
    }
    table
}

/// Returns a sparkline in which each bar shows the sum of two consecutive rates. The lowest bar is
/// used only for zero.
fn sparkline(rates: &[f64]) -> String {
    let sums = Vec::from_iter(rates.chunks(2).map(|pair| pair.iter().sum::<f64>()));
    let highest = sums.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    let bar = |sum: &f64| SPARKLINE_BARS[(sum / highest * 7.0).ceil() as usize];
    sums.iter().map(bar).collect()
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::api_client::scripted::{self, ResponseScript};

    #[tokio::test]
    async fn services_are_down_as_the_agent_reports() {
        let cases = include_str!("../../../api/tests/vectors/conditions.txt").lines();
        let (mut services, mut expected) = (Vec::new(), vec!["called"]);
        for case in cases.filter(|line| !line.starts_with('#')) {
            let words = Vec::from_iter(case.split_whitespace());
            let (name, condition) = (words[0], words[3]);
            services.push(format!(r#"{{"name":"{name}","condition":"{condition}"}}"#));
            expected.extend((condition == "down").then_some(name));
        }
        expected.sort_unstable();
        let traffic = r#"{"at":"2026-02-03T12:00:00Z","window_seconds":60,"refresh_ms":2000,"curve_step_seconds":20,
            "hosts":[],"services":[{"name":"called","down":true},{"name":"plain"},{"name":"sick","down":true}]}"#;
        let services = format!(r#"{{"services":[{}]}}"#, services.join(","));
        let script = ResponseScript::default().with_v2_response("traffic", traffic);
        let (agent, _heads_rx) =
            scripted::start_mock_agent(script.with_v2_response("services", &services)).await;
        assert_eq!(
            fetch_traffic_snapshot(&agent, "1m", None)
                .await
                .unwrap()
                .down,
            expected
        );
    }

    #[test]
    fn frame_sorts_by_a_column_with_unknown_values_last() {
        let summary = r#"{"at":"2026-02-03T12:00:00Z","window_seconds":60,"refresh_ms":2000,"curve_step_seconds":20,
            "hosts":[{"name":"a","seconds":60,"lacks_latency":true},{"name":"b","missing":"no answer in time"}],
            "services":[{"name":"db","per_second":0.004,"error_share":0,"open":8,"unseen_errors":["resets"],"curve":[0,0,0,0]},
                {"name":"shop","unit":"requests","per_second":1234.5,"error_share":0.125,"failing":true,"p50_ms":0.42,"p99_ms":9.1,
                    "curve":[0,0,1,0,50,50,100,100]},
                {"name":"web\u001b","unit":"requests","per_second":2,"p50_ms":12,"p99_ms":1004,"waiting":3}]}"#;
        let summary: TrafficSummary = serde_json::from_str(summary).unwrap();
        let down = vec!["mail".to_owned()];
        let sample = TrafficSnapshot {
            summary,
            down,
            hints: Vec::new(),
            unknown: None,
        };
        let ScreenFrame { head, rows } = build_frame(&sample, SortColumn::P99, 80);
        expect![[r#"
            last 1m on 1 of 2 hosts, by p99   w: window  s: sort  q: quit
            down: mail
            failing calls: shop (12 %)
            requests that wait for over 1 s: web\u{1b} (3)
            b: no figures (no answer in time)
            a: latency is unknown
            * db: errors do not include resets

            SERVICE    RATE          ERRORS  MEDIAN   P99      OPEN  10MIN
            web\u{1b}  2.0 req/s     -       12 ms    1004 ms  0     -
            shop       1234 req/s    12 %    0.42 ms  9.1 ms   0     ▁▂▅█
            db         <0.01 conn/s  0 %*    -        -        8     ▁▁"#]]
        .assert_eq(&[head, rows.concat()].concat().join("\n"));
        let columns = SortColumn::value_variants().iter();
        let first = |sort: &SortColumn| {
            traffic_table(&sample.summary, *sort).format_lines(80)[1][..2].to_owned()
        };
        let expected = ["db", "sh", "sh", "we", "we", "db"];
        assert_eq!(Vec::from_iter(columns.map(first)), expected);
    }
}
