//! The frames of the tests: their sizes, and the description that a report has to give.

use crate::generator::stream::StreamSpecError;
use crate::generator::{Stream, StreamSpec, Transport};

/// The frame sizes for Ethernet (section 9.1), in bytes.
pub const FRAME_SIZES: [u16; 7] = [64, 128, 256, 512, 1024, 1280, 1518];

/// The length of the frame check sequence, in bytes.
const FCS_LEN: u16 = 4;

/// Builds the stream of `spec` with frames of `size` bytes including the FCS, and returns it with
/// its size. With IPv6, TCP or a VLAN tag, the headers and the generator's trailer do not fit 64
/// bytes. The smallest size that fits then replaces that one.
///
/// # Errors
///
/// Those of [`Stream::new`], whose sizes do not include the FCS.
pub fn stream_of(spec: &StreamSpec, size: u16, run: u16) -> Result<(u16, Stream), StreamSpecError> {
    let build = |size: u16| {
        let sizes = vec![(size.saturating_sub(FCS_LEN), 1.0)];
        Ok((size, Stream::new(StreamSpec { sizes, ..spec.clone() }, run)?))
    };
    match build(size) {
        Err(StreamSpecError::TooShort { least, .. }) if size == FRAME_SIZES[0] => {
            build(u16::try_from(least).unwrap_or(u16::MAX).saturating_add(FCS_LEN))
        }
        result => result,
    }
}

/// The protocols and flows of a stream: `UDP over IPv4 in 1 flow`.
pub(super) fn describe(spec: &StreamSpec) -> String {
    let transport = match spec.transport {
        Transport::Udp => "UDP",
        Transport::Tcp => "TCP",
        Transport::Echo => "ICMP echo requests",
    };
    let version = if spec.flows.sources.address.is_ipv4() { 4 } else { 6 };
    let count = spec.flows.count;
    let plural = if count == 1 { "" } else { "s" };
    let tags = if spec.tags.is_empty() { "" } else { ", with VLAN tags" };
    let tunnel = spec.tunnel.as_ref().map_or("", |_| ", in VXLAN, whose headers add to their size");
    format!("{transport} over IPv{version} in {count} flow{plural}{tags}{tunnel}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_include_the_fcs_and_only_the_minimum_is_raised() {
        let sizes = |is_v6, size| {
            let (size, stream) = stream_of(&StreamSpec::example(1, is_v6), size, 67).ok()?;
            Some((size, stream.longest()))
        };
        assert_eq!([sizes(false, 64), sizes(true, 1518)], [Some((64, 60)), Some((1518, 1514))]);
        assert_eq!([sizes(true, 64), sizes(true, 67)], [Some((84, 80)), None]);
    }

    #[test]
    fn the_description_names_protocols_and_flows() {
        assert_eq!(describe(&StreamSpec::example(1, true)), "UDP over IPv6 in 67 flows");
    }
}
