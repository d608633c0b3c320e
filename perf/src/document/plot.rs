//! SVG plots of the HTML report: cost against size, latency against percentile, and loss against
//! load.

use std::iter;

use maud::{Html, html};

use super::number::{axis_label, format_spread};
use super::{Figure, PERCENTILE};
use crate::spread::Spread;

/// One plot, whose figures differ only in the system under test and in their horizontal position.
pub(crate) struct Plot<'a> {
    pub axis_name: &'a str,
    pub unit: &'a str,
    pub axes: Axes,
    pub lines: Vec<Line<'a>>,
}

/// The scale of both axes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Axes {
    /// All values must be positive.
    Logarithmic,
    /// Both axes start at zero.
    Linear,
}

/// The curve of one system under test.
pub(crate) struct Line<'a> {
    pub(super) subject: &'a str,
    pub(super) css_class: String,
    /// Position and values of each point, in ascending order of position.
    pub(super) points: Vec<(f64, Spread)>,
}

/// The plot's geometry in SVG units, which are pixels at its natural size.
const NARROW_WIDTH: f64 = 360.0;
const WIDE_WIDTH: f64 = 680.0;
const SVG_HEIGHT: f64 = 220.0;
const PLOT_LEFT: f64 = 46.0;
const RIGHT_MARGIN: f64 = 14.0;
const PLOT_TOP: f64 = 12.0;
const PLOT_BOTTOM: f64 = 180.0;
const LABEL_WIDTH: f64 = 30.0;

/// The number of colours in `page.css`.
const COLOURS: usize = 7;

impl<'a> Line<'a> {
    /// Builds a curve from the undisturbed figures. Zero is omitted, because the axis is
    /// logarithmic.
    pub(super) fn of(subject: &'a str, css_class: String, figures: &[&Figure]) -> Self {
        let point_of = |figure: &&Figure| {
            let position = figure.key.at.as_ref()?.value;
            let spread = figure.spread().filter(|_| figure.disturbed.is_none())?;
            (spread.low > 0.0 && spread.high.is_finite()).then_some((position, spread))
        };
        let mut points: Vec<(f64, Spread)> = figures.iter().filter_map(point_of).collect();
        points.sort_by(|(left, _), (right, _)| left.total_cmp(right));
        Self { subject, css_class, points }
    }

    /// Builds a curve from single values by their positions. `colour` counts from zero.
    pub(crate) fn through(
        subject: &'a str,
        colour: usize,
        points: impl Iterator<Item = (f64, f64)>,
    ) -> Self {
        let to_point = |(position, value)| Some((position, Spread::of([value])?));
        let mut points: Vec<(f64, Spread)> = points.filter_map(to_point).collect();
        points.sort_by(|(left, _), (right, _)| left.total_cmp(right));
        Self { subject, css_class: format!("s{}", colour % COLOURS), points }
    }
}

