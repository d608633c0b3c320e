//! UI state of `heddle top`, and its key handling.

use std::collections::{HashMap, VecDeque};

use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use serde_json::Value;

use super::views::{View, ViewTable};
use crate::failure::Failure;

/// Maximum number of trace lines kept.
const MAX_TRACE_LINES: usize = 500;

/// All that is on the screen.
#[derive(Debug)]
pub(super) struct State {
    pub(super) view: View,
    /// The column that each view is sorted by, and whether the other way round.
    sorting: HashMap<View, (usize, bool)>,
    /// The latest look at the view, and the one before with the seconds between them.
    looks: Option<(Value, Option<(Value, f64)>)>,
    /// What rows have to have.
    pub(super) filter: String,
    /// The row that is pointed to.
    pub(super) selected: usize,
    /// What is being typed.
    pub(super) prompt: Option<(Prompt, String)>,
    /// What went wrong last, until something goes right.
    pub(super) problem: Option<String>,
    /// Which packets are followed, and what was told of them; `None` if none are.
    pub(super) trace: Option<(String, VecDeque<String>)>,
}

/// What is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Prompt {
    /// The name of a column.
    Sort,
    /// What rows have to have.
    Filter,
    /// Which packets are to be followed.
    Trace,
}

/// The action that a key press requests from the event loop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum KeyAction {
    /// Nothing but another picture.
    Nothing,
    /// The end.
    Quit,
    /// Another view's numbers.
    Look,
    /// Packets that meet these words.
    Trace(String),
    /// No more packets.
    EndTrace,
}

impl State {
    pub(super) fn new(view: View) -> Self {
        Self {
            view,
            sorting: HashMap::new(),
            looks: None,
            filter: String::new(),
            selected: 0,
            prompt: None,
            problem: None,
            trace: None,
        }
    }

    /// The column that the view is sorted by, and whether the other way round.
    pub(super) fn sorting(&self) -> (usize, bool) {
        self.sorting.get(&self.view).copied().unwrap_or((self.view.first_sort(), false))
    }

    /// Takes up a look at the view, so many seconds after the one before.
    pub(super) fn look(&mut self, now: Value, seconds: f64) {
        let before = self.looks.take().map(|(before, _)| (before, seconds));
        self.looks = Some((now, before));
    }

    /// The rows as they are to be shown.
    pub(super) fn sheet(&self) -> Result<ViewTable, String> {
        let Some((now, before)) = &self.looks else { return Ok(ViewTable::default()) };
        let before = before.as_ref().map(|(before, seconds)| (before, *seconds));
        let sheet = self.view.sheet(now, before);
        let mut sheet = sheet.map_err(|error| Failure::version_mismatch(error).to_string())?;
        sheet.filter(&self.filter);
        let (column, is_reversed) = self.sorting();
        sheet.sort(column, is_reversed);
        Ok(sheet)
    }

    /// Takes up what was told of packets.
    pub(super) fn tell(&mut self, text: &str) {
        if let Some((_, lines)) = &mut self.trace {
            lines.extend(text.lines().map(str::to_owned));
            lines.drain(..lines.len().saturating_sub(MAX_TRACE_LINES));
        }
    }

    /// Does what a key says.
    pub(super) fn press(&mut self, key: KeyEvent) -> KeyAction {
        let is_control = key.modifiers.contains(KeyModifiers::CONTROL);
        if is_control && key.code == KeyCode::Char('c') {
            return KeyAction::Quit;
        }
        match self.prompt.take() {
            Some(prompt) => self.write(prompt, key.code),
            None => self.command(key.code),
        }
    }

    /// Goes on with what is being typed.
    fn write(&mut self, (prompt, mut text): (Prompt, String), key: KeyCode) -> KeyAction {
        match key {
            KeyCode::Esc => return KeyAction::Nothing,
            KeyCode::Enter => return self.answer(prompt, text),
            KeyCode::Backspace => _ = text.pop(),
            KeyCode::Char(letter) => text.push(letter),
            _ => {}
        }
        self.prompt = Some((prompt, text));
        KeyAction::Nothing
    }

    fn answer(&mut self, prompt: Prompt, text: String) -> KeyAction {
        match prompt {
            Prompt::Filter => self.filter = text,
            Prompt::Sort => self.sort_by(&text),
            Prompt::Trace => {
                self.trace = Some((text.clone(), VecDeque::new()));
                return KeyAction::Trace(text);
            }
        }
        KeyAction::Nothing
    }

    /// Sorts by the column whose name begins so.
    fn sort_by(&mut self, name: &str) {
        let headings = self.sheet().map_or(&[][..], |sheet| sheet.headings);
        match headings.iter().position(|heading| heading.starts_with(name.trim())) {
            Some(column) => _ = self.sorting.insert(self.view, (column, false)),
            None => self.problem = Some(format!("no column `{name}`: {}", headings.join(", "))),
        }
    }

