//! The tables of `heddle show`, with optional rate columns for `--watch`.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::time::Duration;

use dataplane::columns::{self, Column};

/// The alignment of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Align {
    /// Left-aligned, for text.
    Left,
    /// Right-aligned, for numbers.
    Right,
    /// Counters: right-aligned, and followed by a rate under `--watch`.
    Count,
}

/// A text table. It is printed without details, empty columns and internal rows, and wrapped to fit
/// a terminal. The alternate form (`{:#}`) has everything, with one line per row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    columns: Vec<(&'static str, Align)>,
    rows: Vec<Vec<String>>,
    empty_text: &'static str,
    /// The headings of the columns with details.
    details: &'static [&'static str],
    internal_rows: BTreeSet<usize>,
    footer: String,
}

/// Builds a table column by column. Each method takes a heading and a function that computes an
/// item's cell.
pub(super) struct TableBuilder<T> {
    items: Vec<T>,
    table: Table,
}

impl<T: Copy> TableBuilder<T> {
    pub(super) fn left<C: ToString>(self, heading: &'static str, cell: impl Fn(T) -> C) -> Self {
        self.column(heading, Align::Left, cell)
    }

    pub(super) fn right<C: ToString>(self, heading: &'static str, cell: impl Fn(T) -> C) -> Self {
        self.column(heading, Align::Right, cell)
    }

    pub(super) fn count(self, heading: &'static str, cell: impl Fn(T) -> u64) -> Self {
        self.column(heading, Align::Count, cell)
    }

    pub(super) fn details(mut self, headings: &'static [&'static str]) -> Self {
        self.table.details = headings;
        self
    }

    pub(super) fn internal_if(mut self, is_internal: impl Fn(T) -> bool) -> Self {
        self.table.internal_rows =
            (0..self.items.len()).filter(|index| is_internal(self.items[*index])).collect();
        self
    }

    pub(super) fn build(self) -> Table {
        self.table
    }

    fn column<C: ToString>(
        mut self,
        name: &'static str,
        align: Align,
        cell: impl Fn(T) -> C,
    ) -> Self {
        self.table.columns.push((name, align));
        for (row, item) in self.table.rows.iter_mut().zip(&self.items) {
            row.push(cell(*item).to_string());
        }
        self
    }
}

impl Table {
    /// Starts a table with a row for each item; `empty_text` is printed if there is none.
    pub(super) fn builder<T>(
        items: impl IntoIterator<Item = T>,
        empty_text: &'static str,
    ) -> TableBuilder<T> {
        let items = Vec::from_iter(items);
        let table = Self { rows: vec![Vec::new(); items.len()], ..Self::new(&[], empty_text) };
        TableBuilder { items, table }
    }

