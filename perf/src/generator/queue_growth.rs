//! Estimates from latencies how far a device's queue has grown during a trial.
//!
//! After a stall, the sender catches up in a batch, whose first frame finds the queue drained. So
//! only the last frame of each batch counts. The frames of a batch have the same time stamp.

/// The lowest latencies of a trial's batches, in cycles.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueueGrowth {
    lowest: Option<u64>,
    lowest_in_final_part: Option<u64>,
    /// The last frame so far, whose batch may continue.
    last: Option<Sample>,
}

/// One received frame.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) time_stamp: u32,
    pub(super) latency: u64,
    pub(super) is_in_final_part: bool,
}

impl QueueGrowth {
    #[inline(always)]
    pub(super) fn record(&mut self, sample: Sample) {
        if self.last.is_some_and(|last| last.time_stamp != sample.time_stamp) {
            self.end_batch();
        }
        self.last = Some(sample);
    }

    /// The lowest latency in the trial's final part, minus the lowest of the whole trial.
    pub(super) fn cycles(mut self) -> u64 {
        self.end_batch();
        self.lowest_in_final_part.zip(self.lowest).map_or(0, |(late, lowest)| late - lowest)
    }

    #[inline(always)]
    fn end_batch(&mut self) {
        let Some(Sample { latency, is_in_final_part, .. }) = self.last.take() else { return };
        let lower = |lowest: Option<u64>| Some(latency.min(lowest.unwrap_or(latency)));
        self.lowest = lower(self.lowest);
        if is_in_final_part {
            self.lowest_in_final_part = lower(self.lowest_in_final_part);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Frames with their time stamps and latencies. The final part begins at 90.
    fn growth(frames: &[(u32, u64)]) -> u64 {
        let mut growth = QueueGrowth::default();
        for &(time_stamp, latency) in frames {
            growth.record(Sample { time_stamp, latency, is_in_final_part: time_stamp >= 90 });
        }
        growth.cycles()
    }

    #[test]
    fn a_stall_hides_no_queue_and_a_burst_is_none() {
        assert_eq!(growth(&[(0, 1), (50, 6), (95, 1), (95, 6), (95, 11), (99, 12)]), 10);
        assert_eq!(growth(&[(0, 1), (0, 9), (95, 1), (95, 9)]), 0);
        assert_eq!(growth(&[(0, 1), (91, 30), (95, 1), (99, 20)]), 0);
    }
}
