//! Prints tables with aligned columns on a terminal.

use std::fmt;

/// Writes rows under their headings, in aligned columns. Columns in which no row says anything are
/// left out.
pub(crate) fn write<const N: usize>(
    f: &mut fmt::Formatter<'_>,
    headings: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> fmt::Result {
    let rows: Vec<[String; N]> = rows.into_iter().collect();
    let widths: [usize; N] = std::array::from_fn(|column| {
        let widest = rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
        if widest == 0 { 0 } else { widest.max(headings[column].chars().count()) }
    });
    write_line(f, &headings, &widths)?;
    rows.iter().try_for_each(|row| write_line(f, row, &widths))
}

fn write_line<T: AsRef<str>>(
    f: &mut fmt::Formatter<'_>,
    cells: &[T],
    widths: &[usize],
) -> fmt::Result {
    let cells = cells.iter().zip(widths).filter(|(_, width)| **width > 0);
    let cells = cells.map(|(cell, &width)| format!("{:width$}", cell.as_ref()));
    writeln!(f, "{}", cells.collect::<Vec<_>>().join("  ").trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fruit;

    impl fmt::Display for Fruit {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            let row = |cells: [&str; 3]| cells.map(str::to_owned);
            write(f, ["name", "nothing", "µs"], [row(["a", "", "67"]), row(["longer", "", "5"])])
        }
    }

    #[test]
    fn columns_are_aligned_and_empty_ones_left_out() {
        assert_eq!(Fruit.to_string(), "name    µs\na       67\nlonger  5\n");
    }
}
