//! The report as text for a terminal of 80 columns.
//!
//! For people only: programs read the JSON form. Colours add no information. The caller decides
//! whether to use them, as only it knows whether the output is a terminal.

use super::{
    report::{ChangePropagationStats, RunTotals, SimulationReport},
    units,
};

/// Maximum width of a table row in characters. Tables with five value columns use all of it.
const TABLE_CHARS_MAX: usize = 80;
/// Width of the name column in tables with fewer than five columns.
const NAME_COLUMN_WIDTH: usize = 44;
/// Width of a value, without the space before it.
const VALUE_COLUMN_WIDTH: usize = 10;
/// Placeholder for a missing value.
const MISSING_VALUE_TEXT: &str = "-";

/// Formats the report, with terminal colours if `colours` is set.
pub fn render_text(report: &SimulationReport, colours: bool) -> String {
    let mut table = TextReportWriter {
        text: String::new(),
        colours,
    };
    table.write_line(LineStyle::Heading, &report.settings.describe_cluster());
    table.write_line(LineStyle::Plain, &report.settings.describe_run());
    if let Some(spread) = &report.spread {
        table.write_propagation_delays(spread);
    }
    if !report.phases.is_empty() {
        table.write_heading("Phase", &["took", "limit"]);
    }
    for phase in &report.phases {
        let took = phase.outcome_s.map(units::format_seconds);
        let limit = units::format_seconds(phase.limit_s);
        let values = [took.as_deref().unwrap_or("timed out"), &limit];
        table.write_row(LineStyle::bad_if(took.is_none()), phase.name, &values);
    }
    table.write_traffic(report);
    table.write_totals(&report.totals);
    table.text
}

#[derive(Clone, Copy)]
enum LineStyle {
    Plain,
    Heading,
    Bad,
}

impl LineStyle {
    fn bad_if(is_bad: bool) -> Self {
        if is_bad { Self::Bad } else { Self::Plain }
    }
}

struct TextReportWriter {
    text: String,
    colours: bool,
}

impl TextReportWriter {
    fn write_propagation_delays(&mut self, spread: &ChangePropagationStats) {
        self.write_heading("Time from a change", &["p50", "p90", "p99", "p99.9", "max"]);
        for (name, quantiles) in [
            ("until a host knows", spread.quantiles_ms),
            ("until every host knows", spread.everywhere_ms),
        ] {
            match quantiles.map(|ms| [ms.p50, ms.p90, ms.p99, ms.p99_9, ms.max]) {
                Some(values) => {
                    self.write_row(LineStyle::Plain, name, &values.map(units::format_millis));
                }
                None => self.write_row(LineStyle::Plain, name, &[MISSING_VALUE_TEXT; 5]),
            }
        }
        let missing = units::format_count(spread.missing);
        let pairs = units::format_count(spread.heard + spread.missing);
        let reach = spread.describe_completion();
        let line = format!("  {reach}; {missing} of {pairs} arrivals missing");
        self.write_line(LineStyle::bad_if(spread.missing > 0), &line);
        if let Some(slowest) = &spread.slowest_change {
            let last_ms = slowest.last_ms.filter(|_| slowest.missing == 0);
            let time = |ms: Option<f64>| ms.map_or_else(|| "never".into(), units::format_millis);
            let (number, half, all) = (slowest.change, time(slowest.p50_ms), time(last_ms));
            let line = format!("  slowest, number {number}: half of the hosts {half}, all {all}");
            self.write_line(LineStyle::Plain, &line);
        }
    }

    fn write_traffic(&mut self, report: &SimulationReport) {
        self.write_heading("Sent by a host", &["mean", "p99", "max"]);
        let mean = units::format_rate(report.totals.mean_bytes_per_host_per_s);
        self.write_row(
            LineStyle::Plain,
            "in the whole run",
            &[mean.as_str(), MISSING_VALUE_TEXT, MISSING_VALUE_TEXT],
        );
        let loads = report
            .traffic
            .iter()
            .map(|sample| sample.bytes_per_host_per_s);
        if let Some(busiest) = loads.clone().max_by(|a, b| a.mean.total_cmp(&b.mean)) {
            let rates = [busiest.mean, busiest.p99, busiest.max].map(units::format_rate);
            self.write_row(LineStyle::Plain, "when all together sent most", &rates);
            let peak = units::format_rate(loads.map(|load| load.max).fold(0.0, f64::max));
            self.write_row(
                LineStyle::Plain,
                "the busiest host ever",
                &[MISSING_VALUE_TEXT, MISSING_VALUE_TEXT, &peak],
            );
        }
    }

