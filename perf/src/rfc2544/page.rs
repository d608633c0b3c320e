//! Renders a report as an HTML page, with the graphs of RFC 2544, sections 26.1 and 26.3.

use maud::{Markup, html};

use super::tables::Table;
use super::{LATENCY_NAMES, Report, Row};
use crate::document::{Axes, Document, Line, Plot};

const SIZE_AXIS: &str = "bytes with FCS";

impl Report {
    /// A self-contained page. `document` gives the command and the machine.
    pub fn html(&self, document: &Document) -> String {
        let plots = [self.throughput_plot(), self.latency_plot(), self.loss_plot()];
        document.page(&html! {
            @for (table, plot) in self.tables().iter().zip(plots) {
                section {
                    h2 { (table.title) }
                    div.charts { (plot) }
                    (render_table(table))
                }
            }
            @for (heading, statements) in self.statements() {
                h2 { (heading) }
                ul { @for statement in statements { li { (statement) } } }
            }
        })
    }

    fn throughput_plot(&self) -> Markup {
        let lines = vec![
            self.line_by_size(0, "measured", |row| Some(row.throughput.per_second())),
            self.line_by_size(1, "line rate", |row| row.line_rate),
        ];
        let plot = Plot { axis_name: SIZE_AXIS, unit: "frames/s", axes: Axes::Logarithmic, lines };
        plot.figure("throughput, frames/s", &self.procedure.protocol)
    }

    fn latency_plot(&self) -> Markup {
        let line =
            |(index, name)| self.line_by_size(index, name, |row| Some(row.latencies()?[index]));
        let lines = LATENCY_NAMES.into_iter().enumerate().map(line).collect();
        let plot = Plot { axis_name: SIZE_AXIS, unit: "µs", axes: Axes::Logarithmic, lines };
        plot.figure("latency, µs", "one way")
    }

    /// The horizontal axis is relative to the line rate, if that is known.
    fn loss_plot(&self) -> Markup {
        let names = Vec::from_iter(self.rows.iter().map(|row| format!("{} bytes", row.frame_size)));
        let rows = self.rows.iter().zip(&names).enumerate();
        let lines = rows.map(|(index, (row, name))| Line::through(name, index, row.loss_points()));
        let has_line_rate = self.procedure.link_speed.is_some();
        let axis_name = if has_line_rate { "% of line rate" } else { "frames/s" };
        let plot = Plot { axis_name, unit: "%", axes: Axes::Linear, lines: lines.collect() };
        plot.figure("frames lost, %", "by offered load")
    }

    /// Omits zero, which a logarithmic axis does not have.
    fn line_by_size<'a>(
        &self,
        colour: usize,
        name: &'a str,
        value_of: impl Fn(&Row) -> Option<f64>,
    ) -> Line<'a> {
        let points =
            self.rows.iter().filter_map(|row| Some((row.frame_size.into(), value_of(row)?)));
        Line::through(name, colour, points.filter(|(_, value)| *value > 0.0))
    }
}

impl Row {
    fn loss_points(&self) -> impl Iterator<Item = (f64, f64)> {
        self.loss_trials.iter().map(|trial| {
            let offered = trial.measurement.offered_load();
            (self.percent_of_line_rate(offered).unwrap_or(offered), trial.percent())
        })
    }
}

fn render_table(table: &Table) -> Markup {
    html! {
        div.wide {
            table {
                tr { @for heading in &table.headings { th { (heading) } } }
                @for row in &table.rows { tr { @for cell in row { td { (cell) } } } }
            }
        }
    }
}
