//! UI state of `heddle top`, and its key handling.

use std::collections::{HashMap, VecDeque};

use clap::ValueEnum;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use serde_json::Value;

use super::views::{View, ViewTable};
use crate::failure::Failure;

const MAX_TRACE_LINES: usize = 500;

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) view: View,
    /// Each view's sort column, and whether the order is reversed.
    sorting: HashMap<View, (usize, bool)>,
    /// The latest API response, and the previous response together with the seconds between the
    /// two.
    samples: Option<(Value, Option<(Value, f64)>)>,
    /// Only rows that contain this text are shown.
    pub(super) filter: String,
    pub(super) selected_row: usize,
    /// The open prompt and the text typed so far.
    pub(super) prompt: Option<(Prompt, String)>,
    /// The last error message, which is shown until the next command key is pressed.
    pub(super) error: Option<String>,
    /// The filter and output lines of the running packet trace.
    pub(super) trace: Option<(String, VecDeque<String>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Prompt {
    Sort,
    Filter,
    Trace,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum KeyAction {
    Nothing,
    Quit,
    ChangeView,
    /// Start a packet trace with this filter.
    Trace(String),
    EndTrace,
}

impl State {
    pub(super) fn new(view: View) -> Self {
        Self { view, ..Self::default() }
    }

    pub(super) fn sorting(&self) -> (usize, bool) {
        self.sorting.get(&self.view).copied().unwrap_or((self.view.default_sort_column(), false))
    }

    /// Stores an API response that was taken `seconds` after the previous one.
    pub(super) fn add_sample(&mut self, response: Value, seconds: f64) {
        let previous = self.samples.take().map(|(previous, _)| (previous, seconds));
        self.samples = Some((response, previous));
    }

    /// The current view's rows, filtered and sorted.
    pub(super) fn table(&self) -> Result<ViewTable, String> {
        let Some((latest, previous)) = &self.samples else { return Ok(ViewTable::default()) };
        let previous = previous.as_ref().map(|(previous, seconds)| (previous, *seconds));
        let table = self.view.table(latest, previous);
        let mut table = table.map_err(|error| Failure::version_mismatch(error).to_string())?;
        table.filter(&self.filter);
        let (column, is_reversed) = self.sorting();
        table.sort(column, is_reversed);
        Ok(table)
    }

    /// Appends trace output, and drops the oldest lines beyond the limit.
    pub(super) fn add_trace(&mut self, text: &str) {
        if let Some((_, lines)) = &mut self.trace {
            lines.extend(text.lines().map(str::to_owned));
            lines.drain(..lines.len().saturating_sub(MAX_TRACE_LINES));
        }
    }

    pub(super) fn handle_key(&mut self, key: KeyEvent) -> KeyAction {
        if key.modifiers.contains(KeyModifiers::CONTROL) && key.code == KeyCode::Char('c') {
            return KeyAction::Quit;
        }
        match self.prompt.take() {
            Some((prompt, text)) => self.edit_prompt(prompt, text, key.code),
            None => self.run_key_command(key.code),
        }
    }

    fn edit_prompt(&mut self, prompt: Prompt, mut text: String, key: KeyCode) -> KeyAction {
        match (key, prompt) {
            (KeyCode::Esc, _) => {}
            (KeyCode::Enter, Prompt::Filter) => self.filter = text,
            (KeyCode::Enter, Prompt::Sort) => self.sort_by(&text),
            (KeyCode::Enter, Prompt::Trace) => {
                self.trace = Some((text.clone(), VecDeque::new()));
                return KeyAction::Trace(text);
            }
            (KeyCode::Backspace, _) => {
                text.pop();
                self.prompt = Some((prompt, text));
            }
            (KeyCode::Char(letter), _) => self.prompt = Some((prompt, format!("{text}{letter}"))),
            _ => self.prompt = Some((prompt, text)),
        }
        KeyAction::Nothing
    }

    /// Sorts by the first column whose heading starts with `name`.
    fn sort_by(&mut self, name: &str) {
        let headings = self.table().map_or(&[][..], |table| table.headings);
        match headings.iter().position(|heading| heading.starts_with(name.trim())) {
            Some(column) => _ = self.sorting.insert(self.view, (column, false)),
            None => self.error = Some(format!("no column `{name}`: {}", headings.join(", "))),
        }
    }

    fn run_key_command(&mut self, key: KeyCode) -> KeyAction {
        self.error = None;
        let index = self.view as usize;
        let count = View::value_variants().len();
        let (column, is_reversed) = self.sorting();
        match key {
            KeyCode::Char('q') | KeyCode::Esc => return KeyAction::Quit,
            KeyCode::Tab => return self.select_view((index + 1) % count),
            KeyCode::BackTab => return self.select_view((index + count - 1) % count),
            KeyCode::Char(digit @ '1'..='7') => {
                return self.select_view(digit as usize - '1' as usize);
            }
            KeyCode::Char('t') if self.trace.is_some() => {
                self.trace = None;
                return KeyAction::EndTrace;
            }
            KeyCode::Char('t') => self.prompt = Some((Prompt::Trace, String::new())),
            KeyCode::Char('s') => self.prompt = Some((Prompt::Sort, String::new())),
            KeyCode::Char('/') => self.prompt = Some((Prompt::Filter, self.filter.clone())),
            KeyCode::Char('r') => self.sort(column, !is_reversed),
            KeyCode::Left => self.sort(column.saturating_sub(1), false),
            KeyCode::Right => self.sort(column + 1, false),
            KeyCode::Up => self.selected_row = self.selected_row.saturating_sub(1),
            KeyCode::Down => self.selected_row += 1,
            KeyCode::PageUp => self.selected_row = self.selected_row.saturating_sub(10),
            KeyCode::PageDown => self.selected_row += 10,
            KeyCode::Home => self.selected_row = 0,
            KeyCode::End => self.selected_row = usize::MAX,
            _ => {}
        }
        let row_count = self.table().map_or(0, |table| table.rows.len());
        self.selected_row = self.selected_row.min(row_count.saturating_sub(1));
        KeyAction::Nothing
    }

    fn select_view(&mut self, index: usize) -> KeyAction {
        self.view = View::value_variants()[index];
        self.samples = None;
        self.selected_row = 0;
        KeyAction::ChangeView
    }

    fn sort(&mut self, column: usize, is_reversed: bool) {
        let column_count = self.table().map_or(0, |table| table.headings.len());
        self.sorting.insert(self.view, (column.min(column_count.saturating_sub(1)), is_reversed));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn sample_state() -> State {
        let mut state = State::new(View::Drops);
        let drop_row = |reason, count| json!({ "reason": reason, "count": count, "ports": [], "sentence": "" });
        let drops = [drop_row("runt", 1), drop_row("storm", 9), drop_row("hairpin", 5)];
        state.add_sample(json!({ "drops": drops }), 0.0);
        state
    }

    fn press(state: &mut State, keys: &str) -> KeyAction {
        let key_code_of = |letter| match letter {
            '\n' => KeyCode::Enter,
            '>' => KeyCode::Right,
            'v' => KeyCode::Down,
            letter => KeyCode::Char(letter),
        };
        let actions = keys.chars().map(|letter| state.handle_key(key_code_of(letter).into()));
        actions.last().unwrap_or(KeyAction::Nothing)
    }

    fn drop_reasons(state: &State) -> Vec<String> {
        let rows = state.table().unwrap().rows;
        rows.into_iter().map(|row| row.cells[0].text.clone()).collect()
    }

    #[test]
    fn key_presses_sort_and_filter_the_rows() {
        let mut state = sample_state();
        press(&mut state, ">");
        assert_eq!(drop_reasons(&state), ["storm", "hairpin", "runt"]);
        press(&mut state, "r");
        assert_eq!(drop_reasons(&state), ["runt", "hairpin", "storm"]);
        press(&mut state, "sreason\n");
        assert_eq!(drop_reasons(&state), ["hairpin", "runt", "storm"]);
        press(&mut state, "snothing\n");
        assert!(state.error.as_deref().is_some_and(|error| error.contains("total")));
        press(&mut state, "/r\n>>>>>>>>");
        assert_eq!((drop_reasons(&state).len(), state.sorting()), (3, (3, false)));
        press(&mut state, "/u\nvvvv");
        assert_eq!((drop_reasons(&state), state.selected_row), (vec!["runt".to_owned()], 0));
    }

    #[test]
    fn key_presses_switch_the_view_start_a_trace_and_quit() {
        let mut state = sample_state();
        assert_eq!(press(&mut state, "3"), KeyAction::ChangeView);
        assert_eq!((state.view, state.table().unwrap().rows.len()), (View::Workers, 0));
        assert_eq!(press(&mut state, "ttcp port q\n"), KeyAction::Trace("tcp port q".to_owned()));
        for _ in 0..MAX_TRACE_LINES {
            state.add_trace("one\ntwo");
        }
        assert_eq!(state.trace.as_ref().unwrap().1.len(), MAX_TRACE_LINES);
        assert_eq!(press(&mut state, "t"), KeyAction::EndTrace);
        assert_eq!(press(&mut state, "q"), KeyAction::Quit);
        // Ctrl-C quits even inside a prompt.
        assert_eq!(press(&mut state, "sq"), KeyAction::Nothing);
        let interrupt = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
        assert_eq!(state.handle_key(interrupt), KeyAction::Quit);
    }
}
