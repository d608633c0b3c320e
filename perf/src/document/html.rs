//! Renders a report as one self-contained HTML page, without scripts, fonts or network access.

use maud::{DOCTYPE, Html, html};

use super::bars::BarChart;
use super::pair::{HEADINGS, Pair};
use super::plot::{Axes, Line, Plot};
use super::text::LEGEND;
use super::{Document, Figure, HEDDLE, group_by};

const PAGE_CSS: &str = include_str!("page.css");

const BARS_LEGEND: &str = "\
    In bar charts, the thin line spans the lowest to the highest repeat, and the double line marks \
    heddle's target.";

impl Document {
    /// Renders the report as an HTML page.
    pub fn html(&self) -> String {
        let systems = SystemNames::from_document(self);
        self.page(&html! {
            p { (LEGEND) " " (BARS_LEGEND) }
            @for table in self.tables() { (self.render_section(table, &systems)) }
            @if !self.unavailable.is_empty() {
                h2 { "not available" }
                ul {
                    @for entry in &self.unavailable {
                        li { b { (entry.subject) } " (" (entry.table) "): " (entry.reason) }
                    }
                }
            }
        })
    }

    /// A page that has the report's command and origin above `content`.
    fn page(&self, content: &Html) -> String {
        let Self { command, origin, seconds, .. } = self;
        let title = format!("heddle {}", command.join(" "));
        page(
            &title,
            "",
            &html! {
                p { (origin) "; took " (format!("{seconds:.0}")) " s." }
                (content)
            },
        )
    }

    fn render_section(&self, table: &str, systems: &SystemNames<'_>) -> Html {
        html! {
            section {
                h2 { (table) }
                div.charts {
                    @for bars in BarChart::for_table(self, table) { (bars.draw(|subject| systems.css_class(subject))) }
                    @for curve in self.curves(table) { (draw_plot(&curve, systems)) }
                }
                (render_table(&self.pairs(table)))
                @for note in self.notes_of(table) { p.note { (note) } }
            }
        }
    }

    fn curves(&self, table: &str) -> Vec<Vec<&Figure>> {
        let figures = self.figures_of(table).filter(|figure| figure.key.at.is_some());
        group_by(figures, |Figure { key, unit, .. }| {
            (&key.workload, &key.quantity, unit, key.at.as_ref().map(|at| &at.axis))
        })
    }
}

/// A page with the common style, to which `css` adds.
pub(crate) fn page(title: &str, css: &str, content: &Html) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) }
                style { (Html::from_already_escaped([PAGE_CSS, css].concat())) }
            }
            body {
                h1 { (title) }
                (content)
            }
        }
    };
    page.into_string()
}

fn draw_plot(curve: &[&Figure], systems: &SystemNames<'_>) -> Html {
    let [first, ..] = curve else { return html! {} };
    let plot_line = |subject: &&'_ str| {
        let figures: Vec<&Figure> =
            curve.iter().filter(|figure| figure.key.subject == *subject).copied().collect();
        (!figures.is_empty()).then(|| {
            Line::of(figures[0].key.subject.as_str(), systems.css_class(subject), &figures)
        })
    };
    let lines: Vec<Line<'_>> = systems.0.iter().filter_map(plot_line).collect();
    let axis_name = first.key.at.as_ref().map_or("", |at| &at.axis);
    let plot = Plot { axis_name, unit: &first.unit, axes: Axes::Logarithmic, lines };
    plot.figure(&first.caption(), &first.key.workload)
}

/// The names of all systems under test in a report, heddle first. Each has one colour throughout
/// the page.
struct SystemNames<'a>(Vec<&'a str>);

impl<'a> SystemNames<'a> {
    fn from_document(document: &'a Document) -> Self {
        let groups = group_by(&document.figures, |figure| &figure.key.subject);
        let baselines =
            groups.into_iter().map(|group| &*group[0].key.subject).filter(|name| *name != HEDDLE);
        Self([HEDDLE].into_iter().chain(baselines).collect())
    }

    /// The CSS class for the colour of a system under test. Baselines cycle through six colours.
    fn css_class(&self, subject: &str) -> String {
        match self.0.iter().position(|name| *name == subject) {
            None | Some(0) => "s0".to_owned(),
            Some(index) => format!("s{}", (index - 1) % 6 + 1),
        }
    }
}

/// Renders a table without its empty columns, collapsed if it is long.
fn render_table(pairs: &[Pair<'_>]) -> Html {
    let rows: Vec<_> = pairs.iter().copied().map(Pair::cells).collect();
    let columns: Vec<usize> = (0..HEADINGS.len())
        .filter(|&column| rows.iter().any(|row| !row[column].is_empty()))
        .collect();
    html! {
        details open[rows.len() <= 30] {
            summary { (rows.len()) " figures" }
            div.wide {
                table {
                    tr { @for &column in &columns { th { (HEADINGS[column]) } } }
                    @for row in &rows {
                        tr { @for &column in &columns { td { (row[column]) } } }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::document;

    #[test]
    fn html_in_report_text_is_escaped() {
        let page = document().html();
        assert!(!page.contains("<script") && !page.contains("<b>OVS"), "{page}");
        assert!(page.contains("&lt;script&gt;") && page.contains("&lt;b&gt;OVS&lt;/b&gt;"));
        assert!(page.contains("Generator &amp; sink share a core."));
    }

    #[test]
    fn page_references_no_external_resources() {
        let page = document().html();
        for pattern in ["http:", "https:", "src=", "href=", "url(", "@import"] {
            assert!(!page.contains(pattern), "{pattern}");
        }
    }

    #[test]
    fn html_report_draws_throughput_as_bars_and_latency_as_curves() {
        let page = document().html();
        assert_eq!(page.matches("class=\"fill\"").count(), 4);
        assert_eq!(page.matches("<svg").count(), 1);
        assert_eq!(page.matches("<polyline").count(), 2);
        // One point is not drawn, because heddle's last measurement is marked as disturbed.
        assert_eq!(page.matches("<circle").count(), 7);
        assert!(page.contains("IPVS") && page.contains("no module ip_vs"));
    }
}
