//! Checks the packet generator against devices with known faults, which `HEDDLE_SEED` places. The
//! generator's counts must equal the device's own. The checks run on veths and on emulated cards.

mod forwarder;
mod routers;

use std::time::Duration;

use perf::document::Document;

use crate::{CONVERGENCE_TIMEOUT, Namespace, wait_within};
use forwarder::{Counts, Faults, Forwarder, Shaper};

/// A tester whose two cards are cabled to two ports of the device under test.
pub struct Bench<'a, N> {
    /// Runs a shell script on the tester and returns its output. It panics if the script fails.
    pub shell: &'a dyn Fn(&str) -> String,
    /// The start of the command: `heddle gen` with the two cards.
    pub command: String,
    /// A directory on the tester.
    pub directory: String,
    /// The frames per second that the cables carry without loss.
    pub rate: u32,
    /// The namespace of the device.
    pub device: &'a N,
    /// The device's input and output.
    pub ports: [&'a str; 2],
}

impl<N: Namespace> Bench<'_, N> {
    /// Loss, duplicates, damage, short reordering and foreign traffic, all in one run.
    pub fn check_mixed_faults(&self) {
        let faults = Faults {
            loss: 7,
            duplicates: 5,
            damaged_headers: 11,
            damaged_payloads: 11,
            foreign: 5,
            reordering: 3,
            max_displacement: 67,
            ..Faults::default()
        };
        let (counts, _) = self.check(faults, 2_003, "--size 101");
        let Counts { lost, duplicates, corrupted, reordered, .. } = counts;
        assert!([lost, duplicates, corrupted, reordered].iter().all(|count| *count > 0));
    }

    /// Frames that up to 10,000 others overtake are reordered, and neither lost nor duplicates.
    pub fn check_reordering(&self) {
        let faults = Faults { reordering: 3, max_displacement: 10_000, ..Faults::default() };
        let (counts, _) = self.check(faults, 10_257, "");
        assert!(counts.reordered > 67 && counts.received == counts.sent, "{counts:?}");
    }

    /// A shaper drops what does not fit its queue, and the queue's frames are received.
    pub fn check_shaper(&self) {
        let shaper = Shaper { interval: Duration::from_millis(10), queue: 67 };
        let (counts, _) =
            self.check(Faults { shaper: Some(shaper), ..Faults::default() }, 1_009, "");
        assert!(counts.lost > 0 && counts.received >= shaper.queue, "{counts:?}");
    }

    /// Delayed frames are received, and their latency includes the delay.
    pub fn check_delay(&self) {
        let faults = Faults { delay: Duration::from_millis(257), ..Faults::default() };
        let (_, report) = self.check(faults, 257, "");
        // The histogram and the calibration of the clock are not exact.
        assert!(value(&report, "latency, one way") > 0.98 * 257e3, "{report}");
    }

    /// Frames that arrive after the drain timeout are late, and not lost.
    pub fn check_late_frames(&self) {
        let faults = Faults { late: 7, late_by: Duration::from_millis(2_257), ..Faults::default() };
        let (counts, _) = self.check(faults, 257, "--drain 2s --late-wait 15s");
        assert!(counts.late > 0, "{counts:?}");
    }

    /// Frames that were not sent because of SIGINT are not lost, nor are those still in the device.
    pub fn check_interruption(&self) {
        let Self { shell, command, directory, .. } = self;
        let faults =
            Faults { delay: Duration::from_millis(67), duplicates: 7, ..Faults::default() };
        let forwarder = Forwarder::start(self.device, self.ports, faults, usize::MAX);
        shell(&format!(
            "cd {directory}; rm -f ended
             ({command} --json --rate 1kpps --time 60s >report & echo $! >pid
              wait $! || true; touch ended) >log 2>&1 &"
        ));
        wait_within("the first frames", CONVERGENCE_TIMEOUT, || forwarder.input_count() > 257);
        let report = parse(&shell(&format!(
            "cd {directory}; kill -INT $(cat pid); until [ -e ended ]; do sleep 0.1; done; cat report"
        )));
        assert_eq!(counts_of(&report), forwarder.stop(), "{report}");
        assert_eq!(count(&report, "interrupted"), 1, "{report}");
    }

    /// Sends `frames` through a forwarder, and compares the counts. A run in which the tester
    /// reports drops of its own is repeated, because it could not inspect those frames.
    fn check(&self, faults: Faults, frames: usize, options: &str) -> (Counts, Document) {
        let mut runs = (0..3).map(|_| {
            let forwarder = Forwarder::start(self.device, self.ports, faults, frames);
            let report = self.generate(frames, options);
            (forwarder.stop(), report)
        });
        let complete = runs.find(|(_, report)| count(report, "missed by the tester") == 0);
        let (counts, report) = complete.expect("a run in which the tester drops nothing");
        assert_eq!(counts_of(&report), counts, "the generator and the device\n{report}");
        assert_eq!([counts.sent, count(&report, "asked for")], [frames; 2], "{report}");
        (counts, report)
    }

    fn generate(&self, frames: usize, options: &str) -> Document {
        let Self { shell, command, rate, .. } = self;
        parse(&shell(&format!("{command} --json --rate {rate}pps --count {frames} {options}")))
    }
}

/// Parses the report that follows any warnings.
fn parse(output: &str) -> Document {
    let json = output.find('{').map_or(output, |start| &output[start..]);
    serde_json::from_str(json).unwrap_or_else(|error| panic!("{error}: {output}"))
}

fn counts_of(report: &Document) -> Counts {
    Counts {
        sent: count(report, "sent"),
        received: count(report, "frames received"),
        corrupted: count(report, "corrupt"),
        late: count(report, "late"),
        lost: count(report, "lost"),
        duplicates: count(report, "duplicates"),
        reordered: count(report, "reordered"),
    }
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "counts are whole")]
fn count(report: &Document, quantity: &str) -> usize {
    value(report, quantity) as usize
}

fn value(report: &Document, quantity: &str) -> f64 {
    let figure = report.figures.iter().find(|figure| figure.key.quantity == quantity);
    figure.unwrap_or_else(|| panic!("no `{quantity}` in {report}")).values[0]
}

/// The reports of the forward and the reverse direction.
fn directions(report: &Document) -> [Document; 2] {
    ["forward", "reverse"].map(|direction| {
        let mut part = report.clone();
        part.figures.retain(|figure| figure.key.workload == direction);
        part
    })
}
