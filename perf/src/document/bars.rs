//! Bar charts of the HTML report: one bar per subject, with its spread, target and reference.

use maud::{Markup, html};

use super::number::number;
use super::{Better, Document, Figure, HEDDLE};

/// All bars of one quantity, which have one scale.
pub(super) struct Bars<'a> {
    first: &'a Figure,
    /// Figures by workload, in the document's order.
    workloads: Vec<Vec<&'a Figure>>,
}

impl<'a> Bars<'a> {
    /// What of a table is shown as bars: throughput, and whatever else has something to stand beside.
    pub(super) fn of(document: &'a Document, table: &str) -> Vec<Self> {
        let mut all: Vec<Self> = Vec::new();
        for figure in &document.figures {
            if figure.key.table != table || figure.key.at.is_some() {
                continue;
            }
            let same = |bars: &&mut Self| {
                bars.first.key.quantity == figure.key.quantity && bars.first.unit == figure.unit
            };
            match all.iter_mut().find(same) {
                Some(bars) => bars.add(figure),
                None => all.push(Self { first: figure, workloads: vec![vec![figure]] }),
            }
        }
        for bars in &mut all {
            bars.workloads.retain(|figures| is_worth_a_look(figures));
        }
        all.retain(|bars| !bars.workloads.is_empty());
        all
    }

    fn add(&mut self, figure: &'a Figure) {
        match self.workloads.iter_mut().find(|figures| figures[0].key.is_beside(&figure.key)) {
            Some(figures) => figures.push(figure),
            None => self.workloads.push(vec![figure]),
        }
    }

    /// The bars; `class` gives each subject's colour.
    pub(super) fn draw(&self, class: impl Fn(&str) -> String) -> Markup {
        let most = self
            .workloads
            .iter()
            .flatten()
            .copied()
            .flat_map(reach)
            .fold(f64::MIN_POSITIVE, f64::max);
        let percent = |value: f64| format!("{:.2}%", (value / most * 100.0).clamp(0.0, 100.0));
        html! {
            figure.bars {
                figcaption {
                    (self.first.caption())
                    @if let Some(better) = self.first.better { small { (direction(better)) } }
                }
                @for figures in &self.workloads {
                    h4 { (figures[0].key.workload) }
                    @for figure in figures {
                        div class={ "bar " (class(&figure.key.subject)) } {
                            span.name { (figure.key.subject) }
                            span.track { (fill(figure, figures, &percent)) }
                            span.value { (value(figure)) }
                        }
                    }
                    @for reference in figures.iter().filter_map(|figure| figure.reference.as_ref()) {
                        div.bar.reference {
                            span.name { (reference.subject) }
                            span.track { i.fill style=(format!("width:{}", percent(reference.value))) {} }
                            span.value { (number(reference.value)) }
                        }
                    }
                }
            }
        }
    }
}

fn is_worth_a_look(figures: &[&Figure]) -> bool {
    let beside = |figure: &&Figure| figure.target.is_some() || figure.reference.is_some();
    figures.len() > 1 || figures[0].better == Some(Better::Higher) || figures.iter().any(beside)
}

/// Everything that the scale must have room for.
fn reach(figure: &Figure) -> impl Iterator<Item = f64> {
    let values = figure.spread().filter(|_| figure.disturbed.is_none()).map(|values| values.high);
    [values, target(figure), figure.reference.as_ref().map(|other| other.value)]
        .into_iter()
        .flatten()
}

/// The bar itself, its spread, and where heddle's is to end.
fn fill(figure: &Figure, beside: &[&Figure], percent: &impl Fn(f64) -> String) -> Markup {
    let values = figure.spread().filter(|_| figure.disturbed.is_none());
    let targets =
        beside.iter().filter(|_| figure.key.subject == HEDDLE).filter_map(|other| target(other));
    html! {
        @if let Some(values) = values {
            i.fill style=(format!("width:{}", percent(values.median))) {}
            i.spread style=(format!("left:{};width:{}", percent(values.low), percent(values.high - values.low))) {}
        }
        @for target in targets {
            i.target style=(format!("left:{}", percent(target))) title=(format!("target: {}", number(target))) {}
        }
    }
}

/// heddle's own target, or what its target beside a peer comes to.
fn target(figure: &Figure) -> Option<f64> {
    let target = figure.target?;
    if figure.key.subject == HEDDLE { Some(target) } else { Some(target * figure.spread()?.median) }
}

fn value(figure: &Figure) -> String {
    match figure.spread() {
        _ if figure.disturbed.is_some() => "disturbed".to_owned(),
        values => values.map_or(String::new(), |values| number(values.median)),
    }
}

fn direction(better: Better) -> &'static str {
    match better {
        Better::Lower => "lower is better",
        Better::Higher => "higher is better",
    }
}
