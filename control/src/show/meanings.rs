//! What each counter counts, in a sentence.

use std::collections::BTreeMap;

/// Counters by what follows the port's name; drops have their reasons' sentences.
const MEANINGS: [(&str, &str); 27] = [
    ("rx_packets", "Frames that came in by the port, super-packets whole."),
    ("rx_bytes", "Their bytes, Ethernet header included, FCS not."),
    ("tx_packets", "Frames handed to the port's device, super-packets whole."),
    ("tx_bytes", "Their bytes, Ethernet header included, FCS not."),
    ("copies", "Further copies made of frames that came in here and were flooded."),
    ("segments", "Further frames made by cutting super-packets that came in here."),
    ("punted", "Frames from here that were given to heddle's own host stack."),
    ("xdp.taken", "Frames that the device's XDP program gave to heddle since it was attached."),
    ("xdp.passed", "Frames that the device's XDP program left to the host since it was attached."),
    (
        "xdp.unserved",
        "Frames for heddle that the XDP program dropped, since no socket was there: heddle did \
         not run, or the port waited.",
    ),
    (
        "xdp.malformed",
        "Frames among those left to the host with a header that is cut short or contradicts itself.",
    ),
    (
        "xdp.fragments",
        "Packets from peers that came in fragments and were left to the host: the path's MTU is \
         less than the underlay's.",
    ),
    (
        "af_xdp.fill_ring_empty",
        "Times that the kernel found no free frame for arrivals: the worker was behind, or packet \
         memory short.",
    ),
    ("af_xdp.tx_invalid", "Frames that the kernel refused to send as invalid: a defect of heddle."),
    (
        "af_xdp.foreign",
        "Addresses that the kernel returned and had not been lent: a defect of heddle or a driver.",
    ),
    (
        "af_xdp.quarantined",
        "Frames of packet memory that a device may still use though its socket is closed: they \
         come back when the next socket is bound to its queue.",
    ),
    ("learning.learned", "Addresses inserted."),
    ("learning.moved", "Addresses that appeared behind another port."),
    ("learning.evicted", "Addresses that gave way to those of a port with fewer."),
    ("learning.refused", "Addresses not learned: the port has as many as it may have."),
    ("learning.full", "Addresses not learned: there was no room."),
    ("balancing.begun", "Connections begun, to services and others that are followed."),
    (
        "balancing.other_ports",
        "Connections to services whose backend sees another port of the client, since it has one from his own port.",
    ),
    (
        "balancing.masqueraded",
        "Connections from outside whose backend sees the gateway in place of the client, since the service asks for it or the client has an address of its network.",
    ),
    ("balancing.without_backend", "New connections to services for which there was no backend."),
    ("balancing.allowed", "Flows that access rules have allowed, and that are remembered."),
    ("stations", "Learned addresses that are kept at the moment."),
];

/// What a counter counts that is no drop.
pub(crate) fn of(name: &str) -> &'static str {
    MEANINGS.iter().find(|(known, _)| *known == name).map_or("", |(_, meaning)| meaning)
}

/// All of them, by the counter's name.
pub(super) fn all() -> BTreeMap<String, String> {
    let own = MEANINGS.map(|(name, meaning)| (name.to_owned(), meaning.to_owned()));
    let drops = pipelines::drops::explanations().map(|explanation| {
        (format!("drops.{}", explanation.symbol), explanation.sentence.to_owned())
    });
    own.into_iter().chain(drops).collect()
}