impl Plot<'_> {
    /// Renders the plot with its caption, and a legend if it has several lines.
    pub(crate) fn figure(&self, caption: &str, detail: &str) -> Html {
        self.figure_of(NARROW_WIDTH, caption, detail)
    }

    /// As [`Plot::figure`], for the whole width of a page.
    pub(crate) fn wide_figure(&self, caption: &str, detail: &str) -> Html {
        self.figure_of(WIDE_WIDTH, caption, detail)
    }

    fn figure_of(&self, width: f64, caption: &str, detail: &str) -> Html {
        html! {
            figure.plot {
                figcaption { (caption) small { (detail) } }
                (self.draw(width))
                @if self.lines.len() > 1 {
                    p.legend { @for line in &self.lines { span class=(line.css_class) { (line.subject) } " " } }
                }
            }
        }
    }

    /// Renders the SVG, or a note if there are no points.
    fn draw(&self, width: f64) -> Html {
        let right = width - RIGHT_MARGIN;
        let points = || self.lines.iter().flat_map(|line| &line.points);
        let values = points().flat_map(|(_, values)| [values.low, values.high]);
        let Some(values) = Spread::of(values) else {
            return html! { p.note { "No points: all were disturbed, or zero." } };
        };
        let x_values = self.x_ticks(points().map(|(position, _)| *position).collect());
        let (ticks, scaled): (_, fn(f64) -> f64) = match self.axes {
            Axes::Logarithmic => (ticks(values.low, values.high), f64::log10),
            Axes::Linear => (linear_ticks(values.high), |value| value),
        };
        let coordinates = x_values.iter().map(|&position| self.axis_coordinate(position));
        let x_scale = Scale::new(coordinates, [PLOT_LEFT + 8.0, right - 8.0]);
        let y_scale = Scale::new(ticks.iter().copied().map(scaled), [PLOT_BOTTOM, PLOT_TOP]);
        let to_x = |position: f64| x_scale.to_svg(self.axis_coordinate(position));
        let to_y = |value: f64| y_scale.to_svg(scaled(value));
        html! {
            svg viewBox=(format!("0 0 {width} {SVG_HEIGHT}")) role="img" {
                @for tick in &ticks {
                    line.grid x1=(PLOT_LEFT) x2=(right) y1=(round_to_tenth(to_y(*tick))) y2=(round_to_tenth(to_y(*tick))) {}
                    text.value x=(PLOT_LEFT - 6.0) y=(round_to_tenth(to_y(*tick) + 4.0)) { (axis_label(*tick)) }
                }
                @for position in label_positions(&x_values, to_x) {
                    text.place x=(round_to_tenth(to_x(position))) y=(PLOT_BOTTOM + 16.0) { (axis_label(position)) }
                }
                text.place x=((PLOT_LEFT + right) / 2.0) y=(PLOT_BOTTOM + 34.0) { (self.axis_name) }
                @for line in &self.lines { (self.line(line, &to_x, &to_y)) }
            }
        }
    }

    /// The candidates for labels on the horizontal axis, in ascending order.
    fn x_ticks(&self, mut positions: Vec<f64>) -> Vec<f64> {
        positions.sort_by(f64::total_cmp);
        positions.dedup();
        match (self.axes, positions.last()) {
            (Axes::Linear, Some(&highest)) => linear_ticks(highest),
            _ => positions,
        }
    }

    fn line(&self, line: &Line<'_>, x: &impl Fn(f64) -> f64, y: &impl Fn(f64) -> f64) -> Html {
        let svg_point = |(position, values): &(f64, Spread)| {
            format!("{},{}", round_to_tenth(x(*position)), round_to_tenth(y(values.median)))
        };
        let path = line.points.iter().map(svg_point).collect::<Vec<_>>().join(" ");
        html! {
            g class=(line.css_class) {
                polyline points=(path) {}
                @for (position, values) in &line.points {
                    line x1=(round_to_tenth(x(*position))) x2=(round_to_tenth(x(*position))) y1=(round_to_tenth(y(values.low))) y2=(round_to_tenth(y(values.high))) {}
                    circle cx=(round_to_tenth(x(*position))) cy=(round_to_tenth(y(values.median))) r="3" {
                        title { (line.subject) ", " (axis_label(*position)) " " (self.axis_name) ": " (format_spread(values)) " " (self.unit) }
                    }
                }
            }
        }
    }

    /// Maps an x value to the axis's scale. Percentiles are scaled by their tail, so
    /// that 90, 99 and 99.9 are evenly spaced.
    fn axis_coordinate(&self, position: f64) -> f64 {
        const MAX_PERCENTILE: f64 = 99.9999;
        if self.axes == Axes::Linear {
            position
        } else if self.axis_name == PERCENTILE {
            -(1.0 - position.min(MAX_PERCENTILE) / 100.0).log10()
        } else {
            position.max(1e-9).log10()
        }
    }
}

/// A linear mapping from data coordinates to SVG coordinates.
pub(super) struct Scale {
    data_range: [f64; 2],
    svg_range: [f64; 2],
}

impl Scale {
    pub(super) fn new(positions: impl Iterator<Item = f64>, svg_range: [f64; 2]) -> Self {
        let range =
            Spread::of(positions).map_or([0.0, 1.0], |positions| [positions.low, positions.high]);
        Self { data_range: range, svg_range }
    }

    /// Maps a coordinate. A range with only one value maps to the centre.
    pub(super) fn to_svg(&self, position: f64) -> f64 {
        let ([low, high], [begin, end]) = (self.data_range, self.svg_range);
        let fraction = if high > low { (position - low) / (high - low) } else { 0.5 };
        begin + fraction * (end - begin)
    }
}

