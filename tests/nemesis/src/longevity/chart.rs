//! Draws the figures over time, as one SVG image with a panel for each figure.

use super::figures::{Figure, Figures};
use super::level::Point;
use super::schedule::Schedule;
use std::fmt::Write;
use std::time::Duration;

const WIDTH: f64 = 1_200.0;
const LEFT: f64 = 60.0;
const PLOT_WIDTH: f64 = 1_020.0;
const HEADER_HEIGHT: f64 = 60.0;
const PANEL_HEIGHT: f64 = 200.0;
const PLOT_HEIGHT: f64 = 145.0;
const TIME_TICKS: u32 = 10;
/// Three blues for east's nodes, and three oranges for west's.
const COLORS: [&str; 6] = ["#08306b", "#2b7bba", "#74b3d8", "#8c2d04", "#e6550d", "#fdae6b"];

/// The image of the run so far.
pub(super) fn draw(figures: &Figures, schedule: &Schedule) -> String {
    let height = HEADER_HEIGHT + PANEL_HEIGHT * Figure::ALL.len() as f64;
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {WIDTH} {height}' font-family='sans-serif' \
         font-size='12'>\n<rect width='100%' height='100%' fill='white'/>\n"
    );
    let title = format!(
        "Time blocks of {} s, a TTL of {} s. Grey: faults. Dotted: the end of the reference period. Red: the limit for \
         the peaks between faults.",
        schedule.block.as_secs(),
        schedule.ttl().as_secs()
    );
    text(&mut svg, LEFT, 20.0, "start", &title);
    let all_points = || figures.lines.values().flat_map(|lines| lines.values()).flatten();
    let length = all_points().map(|point| point.at).fold(schedule.length, Duration::max);
    for (index, figure) in Figure::ALL.into_iter().enumerate() {
        let Some(lines) = figures.lines.get(&figure) else {
            continue;
        };
        let levels = figures.levels(figure, schedule);
        let limits = Vec::from_iter(levels.values().flatten().map(|level| level.limit()));
        let values = lines.values().flatten().map(|point| point.value);
        let panel = Panel {
            top: HEADER_HEIGHT + PANEL_HEIGHT * index as f64,
            length,
            value_max: 1.05 * values.chain(limits.iter().copied()).fold(1.0, f64::max),
        };
        let mut title = figure.name().to_owned();
        for (region, level) in levels {
            title.extend(level.map(|level| format!(". In {region}, {level}")));
        }
        panel.draw_frame(&mut svg, figures, &title);
        for (number, (source, points)) in lines.iter().enumerate() {
            let color = COLORS[number * COLORS.len() / lines.len()];
            panel.draw_line(&mut svg, points, color);
            let y = panel.top + 14.0 * (number + 1) as f64;
            let x = LEFT + PLOT_WIDTH + 10.0;
            let _ = writeln!(svg, "<text x='{x}' y='{y}' fill='{color}'>{source}</text>");
        }
        for limit in limits {
            panel.draw_limit(&mut svg, figures.reference_end(schedule), limit);
        }
    }
    svg + "</svg>\n"
}

/// The position and the scales of one figure's plot.
struct Panel {
    top: f64,
    length: Duration,
    value_max: f64,
}

impl Panel {
    fn x(&self, at: Duration) -> f64 {
        LEFT + PLOT_WIDTH * at.div_duration_f64(self.length)
    }

    fn y(&self, value: f64) -> f64 {
        self.top + PLOT_HEIGHT * (1.0 - value / self.value_max)
    }

    fn draw_frame(&self, svg: &mut String, figures: &Figures, title: &str) {
        let top = self.top;
        text(svg, LEFT, top - 8.0, "start", title);
        for outage in &figures.outages {
            let x = self.x(outage.during.start);
            let width = self.x(outage.during.end) - x;
            let _ = writeln!(
                svg,
                "<rect x='{x:.1}' y='{top}' width='{width:.1}' height='{PLOT_HEIGHT}' fill='#e4e4e4'>\
                 <title>{}</title></rect>",
                outage.kind
            );
        }
        let _ = writeln!(
            svg,
            "<rect x='{LEFT}' y='{top}' width='{PLOT_WIDTH}' height='{PLOT_HEIGHT}' fill='none' stroke='#888'/>"
        );
        for value in [0.0, self.value_max / 2.0, self.value_max] {
            text(svg, LEFT - 6.0, self.y(value) + 4.0, "end", &format!("{value:.0}"));
        }
        for tick in 0..=TIME_TICKS {
            let at = self.length * tick / TIME_TICKS;
            let label = format!("{:.0} min", at.as_secs_f64() / 60.0);
            text(svg, self.x(at), top + PLOT_HEIGHT + 15.0, "middle", &label);
        }
    }

    /// Draws the highest point of each pixel's column, so that a long run keeps its peaks and its file stays small.
    fn draw_line(&self, svg: &mut String, points: &[Point], color: &str) {
        let _ = write!(svg, "<polyline fill='none' stroke='{color}' points='");
        for column in points.chunk_by(|left, right| self.x(left.at).round() == self.x(right.at).round()) {
            let peak = column.iter().map(|point| point.value).fold(0.0, f64::max);
            let _ = write!(svg, "{:.0},{:.1} ", self.x(column[0].at), self.y(peak));
        }
        svg.push_str("'/>\n");
    }

    fn draw_limit(&self, svg: &mut String, from: Duration, limit: f64) {
        let x = self.x(from);
        let y = self.y(limit);
        let top = self.top;
        let right = LEFT + PLOT_WIDTH;
        let _ = writeln!(
            svg,
            "<path d='M{x:.1} {top}v{PLOT_HEIGHT}' stroke='black' stroke-dasharray='2 3'/>"
        );
        let _ = writeln!(
            svg,
            "<path d='M{x:.1} {y:.1}H{right}' stroke='red' stroke-dasharray='6 3'/>"
        );
    }
}

fn text(svg: &mut String, x: f64, y: f64, anchor: &str, text: &str) {
    let _ = writeln!(svg, "<text x='{x:.1}' y='{y:.1}' text-anchor='{anchor}'>{text}</text>");
}
