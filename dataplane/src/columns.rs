//! Prints text tables with aligned columns, for `heddle show`, `replay`, `lab` and `perf`. The data
//! path does not use it; it is here because `perf` and the control plane both depend on this crate.

use std::fmt;

/// A column's heading and alignment. It is as wide as its heading or its widest cell, in
/// characters.
#[derive(Debug, Clone)]
pub struct Column {
    /// The text in the first line.
    pub heading: String,
    /// Whether heading and cells are right-aligned, as for numbers.
    pub right_aligned: bool,
}

/// The usual space between two columns.
pub const GAP: &str = "  ";

/// Writes the headings and one line per row, with `gap` between columns and no trailing spaces.
pub fn write(
    f: &mut fmt::Formatter<'_>,
    columns: &[Column],
    gap: &str,
    rows: &[Vec<String>],
) -> fmt::Result {
    let headings: Vec<String> = columns.iter().map(|column| column.heading.clone()).collect();
    let escape = |cell: &String| escape_controls(cell, &[]);
    let rows: Vec<Vec<String>> = rows.iter().map(|row| row.iter().map(escape).collect()).collect();
    let all_rows = || std::iter::once(&headings).chain(&rows);
    let column_width =
        |index: usize| all_rows().filter_map(|row| Some(row.get(index)?.chars().count())).max();
    let widths: Vec<usize> =
        (0..columns.len()).map(|index| column_width(index).unwrap_or(0)).collect();
    for row in all_rows() {
        let cells = row.iter().zip(&widths).zip(columns).map(|((cell, &width), column)| {
            if column.right_aligned { format!("{cell:>width$}") } else { format!("{cell:<width$}") }
        });
        writeln!(f, "{}", cells.collect::<Vec<_>>().join(gap).trim_end())?;
    }
    Ok(())
}

/// Replaces terminal control characters, except those in `allowed`, by escapes such as `\u001b`,
/// which are also valid in JSON strings.
pub fn escape_controls(text: &str, allowed: &[char]) -> String {
    let is_bidi = |c: char| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if (c.is_control() || is_bidi(c)) && !allowed.contains(&c) {
            escaped += &format!("\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// The control characters for text layout: newline and tab.
pub const LAYOUT: &[char] = &['\n', '\t'];

/// Writes a left-aligned table without the columns that are empty in every row.
pub fn write_compact<const N: usize>(
    f: &mut fmt::Formatter<'_>,
    headings: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> fmt::Result {
    let rows: Vec<[String; N]> = rows.into_iter().collect();
    let used_columns: Vec<usize> =
        (0..N).filter(|&index| rows.iter().any(|row| !row[index].is_empty())).collect();
    let to_column =
        |&index: &usize| Column { heading: headings[index].to_owned(), right_aligned: false };
    let columns: Vec<Column> = used_columns.iter().map(to_column).collect();
    let used_cells =
        |row: &[String; N]| used_columns.iter().map(|&index| row[index].clone()).collect();
    write(f, &columns, GAP, &rows.iter().map(used_cells).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_empty_ones_omitted() {
        let rows = || [["a", "", "67"], ["longer", "", "5"]].map(|row| row.map(str::to_owned));
        let table = fmt::from_fn(|f| write_compact(f, ["name", "nothing", "µs"], rows()));
        assert_eq!(table.to_string(), "name    µs\na       67\nlonger  5\n");
    }

    #[test]
    fn control_characters_are_escaped() {
        let escaped = escape_controls("a\n\x1b[2J\u{9b}\u{202e}é", LAYOUT);
        assert_eq!(escaped, "a\n\\u001b[2J\\u009b\\u202eé");
        let table =
            fmt::from_fn(|f| write_compact(f, ["a", "b"], [["1\n2".to_owned(), "3".to_owned()]]));
        assert_eq!(table.to_string(), "a         b\n1\\u000a2  3\n");
    }
}