    fn write_totals(&mut self, totals: &RunTotals) {
        self.write_heading("In total", &["number", "bytes"]);
        let datagram_bytes = totals.bytes.saturating_sub(totals.bytes_by_stream);
        for (name, number, bytes) in [
            ("datagrams", totals.datagrams, datagram_bytes),
            ("streams", totals.streams, totals.bytes_by_stream),
        ] {
            let values = [
                units::format_count(number),
                units::format_bytes(bytes as f64),
            ];
            self.write_row(LineStyle::Plain, name, &values);
        }
        for (name, number) in [
            ("false deaths", totals.false_deaths),
            ("lost services", totals.lost_services),
            ("zombies", totals.zombies),
        ] {
            self.write_row(
                LineStyle::bad_if(number > 0),
                name,
                &[units::format_count(number)],
            );
        }
        let [wall, cpu] = [totals.wall_s, totals.cpu_s].map(units::format_seconds);
        self.text += &format!("\nSimulated in {wall}, {cpu} of processor time");
        if let Some(mib) = totals.peak_memory_mib {
            self.text += &format!(", at most {mib:.0} MiB of memory");
        }
        self.text.push('\n');
    }

    fn write_heading(&mut self, name: &str, columns: &[&str]) {
        self.text.push('\n');
        self.write_line(LineStyle::Heading, &align_columns(name, columns));
    }

    fn write_row(&mut self, style: LineStyle, name: &str, values: &[impl AsRef<str>]) {
        self.write_line(style, &align_columns(&format!("  {name}"), values));
    }

    fn write_line(&mut self, style: LineStyle, line: &str) {
        self.text += &match style {
            LineStyle::Heading if self.colours => format!("\x1b[1m{line}\x1b[0m\n"),
            LineStyle::Bad if self.colours => format!("\x1b[1;31m{line}\x1b[0m\n"),
            _ => format!("{line}\n"),
        };
    }
}

fn align_columns(name: &str, values: &[impl AsRef<str>]) -> String {
    let name_chars =
        NAME_COLUMN_WIDTH.min(TABLE_CHARS_MAX - values.len() * (VALUE_COLUMN_WIDTH + 1));
    let mut line = format!("{name:<name_chars$}");
    for value in values {
        line += &format!(" {:>VALUE_COLUMN_WIDTH$}", value.as_ref());
    }
    line
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::report::tests::sample;

    #[test]
    fn full_report_is_formatted() {
        expect![[r#"
            1,000 hosts, 10 services each
            scenario change for 120 s, network lan, seed 42

            Time from a change               p50        p90        p99      p99.9        max
              until a host knows          140 ms     281 ms     624 ms     1.72 s     1.75 s
              until every host knows      1.73 s     1.75 s     1.75 s     1.75 s     1.75 s
              20 of 20 changes reached all; 0 of 19,980 arrivals missing
              slowest, number 19: half of the hosts 158 ms, all 1.75 s

            Phase                                              took      limit
              identical digests after contact                12.4 s       60 s
              dead host's services gone everywhere        timed out       30 s

            Sent by a host                                     mean        p99        max
              in the whole run                            1.03 kB/s          -          -
              when all together sent most                 6.22 kB/s  13.7 kB/s  24.8 kB/s
              the busiest host ever                               -          -  24.8 kB/s

            In total                                         number      bytes
              datagrams                                   1,234,567    77.8 MB
              streams                                         4,321    45.7 MB
              false deaths                                        0
              lost services                                       3
              zombies                                             0

            Simulated in 33.5 s, 31.3 s of processor time, at most 413 MiB of memory
        "#]]
        .assert_eq(&render_text(&sample(), false));
    }

    #[test]
    fn empty_report_is_formatted() {
        let report = SimulationReport {
            spread: None,
            phases: Vec::new(),
            traffic: Vec::new(),
            totals: RunTotals::default(),
            ..sample()
        };
        expect![[r#"
            1,000 hosts, 10 services each
            scenario change for 120 s, network lan, seed 42

            Sent by a host                                     mean        p99        max
              in the whole run                                0 B/s          -          -

            In total                                         number      bytes
              datagrams                                           0        0 B
              streams                                             0        0 B
              false deaths                                        0
              lost services                                       0
              zombies                                             0

            Simulated in 0 ms, 0 ms of processor time
        "#]]
        .assert_eq(&render_text(&report, false));
    }

    #[test]
    fn colours_do_not_change_the_text() {
        let plain = render_text(&sample(), false);
        assert!(!plain.contains('\x1b'));
        let mut coloured = render_text(&sample(), true);
        assert!(coloured.contains("\x1b[1;31m  lost services"));
        for sgr in ["\x1b[0m", "\x1b[1m", "\x1b[1;31m"] {
            coloured = coloured.replace(sgr, "");
        }
        assert_eq!(coloured, plain);
    }

    #[test]
    fn large_numbers_stay_within_80_columns() {
        let mut report = sample();
        report.settings.network = crate::options::NetworkProfile::Partition;
        report.settings.scenario = crate::options::Scenario::Partition;
        report.settings.seed = u64::MAX;
        report.totals.datagrams = 999_999_999_999;
        let spread = report.spread.as_mut().unwrap();
        (spread.changes, spread.changes_everywhere) = (4_096, 2_048);
        (spread.heard, spread.missing) = (32_000_000, 32_000_000);
        for line in render_text(&report, false).lines() {
            assert!(line.chars().count() <= 80, "{line}");
        }
    }
}