    /// A table without rows; `empty_text` is printed in place of an empty table.
    pub fn new(columns: &[(&'static str, Align)], empty_text: &'static str) -> Self {
        Self {
            columns: columns.to_vec(),
            rows: Vec::new(),
            empty_text,
            details: &[],
            internal_rows: BTreeSet::new(),
            footer: String::new(),
        }
    }

    /// Adds a row, with one cell per column.
    pub fn row<const N: usize>(&mut self, cells: [String; N]) {
        debug_assert_eq!(N, self.columns.len());
        self.rows.push(cells.into());
    }

    /// The table as text, with a note if `omitted` rows were beyond the limit.
    pub(super) fn text(self, omitted: usize) -> String {
        self.omitting(omitted).to_string()
    }

    pub(super) fn omitting(self, omitted: usize) -> Self {
        match omitted {
            0 => self,
            count => self.with_footer(format!("and {count} more; raise --limit to show them\n")),
        }
    }

    pub(super) fn with_footer(self, footer: String) -> Self {
        Self { footer, ..self }
    }

    pub(super) fn mark_last_as_internal(&mut self) {
        self.internal_rows.extend(self.rows.len().checked_sub(1));
    }

    /// Whether a column has details, or their rate.
    fn is_detail(&self, index: usize) -> bool {
        match self.columns[index].0 {
            RATE_HEADING if index > 0 => self.is_detail(index - 1),
            heading => self.details.contains(&heading),
        }
    }

    /// Returns a copy with a per-second rate after each counter column. `before` is the age and the
    /// contents of an earlier sample.
    pub fn with_rates(&self, before: Option<(Duration, &Self)>) -> Self {
        let is_counter = |column: &(&str, Align)| column.1 == Align::Count;
        // The columns before the first counter identify a row.
        let key_len = self.columns.iter().position(is_counter).unwrap_or(self.columns.len());
        let (elapsed, old) = before.unzip();
        let old_rows = old.iter().flat_map(|old| &old.rows);
        let old_by_key: HashMap<_, _> =
            old_rows.map(|row| (&row[..key_len.min(row.len())], row)).collect();
        let row = |row: &Vec<String>| {
            let old_row = old_by_key.get(&row[..key_len]);
            let cells = self.columns.iter().enumerate().flat_map(|(index, column)| {
                let rate = || format_rate(&row[index], old_row?.get(index)?, elapsed?);
                let rate = is_counter(column).then(|| rate().unwrap_or_else(|| "-".to_owned()));
                [Some(row[index].clone()), rate].into_iter().flatten()
            });
            cells.collect()
        };
        let columns = self.columns.iter().flat_map(|column| {
            [Some(*column), is_counter(column).then_some((RATE_HEADING, Align::Right))]
                .into_iter()
                .flatten()
        });
        Self {
            columns: columns.collect(),
            rows: self.rows.iter().map(row).collect(),
            ..self.clone()
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let has_all = f.alternate();
        let rows = self
            .rows
            .iter()
            .enumerate()
            .filter(|(index, _)| has_all || !self.internal_rows.contains(index));
        let rows = Vec::from_iter(rows.map(|(_, row)| row));
        if rows.is_empty() {
            return write!(f, "{}\n{}", self.empty_text, self.footer);
        }
        let is_blank = |index: usize| {
            self.columns[index].1 == Align::Left
                && rows.iter().all(|row| matches!(&*row[index], "" | "-"))
        };
        let shown = Vec::from_iter(
            (0..self.columns.len())
                .filter(|&index| has_all || !self.is_detail(index) && !is_blank(index)),
        );
        let columns = Vec::from_iter(shown.iter().map(|&index| {
            let (heading, align) = self.columns[index];
            Column { heading: heading.to_uppercase(), right_aligned: align != Align::Left }
        }));
        let cells = |row: &Vec<String>| {
            shown.iter().map(|&index| columns::escape_controls(&row[index], &[])).collect()
        };
        let mut rows = Vec::from_iter(rows.into_iter().map(cells));
        if !has_all {
            rows = super::layout::fit(&columns, &rows);
        }
        columns::write(f, &columns, columns::GAP, &rows)?;
        f.write_str(&self.footer)
    }
}

const RATE_HEADING: &str = "/s";

/// The increase per second, or `None` if the counter was reset.
fn format_rate(now: &str, before: &str, elapsed: Duration) -> Option<String> {
    let (now, before): (u64, u64) = (now.parse().ok()?, before.parse().ok()?);
    #[expect(clippy::cast_precision_loss, reason = "it is rounded")]
    let rate = now.checked_sub(before)? as f64 / elapsed.as_secs_f64().max(1e-3);
    Some(if rate == 0.0 || rate >= 9.95 { format!("{rate:.0}") } else { format!("{rate:.1}") })
}

/// The text, or a dash if it is absent or empty.
pub(super) fn or_dash(text: Option<impl ToString>) -> String {
    let text = text.map(|text| text.to_string());
    text.filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned())
}

/// Formats a number of seconds as in `5s`, or `None` as a dash.
pub(super) fn seconds_cell(time: Option<impl fmt::Display>) -> String {
    or_dash(time.map(|seconds| format!("{seconds}s")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_left_aligned_and_numbers_right_aligned() {
        let columns = [("name", Align::Left), ("packets", Align::Right), ("note", Align::Left)];
        let mut table = Table::new(&columns, "no ports");
        assert_eq!(table.to_string(), "no ports\n");
        table.row(["a".to_owned(), "7".to_owned(), String::new()]);
        table.row(["né-long".to_owned(), "12345678".to_owned(), "x".to_owned()]);
        let expected = "NAME      PACKETS  NOTE\na               7\nné-long  12345678  x\n";
        assert_eq!(table.to_string(), expected);
    }

    #[test]
    fn rate_column_follows_each_counter_column() {
        let columns = [("name", Align::Left), ("packets", Align::Count), ("mtu", Align::Right)];
        let make_table = |rows: &[(&str, u64)]| {
            let mut table = Table::new(&columns, "none");
            for (name, packets) in rows {
                table.row([(*name).to_owned(), packets.to_string(), "1500".to_owned()]);
            }
            table
        };
        let (old, new) = (
            make_table(&[("a", 7), ("b", 67), ("c", 9)]),
            make_table(&[("c", 8), ("b", 1067), ("d", 1), ("a", 8)]),
        );
        let expected = "\
NAME  PACKETS   /S   MTU
c           8    -  1500
b        1067  500  1500
d           1    -  1500
a           8  0.5  1500
";
        assert_eq!(new.with_rates(Some((Duration::from_secs(2), &old))).to_string(), expected);
        let expected = "NAME  PACKETS  /S   MTU\na           7   -  1500\n";
        assert_eq!(make_table(&[("a", 7)]).with_rates(None).to_string(), expected);
    }
}
