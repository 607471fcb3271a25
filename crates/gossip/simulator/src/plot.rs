//! The report as a self-contained SVG plot: how changes spread, and the traffic over time.
//!
//! It loads nothing from the network and contains no script, so it can be mailed, embedded in a
//! page or committed. It follows the viewer's light or dark colour scheme. A report has no free
//! text, so nothing needs to be escaped.

mod axis;
#[cfg(test)]
mod tests;

use axis::Axis;

use super::{
    report::{ChangePropagationStats, HostLoadDistribution, SimulationReport, TrafficSample},
    units,
};

const SVG_WIDTH: f64 = 900.0;
const SVG_HEIGHT: f64 = 700.0;
/// X coordinate of the left edge of both panels.
const PANEL_LEFT_X: f64 = 84.0;
const PANEL_RIGHT_X: f64 = 860.0;
/// Y coordinate of the top edge of the panel that shows how changes spread.
const PROPAGATION_PANEL_TOP_Y: f64 = 110.0;
const TRAFFIC_PANEL_TOP_Y: f64 = 420.0;
const PANEL_HEIGHT: f64 = 230.0;

/// Shares of hosts, each with its label. For each share, the plot prints how long a change takes to
/// reach that many hosts.
const PLOTTED_SHARES: [(f64, &str); 3] = [(0.5, "50 %"), (0.99, "99 %"), (0.999, "99.9 %")];
/// Maximum number of points in a line of the traffic panel. More points would be too close together
/// to see.
const TRAFFIC_LINE_POINTS_MAX: usize = 400;

/// A line in a panel: its CSS class, and its points as values of the axes.
type PlotLine = (&'static str, Vec<(f64, f64)>);

/// Returns the plot as an XML document.
pub fn render_svg(report: &SimulationReport) -> String {
    let title = format!(
        "How changes spread among {}",
        report.settings.describe_cluster()
    );
    let mut canvas = SvgCanvas(format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {SVG_WIDTH} {SVG_HEIGHT}\" \
         width=\"{SVG_WIDTH}\" height=\"{SVG_HEIGHT}\" role=\"img\">\n\
         <title>{title}</title>\n<style>\n{}</style>\n\
         <rect class=\"back\" width=\"{SVG_WIDTH}\" height=\"{SVG_HEIGHT}\"/>\n",
        include_str!("plot/style.css")
    ));
    canvas.draw_text("title", (24.0, 34.0), &title);
    canvas.draw_text("note", (24.0, 56.0), &report.settings.describe_run());
    canvas.draw_propagation_panel(report.spread.as_ref());
    canvas.draw_traffic_panel(&report.traffic);
    canvas.0 + "</svg>\n"
}

struct SvgCanvas(String);

impl SvgCanvas {
    fn draw_propagation_panel(&mut self, spread: Option<&ChangePropagationStats>) {
        let heading = "Hosts that know of a change, by the time since the change";
        let Some(spread) = spread else {
            return self.draw_heading(PROPAGATION_PANEL_TOP_Y, heading, "no change was made");
        };
        let Some(last) = spread.curve.last() else {
            return self.draw_heading(
                PROPAGATION_PANEL_TOP_Y,
                heading,
                "no host heard of a change",
            );
        };
        self.draw_heading(
            PROPAGATION_PANEL_TOP_Y,
            heading,
            &spread.describe_completion(),
        );
        let x = Axis::logarithmic(1.0, last.ms, units::format_millis);
        let y = Axis::linear(100.0, |percent| format!("{percent} %"));
        // The curve continues horizontally to both edges.
        let mut points = vec![(0.0, 0.0)];
        points.extend((spread.curve.iter()).map(|point| (point.ms, point.share * 100.0)));
        points.push((f64::INFINITY, last.share * 100.0));
        self.draw_panel(PROPAGATION_PANEL_TOP_Y, &x, &y, &[("mean", points)]);
        for ((share, name), below_top) in PLOTTED_SHARES.into_iter().zip([176.0, 198.0, 220.0]) {
            if let Some(point) = spread.curve.iter().find(|point| point.share >= share) {
                let label = format!("{name}: {}", units::format_millis(point.ms.max(0.0)));
                self.draw_text(
                    "mean end",
                    (PANEL_RIGHT_X - 8.0, PROPAGATION_PANEL_TOP_Y + below_top),
                    &label,
                );
            }
        }
    }

