//! Renders a report as an HTML page, with the graphs of RFC 2544, sections 26.1 and 26.3.

use std::time::{Duration, UNIX_EPOCH};

use maud::{Html, html};

use super::tables::Table;
use super::{LATENCY_NAMES, Report, Row};
use crate::document::{Axes, Document, Line, Plot, page};

const SIZE_AXIS: &str = "frame size, bytes";
const CSS: &str = include_str!("page.css");

impl Report {
    /// A self-contained page. `document` gives the command and the machine.
    pub fn html(&self, document: &Document) -> String {
        let plots = [self.throughput_plot(), self.latency_plot(), self.loss_plot()];
        let [limits, method, departures] = self.statements().map(|(heading, statements)| {
            html! {
                section.short {
                    h2 { (heading) }
                    ul { @for statement in statements { li { (statement) } } }
                }
            }
        });
        let [throughput, latency, loss] = self.tables();
        let [throughput_plot, latency_plot, loss_plot] = plots;
        page(
            &self.title(),
            CSS,
            &html! {
                dl {
                    dt { "Date" } dd { (httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(document.origin.started))) }
                    @for (label, text) in self.subject() { dt { (label) } dd { (text) } }
                }
                h2 { "Summary" }
                @if let Some((verdict, text)) = self.conclusion() { p class=(format!("verdict {verdict}")) { (text) } }
                p { (self.summary()) }
                (render_table(&self.summary_table()))
                (limits)
                section.short { h2 { (throughput.title) } (throughput_plot) (render_table(&throughput)) }
                section.short { h2 { (latency.title) } (latency_plot) (render_table(&latency)) }
                section { h2 { (loss.title) } (loss_plot) (render_table(&loss)) }
                (method)
                (departures)
                p.note { "Measured in " (format!("{:.0}", document.seconds)) " s by " (document.origin) ": heddle " (document.command.join(" ")) }
            },
        )
    }

    fn throughput_plot(&self) -> Html {
        let lines = vec![
            self.line_by_size(0, "measured", |row| Some(row.throughput.per_second() / 1e6)),
            self.line_by_size(1, "line rate", |row| Some(row.line_rate? / 1e6)),
        ];
        let plot = Plot { axis_name: SIZE_AXIS, unit: "Mpps", axes: Axes::Logarithmic, lines };
        plot.wide_figure("throughput, Mpps", &self.procedure.protocol)
    }

    fn latency_plot(&self) -> Html {
        let line =
            |(index, name)| self.line_by_size(index, name, |row| Some(row.latencies()?[index]));
        let lines = LATENCY_NAMES.into_iter().enumerate().map(line).collect();
        let plot = Plot { axis_name: SIZE_AXIS, unit: "µs", axes: Axes::Logarithmic, lines };
        plot.wide_figure("latency, µs", "from sending to receiving")
    }

    /// The horizontal axis is relative to the line rate, if that is known.
    fn loss_plot(&self) -> Html {
        let names = Vec::from_iter(self.rows.iter().map(|row| format!("{} bytes", row.frame_size)));
        let rows = self.rows.iter().zip(&names).enumerate();
        let lines = rows.map(|(index, (row, name))| Line::through(name, index, row.loss_points()));
        let has_line_rate = self.procedure.link_speed.is_some();
        let axis_name = if has_line_rate { "load, % of line rate" } else { "load, frames/s" };
        let plot = Plot { axis_name, unit: "%", axes: Axes::Linear, lines: lines.collect() };
        plot.wide_figure("frames lost, %", "by offered load")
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

fn render_table(table: &Table) -> Html {
    html! {
        div.wide {
            table {
                thead { tr { @for heading in &table.headings { th { (heading) } } } }
                tbody { @for row in &table.rows { tr { @for cell in row { td { (cell) } } } } }
            }
        }
    }
}
