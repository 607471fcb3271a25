//! `sidecar top`: rate, errors and latency of each service over all hosts, live on a terminal.

use std::time::Duration;

use ::traffic::WINDOWS;
use api::schema::{ServiceTraffic, TrafficSummary, Unit};
use clap::{Args, ValueEnum, builder::PossibleValuesParser};
use tokio::time::{Instant, sleep_until};

use super::{
    Exit, Failure,
    address::Connection,
    api::Agent,
    output::{Output, tell},
    screen::Screen,
    table::Table,
    text::printable_message,
    traffic::{fetch, notes},
};

/// Pause after a failed request, and the shortest one after a summary.
const RETRY: Duration = Duration::from_secs(1);
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Time that the figures cover. On a terminal, the key w changes it.
    #[arg(long, default_value = "1m", value_parser = PossibleValuesParser::new(WINDOWS.map(|(name, _)| name)))]
    window: String,
    /// Column to sort by. On a terminal, the key s changes it.
    #[arg(long, value_name = "COLUMN", default_value = "rate")]
    sort: Column,
    #[command(flatten)]
    connection: Connection,
    /// Print the API's JSON document once, with the callers of each service.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Column {
    Service,
    Rate,
    Errors,
    Median,
    P99,
    Open,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<Exit, Failure> {
    let agent = Agent::of(&options.connection)?;
    let document = fetch(&agent, &options.window, None).await?;
    let summary: TrafficSummary = document.read()?;
    if options.json {
        output.json(&document.text)?;
    } else if let Some(screen) = Screen::open() {
        follow(&agent, options, summary, screen).await?;
    } else {
        output.table(&table(&summary, options.sort))?;
        notes(&summary, true).iter().for_each(|note| tell(note));
    }
    Ok(Exit::Ok)
}

/// Shows each new summary until the user quits. While the agent is away, shows the reason in place of old figures.
async fn follow(
    agent: &Agent,
    options: &Options,
    first: TrafficSummary,
    mut screen: Screen,
) -> Result<(), Failure> {
    let request = |window, at| {
        Box::pin(async move {
            sleep_until(at).await;
            fetch(agent, window, None).await?.read::<TrafficSummary>()
        })
    };
    let due = |summary: &Result<TrafficSummary, Failure>| {
        let millis = summary.as_ref().map_or(0, |summary| summary.refresh_ms);
        Instant::now() + RETRY.max(Duration::from_millis(millis))
    };
    let (mut window, mut sort, mut summary) = (&*options.window, options.sort, Ok(first));
    let mut next = request(window, due(&summary));
    loop {
        screen.draw(|width| match &summary {
            Ok(summary) => frame(summary, sort, width),
            Err(failure) => vec![printable_message(&format!("{failure}; trying again"))],
        })?;
        tokio::select! {
            received = &mut next => {
                next = request(window, due(&received));
                summary = received;
            }
            key = screen.key() => match key {
                None | Some(b'q') => return Ok(()),
                Some(b's') => sort = after(Column::value_variants(), sort),
                Some(b'w') => {
                    window = after(&WINDOWS.map(|(name, _)| name), window);
                    next = request(window, Instant::now());
                }
                Some(_) => {}
            },
        }
    }
}

/// Returns the next choice, and the first one after the last.
fn after<T: Copy + PartialEq>(choices: &[T], current: T) -> T {
    let position = choices.iter().position(|choice| *choice == current);
    choices[position.map_or(0, |index| (index + 1) % choices.len())]
}

fn frame(summary: &TrafficSummary, sort: Column, width: usize) -> Vec<String> {
    let mut windows = WINDOWS.iter();
    let window = windows.find(|(_, seconds)| *seconds == summary.window_seconds);
    let hosts = summary.hosts.iter();
    let heading = format!(
        "last {} on {} of {} hosts, by {}   w: window  s: sort  q: quit",
        window.map_or("?", |(name, _)| name),
        hosts.filter(|host| host.missing.is_none()).count(),
        summary.hosts.len(),
        format!("{sort:?}").to_lowercase(),
    );
    let rows = match summary.services.is_empty() {
        true => vec!["no calls at any ServicePort".to_owned()],
        false => table(summary, sort).lines(width),
    };
    let lines = [
        vec![heading],
        notes(summary, true),
        vec![String::new()],
        rows,
    ];
    lines.concat()
}

