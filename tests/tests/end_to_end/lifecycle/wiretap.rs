//! Watches the link between the hosts for packets of the overlays that are not encrypted.

use tests::prelude::*;

use super::site::{CLEAR_PREFIX, SECRET_PREFIX, Site};

pub(super) struct Wiretap(Repeater<Seen>);

/// Which overlays had a packet in clear among some frames.
struct Seen {
    clear: bool,
    secret: bool,
}

impl Wiretap {
    pub(super) fn start(site: &Site) -> Self {
        let listener = Listener::open(site.namespaces["outside"].netns()).unwrap();
        listener.set_buffer_size(64 << 20).unwrap();
        Self(Repeater::start(move || {
            thread::sleep(Duration::from_millis(100));
            let frames = listener.frames().unwrap();
            let shows = |prefix| frames.iter().any(|frame| has_addresses_in(frame, prefix));
            Seen { clear: shows(CLEAR_PREFIX), secret: shows(SECRET_PREFIX) }
        }))
    }

    /// Whether the unencrypted overlay has been seen, which shows that a leak would be seen too.
    pub(super) fn has_seen_clear_overlay(&self) -> bool {
        self.0.count(|seen| seen.clear) > 0
    }

    /// A count that grows when packets of the encrypted overlay pass in clear.
    pub(super) fn leaks(&self) -> usize {
        self.0.count(|seen| seen.secret)
    }
}

/// Whether a frame has two adjacent addresses with this prefix at any offset, as an IPv4 header
/// has.
fn has_addresses_in(frame: &[u8], prefix: [u8; 3]) -> bool {
    frame.windows(7).any(|bytes| bytes[..3] == prefix && bytes[4..] == prefix)
}