    fn draw_traffic_panel(&mut self, samples: &[TrafficSample]) {
        let heading = "Sent by a host, by the virtual time since the start";
        let Some(last) = samples.last() else {
            return self.draw_heading(TRAFFIC_PANEL_TOP_Y, heading, "no traffic was sampled");
        };
        let lines = [
            ("max", downsample_to_peaks(samples, |load| load.max)),
            ("p99", downsample_to_peaks(samples, |load| load.p99)),
            ("mean", downsample_to_peaks(samples, |load| load.mean)),
        ];
        let legend =
            (lines.each_ref()).map(|(name, _)| format!("<tspan class=\"{name}\">{name}</tspan>"));
        self.draw_heading(TRAFFIC_PANEL_TOP_Y, heading, &legend.join(", "));
        let rates = lines.iter().flat_map(|(_, points)| points);
        let rates = rates.map(|(_, rate)| *rate).filter(|rate| *rate > 0.0);
        let low = rates.clone().reduce(f64::min).unwrap_or(0.0);
        let x = Axis::linear(last.at_s, |seconds| format!("{seconds} s"));
        // Use a logarithmic axis. On a linear one, a single busy host would squash the line of the
        // mean.
        let y = Axis::logarithmic(low, rates.fold(0.0, f64::max), units::format_rate);
        self.draw_panel(TRAFFIC_PANEL_TOP_Y, &x, &y, &lines);
    }

    fn draw_heading(&mut self, top: f64, heading: &str, note: &str) {
        self.draw_text("heading", (PANEL_LEFT_X, top - 14.0), heading);
        self.draw_text("note end", (PANEL_RIGHT_X, top - 14.0), note);
    }

    /// Draws a grid with labels, and the lines in it.
    fn draw_panel(&mut self, top: f64, x: &Axis, y: &Axis, lines: &[PlotLine]) {
        let bottom = top + PANEL_HEIGHT;
        let column =
            |value| PANEL_LEFT_X + x.relative_position(value) * (PANEL_RIGHT_X - PANEL_LEFT_X);
        let row = |value| bottom - y.relative_position(value) * PANEL_HEIGHT;
        for &tick in &x.ticks {
            self.draw_polyline("grid", [(column(tick), top), (column(tick), bottom)]);
            self.draw_text("middle", (column(tick), bottom + 20.0), &(x.label)(tick));
        }
        for &tick in &y.ticks {
            self.draw_polyline(
                "grid",
                [(PANEL_LEFT_X, row(tick)), (PANEL_RIGHT_X, row(tick))],
            );
            self.draw_text(
                "end",
                (PANEL_LEFT_X - 8.0, row(tick) + 4.5),
                &(y.label)(tick),
            );
        }
        for (class, points) in lines {
            self.draw_polyline(class, points.iter().map(|&(x, y)| (column(x), row(y))));
        }
    }

    fn draw_text(&mut self, class: &str, (x, y): (f64, f64), text: &str) {
        self.0 += &format!("<text class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\">{text}</text>\n");
    }

    fn draw_polyline(&mut self, class: &str, pixels: impl IntoIterator<Item = (f64, f64)>) {
        let pixels = pixels.into_iter().map(|(x, y)| format!("{x:.1},{y:.1}"));
        let points = pixels.collect::<Vec<_>>().join(" ");
        self.0 += &format!("<polyline class=\"{class}\" points=\"{points}\"/>\n");
    }
}

/// Returns the (time, rate) points of one line, where `rate` selects the statistic. Neighbouring
/// samples are merged into their maximum, so that at most `TRAFFIC_LINE_POINTS_MAX` points remain
/// and no peak is lost.
fn downsample_to_peaks(
    samples: &[TrafficSample],
    rate: fn(&HostLoadDistribution) -> f64,
) -> Vec<(f64, f64)> {
    let peak = |samples: &[TrafficSample]| {
        let rates = samples
            .iter()
            .map(|sample| rate(&sample.bytes_per_host_per_s));
        Some((samples.last()?.at_s, rates.fold(0.0, f64::max)))
    };
    let per_point = samples.len().div_ceil(TRAFFIC_LINE_POINTS_MAX).max(1);
    samples.chunks(per_point).filter_map(peak).collect()
}