fn table(summary: &TrafficSummary, sort: Column) -> Table {
    let key = |service: &ServiceTraffic| match sort {
        Column::Service => None,
        Column::Rate => Some(service.per_second),
        Column::Errors => service.error_share,
        Column::Median => service.p50_ms,
        Column::P99 => service.p99_ms,
        Column::Open => Some(service.open as f64),
    };
    let key = |service| key(service).unwrap_or(-1.0);
    let mut services = Vec::from_iter(&summary.services);
    services.sort_by(|left, right| key(right).total_cmp(&key(left)));
    let mut table = Table::new([
        "SERVICE", "RATE", "ERRORS", "MEDIAN", "P99", "OPEN", "10MIN",
    ]);
    for service in services {
        let rate = match service.unit {
            Unit::Requests => " req/s",
            Unit::Connections => " conn/s",
        };
        let cell = |value: Option<f64>, unit| value.map(|value| figure(value) + unit);
        let cells = [
            Some(service.name.clone()),
            cell(Some(service.per_second), rate),
            cell(service.error_share.map(|share| share * 100.0), " %"),
            cell(service.p50_ms, " ms"),
            cell(service.p99_ms, " ms"),
            Some(service.open.to_string()),
            Some(curve(&service.curve)),
        ];
        table.row(cells.map(Option::unwrap_or_default));
    }
    table
}

/// Formats a number with two or more significant digits.
fn figure(value: f64) -> String {
    match value {
        0.0 | 10.0.. => format!("{value:.0}"),
        1.0.. => format!("{value:.1}"),
        0.01.. => format!("{value:.2}"),
        _ => "<0.01".to_owned(),
    }
}

/// Draws one bar for each two rates. Only a rate of zero has the lowest bar.
fn curve(rates: &[f64]) -> String {
    let sums = Vec::from_iter(rates.chunks(2).map(|pair| pair.iter().sum::<f64>()));
    let highest = sums.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    let bar = |sum: &f64| BARS[(sum / highest * 7.0).ceil() as usize];
    sums.iter().map(bar).collect()
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn frame_sorts_by_a_column_with_unknown_values_last() {
        let summary = r#"{"at":"2026-02-03T12:00:00Z","window_seconds":60,"refresh_ms":2000,"curve_step_seconds":20,
            "hosts":[{"name":"a","seconds":60,"lacks_latency":true},{"name":"b","missing":"no answer in time"}],
            "services":[{"name":"db","per_second":0.004,"error_share":0,"open":8,"curve":[0,0,0,0]},
                {"name":"shop","unit":"requests","per_second":1234.5,"error_share":0.0125,"p50_ms":0.42,"p99_ms":9.1,
                    "curve":[0,0,1,0,50,50,100,100]},
                {"name":"web\u001b","unit":"requests","per_second":2,"p50_ms":12,"p99_ms":1004}]}"#;
        let summary: TrafficSummary = serde_json::from_str(summary).unwrap();
        expect![[r#"
            last 1m on 1 of 2 hosts, by p99   w: window  s: sort  q: quit
            a: latency is unknown
            b: no figures: no answer in time

            SERVICE    RATE          ERRORS  MEDIAN   P99      OPEN  10MIN
            web\u{1b}  2.0 req/s     -       12 ms    1004 ms  0     -
            shop       1234 req/s    1.2 %   0.42 ms  9.1 ms   0     ▁▂▅█
            db         <0.01 conn/s  0 %     -        -        8     ▁▁"#]]
        .assert_eq(&frame(&summary, Column::P99, 80).join("\n"));
        let columns = Column::value_variants().iter();
        let first = |sort: &Column| table(&summary, *sort).lines(80)[1][..2].to_owned();
        let expected = ["db", "sh", "sh", "we", "we", "db"];
        assert_eq!(Vec::from_iter(columns.map(first)), expected);
    }
}
