//! One-sentence descriptions of the counters, for `show counters` and the metrics' HELP text.

use std::collections::BTreeMap;

/// Descriptions by counter name, without the port prefix. Drop reasons are described in
/// `dataplane::drops` and `pipelines::drops`.
const DESCRIPTIONS: [(&str, &str); 28] = [
    ("rx_packets", "Frames received. A GSO packet counts as one."),
    ("rx_bytes", "Bytes received, including the Ethernet header, excluding FCS."),
    ("tx_packets", "Frames passed to the device for transmission. A GSO packet counts as one."),
    ("tx_bytes", "Bytes transmitted, including the Ethernet header, excluding FCS."),
    ("copies", "Extra copies made when flooding received frames."),
    ("segments", "Extra frames made by segmenting received GSO packets."),
    ("punted", "Received frames punted to heddle's host stack."),
    ("xdp.taken", "Frames that the XDP program redirected to heddle since it was attached."),
    ("xdp.passed", "Frames that the XDP program passed to the kernel since it was attached."),
    (
        "xdp.unserved",
        "Frames for heddle that the XDP program dropped because no socket was bound: heddle was \
         not running, or the port was waiting.",
    ),
    ("xdp.malformed", "Frames passed to the kernel with a truncated or inconsistent header."),
    (
        "xdp.fragments",
        "Fragmented packets from peers, passed to the kernel: the path MTU is below the \
         underlay MTU.",
    ),
    (
        "xdp.unknown_vni",
        "VXLAN packets with a VNI that heddle does not have, passed to the kernel: a peer's `vni` \
         differs, or they are for a VXLAN device of the host.",
    ),
    (
        "af_xdp.fill_ring_empty",
        "Times the kernel found the fill ring empty: the worker fell behind, or packet memory \
         ran low.",
    ),
    (
        "af_xdp.tx_invalid",
        "Transmit descriptors that the kernel rejected as invalid: a bug in heddle.",
    ),
    (
        "af_xdp.foreign",
        "UMEM addresses that the kernel returned but was never given: a bug in heddle or a driver.",
    ),
    (
        "af_xdp.quarantined",
        "UMEM frames that a device may still use after its socket was closed. They are reclaimed \
         when the next socket is bound to its queue.",
    ),
    ("learning.learned", "MAC addresses inserted."),
    ("learning.moved", "MAC addresses that moved to another port."),
    ("learning.evicted", "MAC addresses evicted in favour of a port with fewer entries."),
    ("learning.refused", "MAC addresses not learned because the port was at its limit."),
    ("learning.full", "MAC addresses not learned because the table was full."),
    ("balancing.begun", "Tracked connections created, to services and elsewhere."),
    (
        "balancing.other_ports",
        "Service connections whose client port was translated, because the backend already had a \
         connection from that port.",
    ),
    (
        "balancing.masqueraded",
        "External connections source-translated to the gateway address, because the service \
         masquerades or the client's address lies in the service's network.",
    ),
    ("balancing.without_backend", "New service connections with no available backend."),
    ("balancing.allowed", "Flows allowed by access rules and tracked."),
    ("stations", "Current number of learned MAC addresses."),
];

/// The description of the counter `name`; empty for drop reasons and unknown names.
pub(crate) fn describe(name: &str) -> &'static str {
    DESCRIPTIONS.iter().find(|(key, _)| *key == name).map_or("", |(_, description)| description)
}

/// All descriptions, including those of drop reasons, by counter name.
pub(super) fn all_descriptions() -> BTreeMap<String, String> {
    let counters =
        DESCRIPTIONS.map(|(name, description)| (name.to_owned(), description.to_owned()));
    let drops = pipelines::drops::explanations().map(|explanation| {
        (format!("drops.{}", explanation.symbol), explanation.sentence.to_owned())
    });
    counters.into_iter().chain(drops).collect()
}
