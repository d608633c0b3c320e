//! Fits text and tables into the width of a terminal. A table's words are split only if it cannot
//! fit otherwise, and never those of its first column, which are names.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use dataplane::columns::{Column, GAP};
use textwrap::{Options, WordSplitter};

const WIDTH: usize = 100;
/// Narrower text would be hard to read.
const MIN_WRAPPED_WIDTH: usize = 16;

static WRAPS_TABLES: AtomicBool = AtomicBool::new(true);

/// Gives each row of every table one line from now on, as a program that reads them expects.
pub fn disable_table_wrapping() {
    WRAPS_TABLES.store(false, Relaxed);
}

/// A paragraph whose further lines are indented, with a final line break.
pub fn wrap(text: &str) -> String {
    textwrap::fill(text, options(WIDTH).break_words(false).subsequent_indent("  ")) + "\n"
}

/// Continues the cells of the widest columns in further rows.
pub(super) fn fit(columns: &[Column], rows: &[Vec<String>]) -> Vec<Vec<String>> {
    if !WRAPS_TABLES.load(Relaxed) {
        return rows.to_vec();
    }
    let widths = widths(columns, rows);
    let mut fitted = Vec::new();
    for row in rows {
        let cells = Vec::from_iter(
            row.iter().zip(&widths).map(|(cell, width)| textwrap::wrap(cell, options(*width))),
        );
        for line in 0..cells.iter().map(Vec::len).max().unwrap_or(0) {
            fitted.push(
                cells
                    .iter()
                    .map(|cell| cell.get(line).map(ToString::to_string).unwrap_or_default())
                    .collect(),
            );
        }
    }
    fitted
}

fn widths(columns: &[Column], rows: &[Vec<String>]) -> Vec<usize> {
    let mut widths = Vec::new();
    let mut minimums = Vec::new();
    for (index, column) in columns.iter().enumerate() {
        let cells = || rows.iter().filter_map(|row| row.get(index));
        let words = cells().flat_map(|cell| cell.split(' '));
        widths
            .push(cells().map(|cell| cell.chars().count()).fold(column.heading.len(), usize::max));
        minimums.push(words.map(|word| word.chars().count()).fold(MIN_WRAPPED_WIDTH, usize::max));
    }
    shrink(&mut widths, &minimums);
    for minimum in minimums.iter_mut().skip(1) {
        *minimum = MIN_WRAPPED_WIDTH;
    }
    shrink(&mut widths, &minimums);
    widths
}

fn shrink(widths: &mut [usize], minimums: &[usize]) {
    while widths.iter().map(|width| width + GAP.len()).sum::<usize>() > WIDTH + GAP.len() {
        let wrappable =
            widths.iter_mut().zip(minimums).filter(|(width, minimum)| **width > **minimum);
        let Some((widest, _)) = wrappable.max() else { break };
        *widest -= 1;
    }
}

fn options(width: usize) -> Options<'static> {
    Options::new(width).word_splitter(WordSplitter::NoHyphenation)
}
