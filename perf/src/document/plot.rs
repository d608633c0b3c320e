//! SVG plots of the HTML report: cost against size on log-log axes, and latency against percentile.

use std::iter;

use maud::{Markup, html};

use super::number::{label, spread};
use super::{Figure, PERCENTILE};
use crate::spread::Spread;

/// What one plot shows: figures that differ in subject and place only.
pub(super) struct Plot<'a> {
    pub(super) axis: &'a str,
    pub(super) unit: &'a str,
    pub(super) lines: Vec<Line<'a>>,
}

/// A subject's curve.
pub(super) struct Line<'a> {
    pub(super) subject: &'a str,
    /// The class of elements that have its colour.
    pub(super) class: String,
    /// By rising place.
    pub(super) points: Vec<(f64, Spread)>,
}

/// In units of the drawing, which are pixels where it has its natural size.
const WIDTH: f64 = 360.0;
const HEIGHT: f64 = 220.0;
const LEFT: f64 = 46.0;
const RIGHT: f64 = 346.0;
const TOP: f64 = 12.0;
const BOTTOM: f64 = 180.0;
/// What a label on the horizontal axis needs.
const LABEL: f64 = 30.0;

impl<'a> Line<'a> {
    /// Of figures that were not disturbed; a logarithmic axis has no place for zero.
    pub(super) fn of(subject: &'a str, class: String, figures: &[&Figure]) -> Self {
        let point = |figure: &&Figure| {
            let place = figure.key.at.as_ref()?.value;
            let values = figure.spread().filter(|_| figure.disturbed.is_none())?;
            (values.low > 0.0 && values.high.is_finite()).then_some((place, values))
        };
        let mut points: Vec<(f64, Spread)> = figures.iter().filter_map(point).collect();
        points.sort_by(|(one, _), (other, _)| one.total_cmp(other));
        Self { subject, class, points }
    }
}

impl Plot<'_> {
    /// The drawing, or a sentence where there are no points.
    pub(super) fn draw(&self) -> Markup {
        let points = || self.lines.iter().flat_map(|line| &line.points);
        let values = points().flat_map(|(_, values)| [values.low, values.high]);
        let Some(values) = Spread::of(values) else {
            return html! { p.note { "No points: all were disturbed, or zero." } };
        };
        let mut places: Vec<f64> = points().map(|(place, _)| *place).collect();
        places.sort_by(f64::total_cmp);
        places.dedup();
        let ticks = ticks(values.low, values.high);
        let across =
            Scale::new(places.iter().map(|&place| self.along(place)), [LEFT + 8.0, RIGHT - 8.0]);
        let up = Scale::new(ticks.iter().map(|tick| tick.log10()), [BOTTOM, TOP]);
        let x = |place: f64| across.at(self.along(place));
        let y = |value: f64| up.at(value.log10());
        html! {
            svg viewBox=(format!("0 0 {WIDTH} {HEIGHT}")) role="img" {
                @for tick in &ticks {
                    line.grid x1=(LEFT) x2=(RIGHT) y1=(px(y(*tick))) y2=(px(y(*tick))) {}
                    text.value x=(LEFT - 6.0) y=(px(y(*tick) + 4.0)) { (label(*tick)) }
                }
                @for place in apart(&places, x) {
                    text.place x=(px(x(place))) y=(BOTTOM + 16.0) { (label(place)) }
                }
                text.place x=((LEFT + RIGHT) / 2.0) y=(BOTTOM + 34.0) { (self.axis) }
                @for line in &self.lines { (self.line(line, &x, &y)) }
            }
        }
    }

    fn line(&self, line: &Line<'_>, x: &impl Fn(f64) -> f64, y: &impl Fn(f64) -> f64) -> Markup {
        let corner =
            |(place, values): &(f64, Spread)| format!("{},{}", px(x(*place)), px(y(values.median)));
        let path = line.points.iter().map(corner).collect::<Vec<_>>().join(" ");
        html! {
            g class=(line.class) {
                polyline points=(path) {}
                @for (place, values) in &line.points {
                    line x1=(px(x(*place))) x2=(px(x(*place))) y1=(px(y(values.low))) y2=(px(y(values.high))) {}
                    circle cx=(px(x(*place))) cy=(px(y(values.median))) r="3" {
                        title { (line.subject) ", " (label(*place)) " " (self.axis) ": " (spread(values)) " " (self.unit) }
                    }
                }
            }
        }
    }

    /// How far along its axis a place is, before it is scaled. A percentile counts by its nines, so
    /// that 99 is as far from 90 as 99.9 from 99.
    fn along(&self, place: f64) -> f64 {
        const MOST: f64 = 99.9999;
        if self.axis == PERCENTILE {
            -(1.0 - place.min(MOST) / 100.0).log10()
        } else {
            place.max(1e-9).log10()
        }
    }
}

