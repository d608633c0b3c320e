//! The address and port that an inbound SA's newest packet came from.
//!
//! The SA's owner writes them, and the control thread reads them. They take three words, each of
//! which also has the number of the change that wrote it. A reader that finds different numbers has
//! overlapped a change, so no access needs an ordering.

use std::net::{Ipv6Addr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use dataplane::time::Nanos;

/// The bits of a word below its change number.
const VALUE_BITS: u32 = 48;
const VALUE_MASK: u64 = (1 << VALUE_BITS) - 1;

#[derive(Debug, Default)]
pub(super) struct LastSource {
    pub(super) is_enabled: AtomicBool,
    /// The address in its IPv6 form, followed by the port, which is zero before the first packet.
    words: [AtomicU64; 3],
    arrival_ns: AtomicU64,
}

impl LastSource {
    /// Only the SA's owner may call this.
    pub(super) fn record(&self, address: Ipv6Addr, port: u16, now: Nanos) {
        let bits = address.to_bits();
        #[expect(clippy::cast_possible_truncation, reason = "each word takes 48 bits")]
        let values =
            [(bits >> 80) as u64, (bits >> 32) as u64, (bits << 16) as u64 | u64::from(port)];
        let values = values.map(|value| value & VALUE_MASK);
        let old_words = self.load();
        if old_words.map(|word| word & VALUE_MASK) != values {
            let number = (old_words[0] | VALUE_MASK).wrapping_add(1);
            for (word, value) in self.words.iter().zip(values) {
                word.store(number | value, Relaxed);
            }
        }
        self.arrival_ns.store(now.0, Relaxed);
    }

    /// The time of arrival and the source. `None` before the first packet, and during a change.
    pub(super) fn read(&self) -> Option<(Nanos, SocketAddr)> {
        let arrival = Nanos(self.arrival_ns.load(Relaxed));
        let words = self.load();
        let is_consistent = words.iter().all(|word| word >> VALUE_BITS == words[0] >> VALUE_BITS);
        let [high, middle, low] = words.map(|word| u128::from(word & VALUE_MASK));
        let address = Ipv6Addr::from_bits(high << 80 | middle << 32 | low >> 16);
        let port = u16::try_from(low & 0xffff).ok()?;
        (is_consistent && port != 0)
            .then(|| (arrival, SocketAddr::new(address.to_canonical(), port)))
    }

    fn load(&self) -> [u64; 3] {
        self.words.each_ref().map(|word| word.load(Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_last_recorded_source_is_read(sources: Vec<(u128, u16)>) {
            let last = LastSource::default();
            prop_assert_eq!(last.read(), None);
            for (time, (bits, port)) in (0..).zip(sources) {
                let address = Ipv6Addr::from_bits(bits);
                last.record(address, port, Nanos(time));
                let source = SocketAddr::new(address.to_canonical(), port);
                prop_assert_eq!(last.read(), (port != 0).then_some((Nanos(time), source)));
            }
        }
    }

    #[test]
    fn no_mixture_of_two_sources_is_read() {
        for stale_words in 1..7 {
            let last = LastSource::default();
            last.record(Ipv6Addr::from_bits(u128::MAX / 3), 67, Nanos(1));
            let old_words = last.load();
            last.record(Ipv6Addr::from_bits(u128::MAX / 5), 257, Nanos(2));
            for index in (0..3).filter(|index| stale_words >> index & 1 == 1) {
                last.words[index].store(old_words[index], Relaxed);
            }
            assert_eq!(last.read(), None, "{stale_words:03b}");
        }
    }
}
