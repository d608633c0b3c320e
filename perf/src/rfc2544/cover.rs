//! What a report says before its tables: its subject, and a summary of the results.

use super::{Report, Row, Verdict};
use crate::generator::units::scaled;

/// The user's description of a report.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Cover {
    /// Replaces the default title.
    pub title: Option<String>,
    /// The device under test.
    pub device: Option<String>,
    /// Anything else, such as the customer and the device's configuration.
    pub notes: Vec<String>,
}

impl Report {
    pub(super) fn title(&self) -> String {
        printable(self.cover.title.as_deref().unwrap_or("RFC 2544 test report"))
    }

    /// The labelled facts about the device and the tester's cards.
    pub(super) fn subject(&self) -> Vec<(&'static str, String)> {
        let device = self.cover.device.iter().map(|device| ("Device", printable(device)));
        let notes = self.cover.notes.iter().map(|note| ("Note", printable(note)));
        let cards =
            (!self.modes.is_empty()).then(|| ("Tester's cards", printable(&self.modes.join("; "))));
        device.chain(notes).chain(cards).collect()
    }

    /// The verdict in a sentence.
    pub(super) fn conclusion(&self) -> Option<(Verdict, String)> {
        let verdict = self.verdict()?;
        let opening = match verdict {
            Verdict::Pass => "PASS. The device meets the thresholds",
            Verdict::Inconclusive => {
                "INCONCLUSIVE. The tester could not show that the device meets the thresholds"
            }
            Verdict::Fail => "FAIL. The device misses the thresholds",
        };
        Some((verdict, format!("{opening}: {}.", self.criteria().join("; "))))
    }

    /// The best results in a sentence.
    pub(super) fn summary(&self) -> String {
        let best =
            |value: fn(&Row) -> f64| self.rows.iter().max_by(|a, b| value(a).total_cmp(&value(b)));
        match best(|row| row.throughput.per_second()).zip(best(Row::megabits)) {
            Some((frames, bits)) if bits.megabits() > 0.0 => format!(
                "Without loss, the device forwarded {} with frames of {} bytes, and {} with {} bytes.",
                scaled(frames.throughput.per_second(), "pps"),
                frames.frame_size,
                scaled(bits.megabits() * 1e6, "bit/s"),
                bits.frame_size
            ),
            _ => "No trial was without loss.".to_owned(),
        }
    }
}

/// Replaces the control characters other than line feeds, which a terminal would obey.
fn printable(text: &str) -> String {
    text.replace(|character: char| character.is_control() && character != '\n', " ")
}
