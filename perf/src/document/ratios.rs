//! A stand-alone SVG chart of heddle's ratios to its baselines, with their confidence intervals.
//!
//! Each table is a grid of panels with a common logarithmic axis. A workload named `PANEL: ROW` is
//! drawn in that panel and row. Any other is a row in the panel of its baseline.

use maud::{Html, html};

use super::number::axis_label;
use super::plot::{Scale, round_to_tenth, ticks};
use super::text::is_shown;
use super::{Better, Document, Pair};
use crate::spread::{Spread, median_interval};

/// The chart's CSS. It sets a background, because the embedding page's colour theme may differ from
/// the system's.
const CHART_CSS: &str = include_str!("ratios.css");

const LEGEND: &str = "heddle's speed over the baseline's: median and 95 % confidence interval \
                      (range, below six pairs). Orange: the whole interval is below 1.";

/// The dimensions of the chart, in pixels.
const MARGIN: f64 = 18.0;
const ROW_HEIGHT: f64 = 24.0;
const PANEL_WIDTH: f64 = 220.0;
/// The width of the column at the right of each panel that shows the medians as text.
const VALUE_WIDTH: f64 = 62.0;
/// The assumed width of a character in pixels; rather too large than too small.
const CHARACTER_WIDTH: f64 = 7.0;
const MIN_WIDTH: f64 = 800.0;

/// The range that the axis always covers, so that a difference of a few percent looks small.
const MIN_AXIS_RANGE: [f64; 2] = [0.5, 2.0];

struct RatioPoint {
    panel_title: String,
    row_label: String,
    /// The median ratio, and the bounds of its confidence interval.
    ratio: Spread,
}

/// The chart of one report table: a grid of panels with heddle's ratios to its baselines.
struct Grid<'a> {
    title: &'a str,
    points: Vec<RatioPoint>,
}

impl Document {
    /// Draws every ratio of heddle to a baseline as an SVG image; `None` if the report has none.
    pub fn ratio_chart(&self) -> Option<String> {
        let grid_of = |title| {
            let pairs = self.pairs(title).into_iter().filter(is_shown);
            Grid { title, points: pairs.filter_map(RatioPoint::from_pair).collect() }
        };
        let grids: Vec<_> =
            self.tables().into_iter().map(grid_of).filter(|grid| !grid.points.is_empty()).collect();
        let width = grids.iter().map(Grid::width).reduce(f64::max)?.max(MIN_WIDTH);
        let (mut bottom, mut drawings) = (MARGIN, Vec::new());
        for grid in &grids {
            drawings.push(html! { g transform={ "translate(0 " (bottom) ")" } { (grid.draw()) } });
            bottom += grid.height();
        }
        let (height, machine) = (bottom + 2.0 * MARGIN + 4.0, &self.origin.machine);
        let disturbed_count =
            self.figures.iter().filter(|figure| figure.disturbed.is_some()).count();
        let svg = html! {
            svg xmlns="http://www.w3.org/2000/svg" width=(width) height=(height)
                viewBox={ "0 0 " (width) " " (height) } role="img" {
                title { "heddle " (self.command.join(" ")) }
                style { (Html::from_already_escaped_const(CHART_CSS)) }
                rect.paper width=(width) height=(height) rx="8" {}
                @for drawing in drawings { (drawing) }
                text.note x=(MARGIN) y=(bottom + 4.0) { (LEGEND) }
                text.note x=(MARGIN) y=(bottom + 4.0 + MARGIN) {
                    (self.origin.processor) ", " (machine.cores) " cores, Linux " (machine.kernel)
                    ", heddle " (self.origin.commit)
                    @if disturbed_count > 0 { ". Disturbed figures that are left out: " (disturbed_count) }
                }
            }
        };
        Some(svg.into_string())
    }
}

impl RatioPoint {
    /// Builds the point for heddle's ratio to a baseline; `None` unless the ratio is positive, as
    /// the logarithmic axis requires.
    fn from_pair(pair: Pair<'_>) -> Option<Self> {
        let (heddle, baseline, mut ratios) = (pair.heddle?, pair.peer?, pair.ratios()?);
        if heddle.better? == Better::Lower {
            ratios.iter_mut().for_each(|ratio| *ratio = ratio.recip());
        }
        let range = Spread::of(ratios.iter().copied())?;
        let (low, high) = median_interval(ratios).unwrap_or((range.low, range.high));
        let workload = heddle.key.workload_label();
        let (panel_title, row_label) = match workload.split_once(": ") {
            Some((panel, row)) => (panel.to_owned(), row.to_owned()),
            None => (baseline.key.subject.clone(), format!("{workload}: {}", heddle.key.quantity)),
        };
        let ratio = Spread { low, high, ..range };
        (low > 0.0 && high.is_finite()).then_some(Self { panel_title, row_label, ratio })
    }
}

