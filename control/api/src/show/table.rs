//! Prints aligned text tables, with optional rate columns for `--watch`.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

/// Where a column's texts stand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Align {
    /// Words.
    Left,
    /// Numbers.
    Right,
    /// Numbers that only grow.
    Count,
}

/// Rows under headings, aligned when they are printed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    columns: Vec<(&'static str, Align)>,
    rows: Vec<Vec<String>>,
    /// What is printed when there is no row.
    empty: &'static str,
}

impl Table {
    /// A table without rows; `empty` is what it says then.
    pub fn new(columns: &[(&'static str, Align)], empty: &'static str) -> Self {
        Self { columns: columns.to_vec(), rows: Vec::new(), empty }
    }

    /// Adds a row: a text for each column.
    pub fn row<const N: usize>(&mut self, cells: [String; N]) {
        debug_assert_eq!(N, self.columns.len());
        self.rows.push(cells.into());
    }

    /// The same with how much of what is counted came each second, since this long ago the table was like that.
    pub fn with_rates(&self, before: Option<(Duration, &Self)>) -> Self {
        let counts = |column: &(&str, Align)| column.1 == Align::Count;
        // What stands before the numbers says whose they are.
        let names = self.columns.iter().position(counts).unwrap_or(self.columns.len());
        let (elapsed, old) = before.unzip();
        let old = old.iter().flat_map(|old| &old.rows);
        let old: HashMap<_, _> = old.map(|row| (&row[..names.min(row.len())], row)).collect();
        let row = |row: &Vec<String>| {
            let old = old.get(&row[..names]);
            let cells = self.columns.iter().enumerate().flat_map(|(at, column)| {
                let rate = || rate(&row[at], old?.get(at)?, elapsed?);
                let rate = counts(column).then(|| rate().unwrap_or_else(|| "-".to_owned()));
                [Some(row[at].clone()), rate].into_iter().flatten()
            });
            cells.collect()
        };
        let columns = self.columns.iter().flat_map(|column| {
            [Some(*column), counts(column).then_some(("/s", Align::Right))].into_iter().flatten()
        });
        Self {
            columns: columns.collect(),
            rows: self.rows.iter().map(row).collect(),
            empty: self.empty,
        }
    }

    fn width(&self, column: usize) -> usize {
        let cells = self.rows.iter().filter_map(|row| row.get(column));
        let widest = cells.map(|cell| cell.chars().count()).max().unwrap_or(0);
        widest.max(self.columns[column].0.len())
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.rows.is_empty() {
            return writeln!(f, "{}", self.empty);
        }
        let widths: Vec<usize> = (0..self.columns.len()).map(|column| self.width(column)).collect();
        let headings: Vec<String> =
            self.columns.iter().map(|(heading, _)| heading.to_uppercase()).collect();
        for row in std::iter::once(&headings).chain(&self.rows) {
            let cells = row.iter().zip(&widths).zip(&self.columns);
            let cells = cells.map(|((cell, &width), (_, align))| match align {
                Align::Left => format!("{cell:<width$}"),
                Align::Right | Align::Count => format!("{cell:>width$}"),
            });
            writeln!(f, "{}", cells.collect::<Vec<_>>().join("  ").trim_end())?;
        }
        Ok(())
    }
}

/// What came each second; nothing of what has begun anew.
fn rate(now: &str, before: &str, elapsed: Duration) -> Option<String> {
    let (now, before): (u64, u64) = (now.parse().ok()?, before.parse().ok()?);
    #[expect(clippy::cast_precision_loss, reason = "it is rounded")]
    let rate = now.checked_sub(before)? as f64 / elapsed.as_secs_f64().max(1e-3);
    Some(if rate == 0.0 || rate >= 9.95 { format!("{rate:.0}") } else { format!("{rate:.1}") })
}

/// A text, or a dash for one that there is not.
pub(super) fn or_dash(text: Option<&str>) -> String {
    text.filter(|text| !text.is_empty()).unwrap_or("-").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_stand_left_and_numbers_right() {
        let columns = [("name", Align::Left), ("packets", Align::Right), ("note", Align::Left)];
        let mut table = Table::new(&columns, "no ports");
        assert_eq!(table.to_string(), "no ports\n");
        table.row(["a".to_owned(), "7".to_owned(), String::new()]);
        table.row(["né-long".to_owned(), "12345678".to_owned(), "x".to_owned()]);
        let expected = "NAME      PACKETS  NOTE\na               7\nné-long  12345678  x\n";
        assert_eq!(table.to_string(), expected);
    }

    #[test]
    fn rates_stand_beside_what_is_counted() {
        let columns = [("name", Align::Left), ("packets", Align::Count), ("mtu", Align::Right)];
        let table = |rows: &[(&str, u64)]| {
            let mut table = Table::new(&columns, "none");
            for (name, packets) in rows {
                table.row([(*name).to_owned(), packets.to_string(), "1500".to_owned()]);
            }
            table
        };
        let (old, new) = (
            table(&[("a", 7), ("b", 67), ("c", 9)]),
            table(&[("c", 8), ("b", 1067), ("d", 1), ("a", 8)]),
        );
        let expected = "\
NAME  PACKETS   /S   MTU
c           8    -  1500
b        1067  500  1500
d           1    -  1500
a           8  0.5  1500
";
        assert_eq!(new.with_rates(Some((Duration::from_secs(2), &old))).to_string(), expected);
        let first = "NAME  PACKETS  /S   MTU\na           7   -  1500\n";
        assert_eq!(table(&[("a", 7)]).with_rates(None).to_string(), first);
    }
}