/// Round tick values that enclose `low` and `high`: 1, 2, 5, 10, or only powers of ten if those
/// would be too many.
pub(super) fn ticks(low: f64, high: f64) -> Vec<f64> {
    let ticks_with = |steps: &'static [f64]| {
        let lowest_decade = 10f64.powf(low.log10().floor());
        let decades = iter::successors(Some(lowest_decade), |decade| Some(decade * 10.0));
        let mut ticks = Vec::new();
        for tick in decades.flat_map(|decade| steps.iter().map(move |step| step * decade)) {
            // Keep only the greatest tick at or below `low`.
            if tick <= low {
                ticks.clear();
            }
            ticks.push(tick);
            if tick >= high && ticks.len() > 1 {
                break;
            }
        }
        ticks
    };
    let fine_ticks = ticks_with(&[1.0, 2.0, 5.0]);
    if fine_ticks.len() <= 7 { fine_ticks } else { ticks_with(&[1.0]) }
}

/// Round tick values at equal distances, from zero to `high` or just above. The last one is 1 if
/// `high` is zero.
fn linear_ticks(high: f64) -> Vec<f64> {
    const MAX_STEPS: u8 = 5;
    // A measured 100 % can be slightly more, and should not extend the axis.
    let high = if high > 0.0 { high * 0.999 } else { 1.0 };
    let least_step = high / f64::from(MAX_STEPS);
    let decade = 10f64.powf(least_step.log10().floor());
    let round_steps = [1.0, 2.0, 5.0].map(|factor| factor * decade);
    let step = round_steps.into_iter().find(|step| *step >= least_step).unwrap_or(10.0 * decade);
    let ticks = (0..=MAX_STEPS).map(|count| f64::from(count) * step);
    ticks.take_while(|tick| tick - step < high).collect()
}

/// Selects the positions whose labels do not overlap.
fn label_positions(positions: &[f64], x: impl Fn(f64) -> f64) -> Vec<f64> {
    let mut labelled: Vec<f64> = Vec::new();
    for &position in positions {
        if labelled.last().is_none_or(|&last| x(position) - x(last) >= LABEL_WIDTH) {
            labelled.push(position);
        }
    }
    labelled
}

pub(super) fn round_to_tenth(coordinate: f64) -> f64 {
    (coordinate * 10.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axis_ticks_are_round_numbers_that_enclose_all_values() {
        assert_eq!(ticks(5.3, 5.4), [5.0, 10.0]);
        assert_eq!(ticks(1.0, 1.0), [1.0, 2.0]);
        assert_eq!(ticks(14.0, 257.0), [10.0, 20.0, 50.0, 100.0, 200.0, 500.0]);
        assert_eq!(ticks(3.0, 67_000.0), [1.0, 10.0, 100.0, 1e3, 1e4, 1e5]);
    }

    #[test]
    fn linear_ticks_start_at_zero() {
        assert_eq!(linear_ticks(100.01), [0.0, 20.0, 40.0, 60.0, 80.0, 100.0]);
        assert_eq!(linear_ticks(257.0), [0.0, 100.0, 200.0, 300.0]);
        assert_eq!(linear_ticks(0.0).last(), Some(&1.0));
    }

    #[test]
    fn overlapping_labels_are_omitted() {
        let positions = label_positions(&[0.0, 29.0, 31.0, 60.0, 67.0], |position| position);
        assert_eq!(positions, [0.0, 31.0, 67.0]);
    }

    #[test]
    fn p90_p99_and_p999_are_evenly_spaced_and_an_empty_plot_shows_a_note() {
        let flat_spread = |median| Spread { median, low: median, high: median };
        let points = [(90.0, 5.0), (99.0, 6.0), (99.9, 7.0), (100.0, 9.0)];
        let points = points.map(|(percentile, median)| (percentile, flat_spread(median))).to_vec();
        let line = Line { subject: "heddle", css_class: "s0".to_owned(), points };
        let plot =
            Plot { axis_name: PERCENTILE, unit: "µs", axes: Axes::Logarithmic, lines: vec![line] };
        let distance = |left, right| plot.axis_coordinate(right) - plot.axis_coordinate(left);
        assert!((distance(90.0, 99.0) - distance(99.0, 99.9)).abs() < 1e-9);
        assert!(distance(99.9, 100.0).is_finite());
        let svg = plot.draw(NARROW_WIDTH).into_string();
        assert_eq!(svg.matches("<circle").count(), 4);
        assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
        let empty = Plot { lines: Vec::new(), ..plot };
        assert!(empty.draw(NARROW_WIDTH).into_string().contains("disturbed"));
    }
}
