//! Renders the `heddle top` screen from its state, with ratatui.

use clap::ValueEnum;
use ratatui::Frame;
use ratatui::layout::Constraint::{Length, Min, Percentage};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Borders, Cell, Paragraph, Row, Table, TableState, Wrap};

use super::state::{Prompt, State};
use super::views::{View, ViewTable};

const KEY_HELP: &str = "q quit  1-7 view  ←→ sort  s by name  r reverse  / filter  ↑↓ row  t trace";

pub(super) fn draw(state: &State, frame: &mut Frame<'_>) {
    let trace_height = if state.trace.is_some() { Percentage(50) } else { Length(0) };
    let constraints = [Length(1), Min(3), Length(2), trace_height, Length(1)];
    let [title, body, detail, packets, help] = Layout::vertical(constraints).areas(frame.area());
    frame.render_widget(view_tabs(state.view), title);
    match state.table() {
        Ok(table) => draw_rows(state, &table, body, detail, frame),
        Err(error) => frame.render_widget(Paragraph::new(error), body),
    }
    draw_trace(state, packets, frame);
    frame.render_widget(Paragraph::new(status_line(state)), help);
}

fn view_tabs(current: View) -> Line<'static> {
    let views = (1..).zip(View::value_variants()).map(|(number, &view)| {
        let style = if view == current { Modifier::REVERSED } else { Modifier::empty() };
        Span::styled(format!(" {number} {} ", view.name()), style)
    });
    std::iter::once(Span::styled("heddle", Modifier::BOLD)).chain(views).collect()
}

fn draw_rows(state: &State, table: &ViewTable, area: Rect, detail: Rect, frame: &mut Frame<'_>) {
    let (sort_column, is_reversed) = state.sorting();
    let heading = |(column, heading): (usize, &&str)| match (column == sort_column, is_reversed) {
        (false, _) => (*heading).to_owned(),
        (true, false) => format!("{heading}▼"),
        (true, true) => format!("{heading}▲"),
    };
    let headings: Vec<String> = table.headings.iter().enumerate().map(heading).collect();
    let widths = column_widths(table, &headings, area.width);
    let rows =
        table.rows.iter().map(|row| table_row(table, row.cells.iter().map(|cell| &*cell.text)));
    let header = table_row(table, headings.iter().map(String::as_str)).style(Modifier::BOLD);
    let selected = state.selected_row.min(table.rows.len().saturating_sub(1));
    let mut table_state = TableState::new().with_selected(Some(selected));
    let widget = Table::new(rows, widths).header(header).row_highlight_style(Modifier::REVERSED);
    frame.render_stateful_widget(widget, area, &mut table_state);
    let text = table.rows.get(selected).map(|row| row.detail.clone());
    let text = text.unwrap_or_else(|| format!("no {}", state.view.name()));
    frame.render_widget(Paragraph::new(text).wrap(Wrap { trim: true }), detail);
}

/// A table row, with numeric columns aligned to the right.
fn table_row<'t>(table: &ViewTable, texts: impl Iterator<Item = &'t str>) -> Row<'t> {
    let cells = texts.enumerate().map(|(column, text)| {
        let first_cell = table.rows.first().and_then(|row| row.cells.get(column));
        let is_number = first_cell.is_some_and(|cell| cell.number.is_some());
        Cell::from(if is_number { Line::from(text).right_aligned() } else { Line::from(text) })
    });
    Row::new(cells)
}

/// Each column is as wide as its content. If the total exceeds `width`, the widest ones shrink.
fn column_widths(table: &ViewTable, headings: &[String], width: u16) -> Vec<u16> {
    let width_of = |text: &str| u16::try_from(text.chars().count()).unwrap_or(u16::MAX);
    let column_width = |(column, heading): (usize, &String)| {
        let cells = table.rows.iter().filter_map(|row| row.cells.get(column));
        cells.map(|cell| width_of(&cell.text)).max().unwrap_or_default().max(width_of(heading))
    };
    let mut widths: Vec<u16> = headings.iter().enumerate().map(column_width).collect();
    let gap_count = u16::try_from(widths.len().saturating_sub(1)).unwrap_or_default();
    while widths.iter().map(|width| u32::from(*width)).sum::<u32>() + u32::from(gap_count)
        > width.into()
    {
        match widths.iter_mut().max() {
            Some(widest) if *widest > 1 => *widest -= 1,
            _ => break,
        }
    }
    widths
}

fn draw_trace(state: &State, area: Rect, frame: &mut Frame<'_>) {
    let Some((filter, lines)) = &state.trace else { return };
    let title = if filter.is_empty() { "all packets" } else { filter };
    let block = Block::new().borders(Borders::TOP).title(format!(" trace: {title} (t to stop) "));
    let height = usize::from(block.inner(area).height);
    let visible_lines = lines.iter().skip(lines.len().saturating_sub(height));
    let text: Vec<Line<'_>> = visible_lines.map(|line| Line::from(&**line)).collect();
    frame.render_widget(Paragraph::new(text).block(block), area);
}

fn status_line(state: &State) -> Line<'_> {
    if let Some((prompt, text)) = &state.prompt {
        let label = match prompt {
            Prompt::Sort => "sort by column",
            Prompt::Filter => "filter rows",
            Prompt::Trace => "trace filter (such as tcp port web-1; empty for all)",
        };
        return Line::from(format!("{label}: {text}_"));
    }
    match &state.error {
        Some(error) => Line::styled(&**error, Style::new().add_modifier(Modifier::REVERSED)),
        None if !state.filter.is_empty() => {
            Line::from(format!("filter `{}`  {KEY_HELP}", state.filter))
        }
        None => Line::from(KEY_HELP),
    }
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use serde_json::json;

    use super::*;

    fn render_screen(state: &State, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| draw(state, frame)).unwrap();
        terminal.backend().to_string()
    }

    #[test]
    fn screen_draws_at_every_terminal_size() {
        let mut state = State::new(View::Drops);
        let drops: Vec<_> = (0..67)
            .map(|number| {
                json!({ "reason": format!("reason_{number}"), "count": 1000 + number,
                        "ports": [{ "port": "a-port-with-a-long-name".repeat(4), "count": 1 }],
                        "sentence": "It was what it was." })
            })
            .collect();
        state.add_sample(json!({ "drops": drops }), 1.0);
        let assert_shows = |state: &State, texts: &[&str]| {
            let screen = render_screen(state, 80, 24);
            assert!(texts.iter().all(|text| screen.contains(text)), "{texts:?} in\n{screen}");
        };
        assert_shows(&state, &["2 drops", "7 connections", "reason", "drops/s▼", "t trace"]);
        assert_shows(&state, &["reason_0", "It was what"]);
        state.trace = Some(("tcp".to_owned(), ["  emit     on web-2".to_owned()].into()));
        assert_shows(&state, &["trace: tcp", "emit     on web-2"]);
        for (width, height) in [(1, 1), (7, 3), (20, 5), (300, 100)] {
            render_screen(&state, width, height);
        }
    }
}