    fn command(&mut self, key: KeyCode) -> KeyAction {
        self.problem = None;
        let place = View::ALL.iter().position(|view| *view == self.view).unwrap_or_default();
        let count = View::ALL.len();
        match key {
            KeyCode::Char('q') | KeyCode::Esc => return KeyAction::Quit,
            KeyCode::Tab => return self.turn_to((place + 1) % count),
            KeyCode::BackTab => return self.turn_to((place + count - 1) % count),
            KeyCode::Char(digit @ '1'..='7') => {
                return self.turn_to(digit as usize - '1' as usize);
            }
            KeyCode::Char('t') if self.trace.is_some() => {
                self.trace = None;
                return KeyAction::EndTrace;
            }
            KeyCode::Char('t') => self.prompt = Some((Prompt::Trace, String::new())),
            KeyCode::Char('s') => self.prompt = Some((Prompt::Sort, String::new())),
            KeyCode::Char('/') => self.prompt = Some((Prompt::Filter, self.filter.clone())),
            KeyCode::Char('r') => self.sort(|column, is_reversed| (column, !is_reversed)),
            KeyCode::Left => self.sort(|column, _| (column.saturating_sub(1), false)),
            KeyCode::Right => self.sort(|column, _| (column + 1, false)),
            KeyCode::Up => self.selected = self.selected.saturating_sub(1),
            KeyCode::Down => self.selected += 1,
            KeyCode::PageUp => self.selected = self.selected.saturating_sub(10),
            KeyCode::PageDown => self.selected += 10,
            KeyCode::Home => self.selected = 0,
            KeyCode::End => self.selected = usize::MAX,
            _ => {}
        }
        self.confine();
        KeyAction::Nothing
    }

    fn turn_to(&mut self, place: usize) -> KeyAction {
        (self.view, self.looks, self.selected) = (View::ALL[place], None, 0);
        KeyAction::Look
    }

    fn sort(&mut self, change: impl FnOnce(usize, bool) -> (usize, bool)) {
        let (column, is_reversed) = self.sorting();
        let columns = self.sheet().map_or(0, |sheet| sheet.headings.len());
        let (column, is_reversed) = change(column, is_reversed);
        self.sorting.insert(self.view, (column.min(columns.saturating_sub(1)), is_reversed));
    }

    /// Points to a row that there is.
    fn confine(&mut self) {
        let rows = self.sheet().map_or(0, |sheet| sheet.rows.len());
        self.selected = self.selected.min(rows.saturating_sub(1));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn state() -> State {
        let mut state = State::new(View::Drops);
        let drop = |reason, count| json!({ "reason": reason, "count": count, "ports": [], "sentence": "" });
        state
            .look(json!({ "drops": [drop("runt", 1), drop("storm", 9), drop("hairpin", 5)] }), 0.0);
        state
    }

    fn press(state: &mut State, keys: &str) -> KeyAction {
        let key = |letter| match letter {
            '\n' => KeyCode::Enter,
            '>' => KeyCode::Right,
            'v' => KeyCode::Down,
            letter => KeyCode::Char(letter),
        };
        keys.chars()
            .map(|letter| state.press(key(letter).into()))
            .last()
            .unwrap_or(KeyAction::Nothing)
    }

    fn reasons(state: &State) -> Vec<String> {
        let rows = state.sheet().unwrap().rows;
        rows.into_iter().map(|row| row.cells[0].text.clone()).collect()
    }

    #[test]
    fn rows_are_sorted_by_keys_and_by_name() {
        let mut state = state();
        press(&mut state, ">");
        assert_eq!(reasons(&state), ["storm", "hairpin", "runt"]);
        press(&mut state, "r");
        assert_eq!(reasons(&state), ["runt", "hairpin", "storm"]);
        press(&mut state, "sreason\n");
        assert_eq!(reasons(&state), ["hairpin", "runt", "storm"]);
        press(&mut state, "snothing\n");
        assert!(state.problem.as_deref().is_some_and(|problem| problem.contains("total")));
        press(&mut state, "/r\n>>>>>>>>");
        assert_eq!((reasons(&state).len(), state.sorting()), (3, (3, false)));
        press(&mut state, "/u\nvvvv");
        assert_eq!((reasons(&state), state.selected), (vec!["runt".to_owned()], 0));
    }

    #[test]
    fn keys_ask_for_what_they_say() {
        let mut state = state();
        assert_eq!(press(&mut state, "3"), KeyAction::Look);
        assert_eq!((state.view, state.sheet().unwrap().rows.len()), (View::Workers, 0));
        assert_eq!(press(&mut state, "ttcp port q\n"), KeyAction::Trace("tcp port q".to_owned()));
        for _ in 0..MAX_TRACE_LINES {
            state.tell("one\ntwo");
        }
        assert_eq!(state.trace.as_ref().unwrap().1.len(), MAX_TRACE_LINES);
        assert_eq!(press(&mut state, "t"), KeyAction::EndTrace);
        assert_eq!(press(&mut state, "q"), KeyAction::Quit);
        // Whatever is being typed.
        assert_eq!(press(&mut state, "sq"), KeyAction::Nothing);
        let interrupt = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
        assert_eq!(state.press(interrupt), KeyAction::Quit);
    }
}
