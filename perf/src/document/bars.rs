//! Bar charts of the HTML report: one bar per system under test, with its range, target and
//! reference value.

use maud::{Html, html};

use super::number::number;
use super::{Better, Document, Figure, HEDDLE, group_by};

/// A bar chart of one measured quantity, whose bars share a scale.
pub(super) struct BarChart<'a> {
    first_figure: &'a Figure,
    /// Figures by workload, in the document's order.
    groups: Vec<Vec<&'a Figure>>,
}

impl<'a> BarChart<'a> {
    /// The bar charts of a table: throughput, and every figure with a baseline, target or
    /// reference.
    pub(super) fn for_table(document: &'a Document, table: &str) -> Vec<Self> {
        let figures = document.figures_of(table).filter(|figure| figure.key.at.is_none());
        let build_chart = |figures: Vec<&'a Figure>| {
            let mut groups = group_by(figures.iter().copied(), |figure| &figure.key.workload);
            groups.retain(|figures| needs_chart(figures));
            (!groups.is_empty()).then_some(Self { first_figure: figures[0], groups })
        };
        let by_quantity = group_by(figures, |figure| (&figure.key.quantity, &figure.unit));
        by_quantity.into_iter().filter_map(build_chart).collect()
    }

    /// Renders the chart. `class` returns the CSS class for the colour of a system under test.
    pub(super) fn draw(&self, class: impl Fn(&str) -> String) -> Html {
        let values = self.groups.iter().flatten().copied().flat_map(plotted_values);
        let scale_max = values.fold(f64::MIN_POSITIVE, f64::max);
        let css_percent =
            |value: f64| format!("{:.2}%", (value / scale_max * 100.0).clamp(0.0, 100.0));
        html! {
            figure.bars {
                figcaption {
                    (self.first_figure.caption())
                    @match self.first_figure.better {
                        Some(Better::Lower) => small { "lower is better" },
                        Some(Better::Higher) => small { "higher is better" },
                        None => {},
                    }
                }
                @for figures in &self.groups {
                    h4 { (figures[0].key.workload) }
                    @for figure in figures {
                        div class={ "bar " (class(&figure.key.subject)) } {
                            span.name { (figure.key.subject) }
                            span.track { (draw_bar(figure, figures, &css_percent)) }
                            span.value { (figure.format_with(|values| number(values.median))) }
                        }
                    }
                    @for reference in figures.iter().filter_map(|figure| figure.reference.as_ref()) {
                        div.bar.reference {
                            span.name { (reference.subject) }
                            span.track { i.fill style=(format!("width:{}", css_percent(reference.value))) {} }
                            span.value { (number(reference.value)) }
                        }
                    }
                }
            }
        }
    }
}

fn needs_chart(figures: &[&Figure]) -> bool {
    let has_marker = |figure: &&Figure| figure.target.is_some() || figure.reference.is_some();
    figures.len() > 1 || figures[0].better == Some(Better::Higher) || figures.iter().any(has_marker)
}

fn plotted_values(figure: &Figure) -> impl Iterator<Item = f64> {
    let max_value =
        figure.spread().filter(|_| figure.disturbed.is_none()).map(|spread| spread.high);
    let reference = figure.reference.as_ref().map(|reference| reference.value);
    [max_value, target_value(figure), reference].into_iter().flatten()
}

/// Renders one bar with its minimum and maximum. heddle's bar also gets the target markers.
fn draw_bar(
    figure: &Figure,
    workload_figures: &[&Figure],
    percent: &impl Fn(f64) -> String,
) -> Html {
    let spread = figure.spread().filter(|_| figure.disturbed.is_none());
    let is_heddle = figure.key.subject == HEDDLE;
    let markers = workload_figures.iter().copied().filter(|_| is_heddle).filter_map(target_value);
    html! {
        @if let Some(values) = spread {
            i.fill style=(format!("width:{}", percent(values.median))) {}
            i.spread style=(format!("left:{};width:{}", percent(values.low), percent(values.high - values.low))) {}
        }
        @for target in markers {
            i.target style=(format!("left:{}", percent(target))) title=(format!("target: {}", number(target))) {}
        }
    }
}

/// heddle's target value in the figure's unit. A baseline's figure stores the target as a ratio,
/// which is converted here.
fn target_value(figure: &Figure) -> Option<f64> {
    let target = figure.target?;
    if figure.key.subject == HEDDLE { Some(target) } else { Some(target * figure.spread()?.median) }
}
