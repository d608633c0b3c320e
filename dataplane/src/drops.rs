//! Drop reasons: each has a number, a stable name and a description.

/// The reason of a drop: the index of its counter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(transparent)]
pub struct Reason(u8);

/// The name and description of a drop reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Explanation {
    /// The reason that is explained.
    pub reason: Reason,
    /// A stable name for counters, metrics and `--json`.
    pub symbol: &'static str,
    /// A sentence for users that describes the drop and what to check.
    pub sentence: &'static str,
}

impl Reason {
    /// The maximum number of drop reasons, of the worker loop and the pipeline together.
    pub const COUNT: usize = 96;

    /// The first reason number of the forwarding pipeline. Lower numbers belong to the worker loop
    /// and the ports.
    pub const FIRST_OF_PIPELINE: u8 = 16;

    /// The drop reason with this number. Numbers from [`Reason::COUNT`] on are clamped to the last
    /// reason.
    pub const fn new(number: u8) -> Self {
        Self(if number < LAST_REASON { number } else { LAST_REASON })
    }

    /// The index of its counter, below [`Reason::COUNT`].
    #[inline(always)]
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

const LAST_REASON: u8 = 95;
const _: () = assert!(LAST_REASON as usize + 1 == Reason::COUNT);

/// Declares drop reasons as constants, numbered upwards from `$first`, and a table `$table` of
/// their names and descriptions.
#[macro_export]
macro_rules! drop_reasons {
    ($first:expr, $(#[$meta:meta])* $table:ident, $($name:ident = $symbol:literal, $sentence:literal;)*) => {
        $crate::drop_reasons!(@number ($first) $($name $sentence)*);
        $(#[$meta])*
        pub const $table: &[$crate::drops::Explanation] = &[$($crate::drops::Explanation {
            reason: $name, symbol: $symbol, sentence: $sentence,
        }),*];
    };
    (@number ($number:expr) $name:ident $sentence:literal $($rest:tt)*) => {
        #[doc = $sentence]
        pub const $name: $crate::drops::Reason = $crate::drops::Reason::new($number);
        $crate::drop_reasons!(@number ($number + 1) $($rest)*);
    };
    (@number ($number:expr)) => {
        const _: () = assert!(($number as usize) <= $crate::drops::Reason::COUNT);
    };
}

drop_reasons! { 0,
    /// The drop reasons of the worker loop, in the order of their numbers.
    OF_THE_LOOP,
    NO_MEMORY = "no_memory", "No packet memory was free for a copy or a segment: raise `host.memory`.";
    NO_QUEUE = "no_queue", "The egress port had just been removed.";
    PORT_FULL = "port_full", "The egress port's queue was full: its receiver is slower than the traffic sent to it.";
    PORT_FAILED = "port_failed", "The device rejected the frame: it is down or removed, or its MTU is too small.";
    BAD_OFFLOAD = "bad_offload", "The frame's checksum or segmentation request contradicts its headers.";
    HANDOFF_FULL = "handoff_full", "The handoff ring to another worker was full.";
    NO_HOST_STACK = "no_host_stack", "The frame was for heddle's host stack, which was not running or overloaded.";
    NO_RECEIVER = "no_receiver", "The frame was to be flooded, but its network has no other port.";
    OVERSIZED = "oversized", "The frame was larger than a slot of packet memory.";
    QUEUE_FULL = "queue_full", "The port's receive queue in the kernel or the card was full: the worker is overloaded.";
    OVER_LIMIT = "over_limit", "The endpoint exceeded its rate limit (`limits.rate`) for longer than packets can be queued.";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_reason_numbers_match_their_table_indices() {
        for (number, explanation) in OF_THE_LOOP.iter().enumerate() {
            assert_eq!(explanation.reason.index(), number);
            assert!(explanation.sentence.ends_with('.'));
        }
        assert!(OF_THE_LOOP.len() <= usize::from(Reason::FIRST_OF_PIPELINE));
    }
}