impl Grid<'_> {
    fn panels(&self) -> Vec<&str> {
        merge_in_order(self.points.iter().map(|mark| &*mark.panel_title))
    }

    fn rows(&self) -> Vec<&str> {
        merge_in_order(self.points.iter().map(|mark| &*mark.row_label))
    }

    /// The x coordinate of the first panel, which leaves room for the longest row label.
    fn left_margin(&self) -> f64 {
        let max_label_len = self.points.iter().map(|mark| mark.row_label.chars().count()).max();
        2.0 * MARGIN + max_label_len.unwrap_or_default() as f64 * CHARACTER_WIDTH
    }

    fn width(&self) -> f64 {
        self.left_margin() + self.panels().len() as f64 * PANEL_WIDTH
    }

    /// The height of the title, the panels' headings, the rows and the axis.
    fn height(&self) -> f64 {
        (self.rows().len() as f64 + 3.5) * ROW_HEIGHT
    }

    fn draw(&self) -> Html {
        let rows = self.rows();
        let row_y = |index: usize| (index as f64 + 2.5) * ROW_HEIGHT;
        let (top, bottom) = (2.0 * ROW_HEIGHT, row_y(rows.len()) - ROW_HEIGHT / 2.0);
        let ratios = || self.points.iter().map(|point| point.ratio);
        let low = ratios().map(|ratio| ratio.low).fold(MIN_AXIS_RANGE[0], f64::min);
        let high = ratios().map(|ratio| ratio.high).fold(MIN_AXIS_RANGE[1], f64::max);
        let scale = Scale::new([low.ln(), high.ln()].into_iter(), [0.0, PANEL_WIDTH - VALUE_WIDTH]);
        let ratio_x = |ratio: f64| round_to_tenth(scale.to_svg(ratio.ln()));
        let mut ticks = ticks(low, high);
        ticks.retain(|tick| (low..=high).contains(tick));
        html! {
            text.title x=(MARGIN) y="12" { (self.title) }
            @for (index, row) in rows.iter().enumerate() {
                @if index % 2 == 0 {
                    rect.stripe x=(MARGIN / 2.0) y=(row_y(index) - ROW_HEIGHT / 2.0)
                        width=(self.width() - MARGIN) height=(ROW_HEIGHT) {}
                }
                text x=(MARGIN) y=(row_y(index) + 4.5) { (row) }
            }
            @for (column, panel) in self.panels().into_iter().enumerate() {
                g transform={ "translate(" (self.left_margin() + column as f64 * PANEL_WIDTH) ")" } {
                    text.panel x=(ratio_x(1.0)) y=(top - 8.0) { (panel) }
                    @for &tick in &ticks {
                        line.grid.parity[tick == 1.0] x1=(ratio_x(tick)) x2=(ratio_x(tick)) y1=(top) y2=(bottom) {}
                        text.tick x=(ratio_x(tick)) y=(bottom + 15.0) { (axis_label(tick)) }
                    }
                    @for mark in self.points.iter().filter(|mark| mark.panel_title == panel) {
                        @let y = row_y(rows.iter().take_while(|row| **row != mark.row_label).count());
                        @let Spread { median, low, high } = mark.ratio;
                        g.ratio.slower[high < 1.0] {
                            line.bar x1=(ratio_x(1.0)) x2=(ratio_x(median)) y1=(y) y2=(y) {}
                            line.interval x1=(ratio_x(low)) x2=(ratio_x(high)) y1=(y) y2=(y) {}
                            circle cx=(ratio_x(median)) cy=(y) r="3" {}
                            text x=(PANEL_WIDTH - VALUE_WIDTH + 8.0) y=(y + 4.5) { (format!("{median:.2}")) }
                        }
                    }
                }
            }
        }
    }
}

/// Removes duplicate names. Each new name is inserted after its predecessor in the input, so a row
/// missing from the first panel stays in order.
fn merge_in_order<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let (mut merged, mut next) = (Vec::new(), 0);
    for name in names {
        if !merged.contains(&name) {
            merged.insert(next, name);
        }
        next = 1 + merged.iter().take_while(|other| **other != name).count();
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::super::tests::{document, figure};
    use super::super::{Figure, HEDDLE};
    use super::*;

    #[test]
    fn plotted_ratio_has_a_confidence_interval_and_is_inverted_where_lower_is_better() {
        let values: Vec<f64> = (1..=20).map(f64::from).collect();
        let (heddle, baseline) = (figure(HEDDLE, &values), figure("bridge", &[1.0; 20]));
        let mark = |heddle: &Figure| {
            RatioPoint::from_pair(Pair { heddle: Some(heddle), peer: Some(&baseline) })
        };
        assert_eq!(mark(&heddle).unwrap().ratio, Spread { median: 10.5, low: 6.0, high: 15.0 });
        let latency = Figure { better: Some(Better::Lower), ..figure(HEDDLE, &[4.0; 20]) };
        assert_eq!(mark(&latency).unwrap().ratio, Spread { median: 0.25, low: 0.25, high: 0.25 });
        assert!(mark(&figure(HEDDLE, &[0.0; 20])).is_none());
    }

    #[test]
    fn merging_row_names_keeps_the_order_of_a_name_first_seen_later() {
        assert_eq!(merge_in_order(["a", "c", "a", "b", "c"].into_iter()), ["a", "b", "c"]);
    }

    #[test]
    fn ratio_chart_draws_one_point_per_ratio_and_escapes_labels() {
        let svg = document().ratio_chart().unwrap();
        // Expect four points: throughput against two baselines, and the p50 and p99 latency.
        assert_eq!(svg.matches("<circle").count(), 4, "{svg}");
        assert!(svg.contains("&lt;b&gt;OVS") && !svg.contains("NaN"), "{svg}");
        assert!(svg.contains("left out: 1<"), "{svg}");
        let without_baseline = Document { figures: vec![figure(HEDDLE, &[1.0])], ..document() };
        assert_eq!(without_baseline.ratio_chart(), None);
    }
}