/// Maps a range to a range of the drawing.
struct Scale {
    from: [f64; 2],
    to: [f64; 2],
}

impl Scale {
    fn new(places: impl Iterator<Item = f64>, to: [f64; 2]) -> Self {
        let ends = Spread::of(places).map_or([0.0, 1.0], |places| [places.low, places.high]);
        Self { from: ends, to }
    }

    /// A range of one value only is drawn in the middle.
    fn at(&self, place: f64) -> f64 {
        let ([low, high], [begin, end]) = (self.from, self.to);
        let share = if high > low { (place - low) / (high - low) } else { 0.5 };
        begin + share * (end - begin)
    }
}

/// Round values of which the first is at most `low` and the last at least `high`: 1, 2, 5, 10, or
/// powers of ten alone where those would be many.
fn ticks(low: f64, high: f64) -> Vec<f64> {
    let between = |steps: &'static [f64]| {
        let first = 10f64.powf(low.log10().floor());
        let decades = iter::successors(Some(first), |decade| Some(decade * 10.0));
        let mut ticks = Vec::new();
        for tick in decades.flat_map(|decade| steps.iter().map(move |step| step * decade)) {
            // Of those that are not above anything, the greatest is enough.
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
    let fine = between(&[1.0, 2.0, 5.0]);
    if fine.len() <= 7 { fine } else { between(&[1.0]) }
}

/// The places whose labels don't run into each other.
fn apart(places: &[f64], x: impl Fn(f64) -> f64) -> Vec<f64> {
    let mut apart: Vec<f64> = Vec::new();
    for &place in places {
        if apart.last().is_none_or(|&last| x(place) - x(last) >= LABEL) {
            apart.push(place);
        }
    }
    apart
}

/// A coordinate with no more digits than a screen shows.
fn px(coordinate: f64) -> f64 {
    (coordinate * 10.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_and_enclose_all_values() {
        assert_eq!(ticks(5.3, 5.4), [5.0, 10.0]);
        assert_eq!(ticks(1.0, 1.0), [1.0, 2.0]);
        assert_eq!(ticks(14.0, 257.0), [10.0, 20.0, 50.0, 100.0, 200.0, 500.0]);
        assert_eq!(ticks(3.0, 67_000.0), [1.0, 10.0, 100.0, 1e3, 1e4, 1e5]);
    }

    #[test]
    fn labels_keep_their_distance() {
        assert_eq!(apart(&[0.0, 29.0, 31.0, 60.0, 67.0], |place| place), [0.0, 31.0, 67.0]);
    }

    #[test]
    fn nines_are_equally_far_apart_and_zero_is_no_point() {
        let values = |median| Spread { median, low: median, high: median };
        let points = vec![
            (90.0, values(5.0)),
            (99.0, values(6.0)),
            (99.9, values(7.0)),
            (100.0, values(9.0)),
        ];
        let line = Line { subject: "heddle", class: "s0".to_owned(), points };
        let plot = Plot { axis: PERCENTILE, unit: "µs", lines: vec![line] };
        let far = |one, other| plot.along(other) - plot.along(one);
        assert!((far(90.0, 99.0) - far(99.0, 99.9)).abs() < 1e-9);
        assert!(far(99.9, 100.0).is_finite());
        let svg = plot.draw().into_string();
        assert_eq!(svg.matches("<circle").count(), 4);
        assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
        let nothing = Plot { axis: "MACs", unit: "ns", lines: Vec::new() };
        assert!(nothing.draw().into_string().contains("disturbed"));
    }
}
