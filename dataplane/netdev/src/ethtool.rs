//! A device's offloads, queues, rings, receive hash and statistics, by the ioctl behind `ethtool`
//! (`linux/ethtool.h`).
//!
//! Features are named by the kernel's own strings, so that one mechanism serves all of them.
#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;

use rustix::ioctl::{Opcode, Updater, ioctl};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use thiserror::Error;
use zerocopy::IntoBytes;

/// The ethtool ioctl (`linux/sockios.h`).
const SIOCETHTOOL: Opcode = 0x8946;
const ETHTOOL_GDRVINFO: u32 = 0x03;
const ETHTOOL_GRINGPARAM: u32 = 0x10;
const ETHTOOL_GPAUSEPARAM: u32 = 0x12;
const ETHTOOL_GSTRINGS: u32 = 0x1b;
const ETHTOOL_GSTATS: u32 = 0x1d;
const ETHTOOL_GRXFH: u32 = 0x29;
const ETHTOOL_GSSET_INFO: u32 = 0x37;
const ETHTOOL_GFEATURES: u32 = 0x3a;
const ETHTOOL_SFEATURES: u32 = 0x3b;
const ETHTOOL_GCHANNELS: u32 = 0x3c;
const ETHTOOL_SCHANNELS: u32 = 0x3d;
const ETH_SS_STATS: u32 = 1;
const ETH_SS_FEATURES: u32 = 4;
const UDP_V4_FLOW: u32 = 2;
const UDP_V6_FLOW: u32 = 6;
/// The source port in a receive hash (`RXH_L4_B_0_1`).
const HASH_SOURCE_PORT: u64 = 1 << 6;
/// The number of 32-bit words in `struct ethtool_channels`: the command, four maximums, and the rx,
/// tx, other and combined counts.
const CHANNELS_WORDS: usize = 9;
/// Bytes of one feature's name with its padding (`ETH_GSTRING_LEN`).
const ETH_GSTRING_LEN: usize = 32;
/// The room for a set of strings or statistics. The kernel writes as many as the driver has at that
/// moment, which can be more than a moment before. The drivers that heddle asks have a few for each
/// of at most 256 queues.
const MAX_STRINGS: usize = 16_384;
/// The number of 32-bit words in `struct ethtool_get_features_block`: available, requested, active,
/// never changed.
const GET_BLOCK_WORDS: usize = 4;
/// The number of 32-bit words in `struct ethtool_set_features_block`: valid, requested.
const SET_BLOCK_WORDS: usize = 2;
/// The 32-bit words before the feature blocks of a request: the command and the number of blocks.
const HEADER_WORDS: usize = 2;

/// The features that [`set_offloads`] switches: checksum offload, GSO and GRO.
pub const OFFLOADS: [&str; 12] = [
    "tx-checksum-ipv4",
    "tx-checksum-ip-generic",
    "tx-checksum-ipv6",
    "tx-scatter-gather",
    "tx-scatter-gather-fraglist",
    "tx-generic-segmentation",
    "tx-tcp-segmentation",
    "tx-tcp-ecn-segmentation",
    "tx-tcp-mangleid-segmentation",
    "tx-tcp6-segmentation",
    "tx-udp-segmentation",
    "rx-gro",
];

/// Hardware VLAN tag insertion. With it a veth passes tags as metadata, so an XDP program on its
/// peer sees untagged frames.
pub const TAG_INSERTION: [&str; 2] = ["tx-vlan-hw-insert", "tx-vlan-stag-hw-insert"];

/// Hardware VLAN tag stripping. With it an XDP program sees untagged frames.
pub const TAG_STRIPPING: [&str; 2] = ["rx-vlan-hw-parse", "rx-vlan-stag-hw-parse"];

/// Hardware receive coalescing (LRO and hardware GRO). With it an XDP program gets frames of up to
/// 64 KiB without their segment size.
pub const MERGING: [&str; 2] = ["rx-lro", "rx-gro-hw"];

/// An error of an ethtool request.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("cannot {operation} {device}: {source}")]
    Refused { operation: &'static str, device: String, source: io::Error },
    /// A device's name must have 1 to 15 bytes and no NUL.
    #[error("`{0}` is not a valid network device name")]
    BadName(String),
    #[error("unknown device feature `{0}`")]
    UnknownFeature(String),
}

/// One feature of a device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Feature {
    /// The kernel's name for it, as `ethtool -k` shows it.
    pub name: String,
    /// Whether it is enabled.
    pub active: bool,
    /// Whether it can be switched: the driver allows it and it is not fixed.
    pub changeable: bool,
}

/// A device's numbers of active queues.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Queues {
    /// Receive queues.
    pub receive: u32,
    /// Transmit queues. Combined queues count in both.
    pub send: u32,
}

/// A setting of a device, with the driver's limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Setting {
    /// The value in use.
    pub current: u32,
    /// The highest value that the driver accepts.
    pub maximum: u32,
}

/// The features of a device in the calling thread's namespace.
///
/// # Errors
/// [`Error::Refused`], with `ENODEV` if there is no such device; [`Error::BadName`].
pub fn features(device: &str) -> Result<Vec<Feature>, Error> {
    let request = Request::new(device)?;
    let names = request.strings(ETH_SS_FEATURES)?;
    let block_count = names.len().div_ceil(32);
    let mut words = vec![0; HEADER_WORDS + block_count * GET_BLOCK_WORDS];
    words[0] = ETHTOOL_GFEATURES;
    words[1] = u32::try_from(block_count).unwrap_or(0);
    request.ioctl_command("read the features of", &mut words)?;
    let bit = |feature: usize, word: usize| {
        words[HEADER_WORDS + feature / 32 * GET_BLOCK_WORDS + word] >> (feature % 32) & 1 == 1
    };
    let named_bits = names.into_iter().enumerate().filter(|(_, name)| !name.is_empty());
    let to_feature =
        |(i, name)| Feature { name, active: bit(i, 2), changeable: bit(i, 0) && !bit(i, 3) };
    Ok(named_bits.map(to_feature).collect())
}

/// Sets features by name. As with `ethtool -K`, unsupported ones stay unchanged and dependent ones
/// may change too: read the result with [`features`].
///
/// # Errors
/// As [`features`]; [`Error::UnknownFeature`], and nothing is changed.
pub fn set_features(device: &str, settings: &[(&str, bool)]) -> Result<(), Error> {
    let request = Request::new(device)?;
    let names = request.strings(ETH_SS_FEATURES)?;
    let block_count = names.len().div_ceil(32);
    let mut words = vec![0; HEADER_WORDS + block_count * SET_BLOCK_WORDS];
    words[0] = ETHTOOL_SFEATURES;
    words[1] = u32::try_from(block_count).unwrap_or(0);
    for &(name, on) in settings {
        let feature = names.iter().position(|kernel_name| kernel_name == name);
        let feature = feature.ok_or_else(|| Error::UnknownFeature(name.to_owned()))?;
        let block_start = HEADER_WORDS + feature / 32 * SET_BLOCK_WORDS;
        words[block_start] |= 1 << (feature % 32);
        words[block_start + 1] |= u32::from(on) << (feature % 32);
    }
    request.ioctl_command("set the features of", &mut words)
}

/// Enables or disables the [`OFFLOADS`] features, skipping any that the driver does not allow to
/// change.
pub fn set_offloads(device: &str, on: bool) -> Result<(), Error> {
    switch(device, &OFFLOADS, on)
}

/// Enables or disables the named features, skipping any that the driver does not allow to change.
pub fn switch(device: &str, names: &[&str], on: bool) -> Result<(), Error> {
    let changeable = filter_features(device, names, |feature| feature.changeable)?;
    set_features(device, &Vec::from_iter(changeable.into_iter().map(|name| (name, on))))
}

/// The enabled features among `names`.
pub fn active<'n>(device: &str, names: &[&'n str]) -> Result<Vec<&'n str>, Error> {
    filter_features(device, names, |feature| feature.active)
}

fn filter_features<'n>(
    device: &str,
    names: &[&'n str],
    filter: fn(&Feature) -> bool,
) -> Result<Vec<&'n str>, Error> {
    let features = features(device)?;
    let is_selected = |name: &&str| features.iter().any(|f| f.name == *name && filter(f));
    Ok(names.iter().copied().filter(is_selected).collect())
}

/// The active queues of a device in the calling thread's namespace, or `None` if its driver does
/// not report them. More may be allocated.
pub fn queues(device: &str) -> Result<Option<Queues>, Error> {
    let channels = if_supported(read_channels(&Request::new(device)?))?;
    Ok(channels.map(|[.., receive, send, _, combined]| Queues {
        receive: receive.saturating_add(combined),
        send: send.saturating_add(combined),
    }))
}

/// The pairs of a receive and a transmit queue, or `None` if the driver does not pair them.
pub fn combined_queues(device: &str) -> Result<Option<Setting>, Error> {
    let channels = if_supported(read_channels(&Request::new(device)?))?;
    let setting = channels.map(|[.., maximum, _, _, _, current]| Setting { current, maximum });
    Ok(setting.filter(|setting| setting.maximum > 0))
}

/// The descriptors of each receive ring, or `None` if the driver does not report them.
pub fn receive_ring(device: &str) -> Result<Option<Setting>, Error> {
    // `struct ethtool_ringparam`: the command, four maximums, and four sizes.
    let mut words = [ETHTOOL_GRINGPARAM, 0, 0, 0, 0, 0, 0, 0, 0];
    let result = Request::new(device)?.ioctl_command("read the ring sizes of", &mut words);
    Ok(if_supported(result)?.map(|()| Setting { current: words[5], maximum: words[1] }))
}

/// Whether the hash that chooses a UDP datagram's receive queue includes its source port, or `None`
/// if the driver does not report that.
pub fn hashes_udp_ports(device: &str, is_ipv4: bool) -> Result<Option<bool>, Error> {
    // For this command the kernel copies only the start of `struct ethtool_rxnfc`: the command, the
    // flow type and the fields.
    let mut words = [ETHTOOL_GRXFH, if is_ipv4 { UDP_V4_FLOW } else { UDP_V6_FLOW }, 0, 0];
    let result = Request::new(device)?.ioctl_command("read the receive hash of", &mut words);
    let fields: u64 = zerocopy::transmute!([words[2], words[3]]);
    Ok(if_supported(result)?.map(|()| fields & HASH_SOURCE_PORT != 0))
}

/// Whether the device sends or obeys pause frames, or `None` if the driver does not report that.
pub fn uses_pause_frames(device: &str) -> Result<Option<bool>, Error> {
    // `struct ethtool_pauseparam`: the command, autonegotiation, receive and transmit.
    let mut words = [ETHTOOL_GPAUSEPARAM, 0, 0, 0];
    let result = Request::new(device)?.ioctl_command("read the flow control of", &mut words);
    Ok(if_supported(result)?.map(|()| words[2] | words[3] != 0))
}

/// The name of the device's driver.
pub fn driver(device: &str) -> Result<String, Error> {
    // `struct ethtool_drvinfo` starts with the command and the driver's name.
    let mut words = [0; 49];
    words[0] = ETHTOOL_GDRVINFO;
    Request::new(device)?.ioctl_command("read the driver of", &mut words)?;
    Ok(decode_name(&words[1..].as_bytes()[..ETH_GSTRING_LEN]))
}

/// The driver's own counters, as `ethtool -S` prints them.
pub(crate) fn statistics(device: &str) -> Result<BTreeMap<String, u64>, Error> {
    let request = Request::new(device)?;
    let names = request.strings(ETH_SS_STATS)?;
    // `struct ethtool_stats`: the command, the count, and then the 64-bit counters.
    let mut words = vec![0; HEADER_WORDS + 2 * MAX_STRINGS];
    words[0] = ETHTOOL_GSTATS;
    request.ioctl_command("read the statistics of", &mut words)?;
    let (counters, _) = words[HEADER_WORDS..].as_bytes().as_chunks();
    Ok(names.into_iter().zip(counters.iter().copied().map(u64::from_ne_bytes)).collect())
}

fn if_supported<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::Refused { source, .. }) if source.raw_os_error() == Some(libc::EOPNOTSUPP) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Sets the numbers of active queues, for drivers that count receive and transmit queues
/// separately.
///
/// # Errors
/// As [`features`]; `EINVAL` if the device has fewer queues, or its state forbids the change.
pub fn set_queues(device: &str, queues: Queues) -> Result<(), Error> {
    let request = Request::new(device)?;
    let mut words = read_channels(&request)?;
    words[0] = ETHTOOL_SCHANNELS;
    words[5] = queues.receive;
    words[6] = queues.send;
    request.ioctl_command("set the queues of", &mut words)
}

fn read_channels(request: &Request<'_>) -> Result<[u32; CHANNELS_WORDS], Error> {
    let mut words = [0; CHANNELS_WORDS];
    words[0] = ETHTOOL_GCHANNELS;
    request.ioctl_command("count the queues of", &mut words)?;
    Ok(words)
}

/// `struct ifreq` as SIOCETHTOOL reads it: the device's name, and a pointer in a union of 24
/// bytes.
#[repr(C)]
struct InterfaceRequest {
    name: [u8; 16],
    data: *mut u32,
    union_padding: [u64; 2],
}

const _: () = assert!(size_of::<InterfaceRequest>() == size_of::<libc::ifreq>());

struct Request<'a> {
    socket: OwnedFd,
    device: &'a str,
    name: [u8; 16],
}

impl<'a> Request<'a> {
    fn new(device: &'a str) -> Result<Self, Error> {
        let mut name = [0; 16];
        let bytes = device.as_bytes();
        if bytes.is_empty() || bytes.len() >= name.len() || bytes.contains(&0) {
            return Err(Error::BadName(device.to_owned()));
        }
        name[..bytes.len()].copy_from_slice(bytes);
        let flags = SocketFlags::CLOEXEC;
        let socket = socket_with(AddressFamily::INET, SocketType::DGRAM, flags, None)
            .map_err(|e| os_error("open a socket for", device, e.into()))?;
        Ok(Self { socket, device, name })
    }

    /// The strings of a set, such as the names of all features by bit. Some may be empty.
    fn strings(&self, set: u32) -> Result<Vec<String>, Error> {
        // `struct ethtool_sset_info`: command, reserved word, 64-bit mask of string sets (two words
        // in host order), string count.
        let mask: [u32; 2] = zerocopy::transmute!(1_u64 << set);
        let mut info = [ETHTOOL_GSSET_INFO, 0, mask[0], mask[1], 0];
        self.ioctl_command("count the strings of", &mut info)?;
        let count = info[4] as usize;
        if count > MAX_STRINGS / 2 {
            let error = io::Error::from_raw_os_error(libc::E2BIG);
            return Err(os_error("read the strings of", self.device, error));
        }
        // `struct ethtool_gstrings`: command, string set, string count, and then the strings. The
        // number of features never changes.
        let room = if set == ETH_SS_FEATURES { count } else { MAX_STRINGS };
        let mut words = vec![0; 3 + room * (ETH_GSTRING_LEN / 4)];
        words[..3].copy_from_slice(&[ETHTOOL_GSTRINGS, set, info[4]]);
        self.ioctl_command("read the strings of", &mut words)?;
        let (names, _) = words[3..].as_bytes().as_chunks::<ETH_GSTRING_LEN>();
        Ok(names.iter().take(count).map(|name| decode_name(name)).collect())
    }

    /// Runs a command. The kernel writes its result into `words`.
    fn ioctl_command(&self, operation: &'static str, words: &mut [u32]) -> Result<(), Error> {
        let mut request =
            InterfaceRequest { name: self.name, data: words.as_mut_ptr(), union_padding: [0; 2] };
        // SAFETY: the request has the layout of `struct ifreq`, and its pointer stays valid for
        // the call. What the kernel writes behind it is bounded by the number of blocks in the
        // second word (features), is one word (string sets), is a structure of a fixed size
        // (channels, rings, the hash, pause, the driver), or is a set of strings or statistics, for
        // which the caller made room: see `MAX_STRINGS`.
        let result = unsafe {
            // A `Setter` would promise the compiler that the call writes no memory.
            let command = Updater::<SIOCETHTOOL, InterfaceRequest>::new(&mut request);
            ioctl(&self.socket, command)
        };
        result.map_err(|errno| os_error(operation, self.device, errno.into()))
    }
}

fn os_error(operation: &'static str, device: &str, source: io::Error) -> Error {
    Error::Refused { operation, device: device.to_owned(), source }
}

fn decode_name(padded: &[u8]) -> String {
    let end = padded.iter().position(|byte| *byte == 0).unwrap_or(padded.len());
    String::from_utf8_lossy(&padded[..end]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempNetns;

    #[test]
    fn offloads_can_be_disabled_and_enabled() {
        crate::require_root!();
        TempNetns::create().with_netlink(|netlink| {
            netlink.add_veth_pair();
            let names = ["tx-tcp-segmentation", "tx-udp-segmentation", "tx-checksum-ip-generic"];
            assert_eq!(active("a0", &names).unwrap(), names);
            set_offloads("a0", false).unwrap();
            assert!(active("a0", &OFFLOADS).unwrap().is_empty());
            set_offloads("a0", true).unwrap();
            assert_eq!(active("a0", &names).unwrap(), names);
            set_features("a0", &[("tx-tcp-segmentation", false)]).unwrap();
            assert_eq!(active("a0", &names[..2]).unwrap(), [names[1]]);
        });
    }

    #[test]
    fn vlan_offloads_can_be_disabled_on_one_veth_end() {
        crate::require_root!();
        TempNetns::create().with_netlink(|netlink| {
            netlink.add_veth_pair();
            for names in [TAG_INSERTION, TAG_STRIPPING] {
                assert_eq!(active("a0", &names).unwrap(), names);
                switch("a0", &names, false).unwrap();
                assert!(active("a0", &names).unwrap().is_empty());
                assert_eq!(active("b0", &names).unwrap(), names, "the peer is unchanged");
            }
        });
    }

    #[test]
    fn active_queue_count_can_be_set_below_the_allocated_count() {
        crate::require_root!();
        TempNetns::create().with_netlink(|netlink| {
            netlink.add_veth("a0", "b0", 3, None).unwrap();
            assert_eq!(queues("a0").unwrap(), Some(Queues { receive: 3, send: 3 }));
            let queue_counts = Queues { receive: 2, send: 1 };
            set_queues("a0", queue_counts).unwrap();
            assert_eq!(queues("a0").unwrap(), Some(queue_counts));
            assert_eq!(netlink.expect_link("a0").rx_queues, 3);
            assert!(set_queues("a0", Queues { receive: 4, send: 1 }).is_err());
            assert_eq!(queues("lo").unwrap(), None);
        });
    }

    #[test]
    fn errors_name_the_missing_device_or_feature() {
        let error = features("nosuch0").unwrap_err();
        assert!(error.to_string().contains("nosuch0: No such device"), "{error}");
        std::assert_matches!(features("sixteen-bytes-no"), Err(Error::BadName(_)));
        let unknown_error = set_features("lo", &[("tx-telepathy", true)]).unwrap_err();
        std::assert_matches!(unknown_error, Error::UnknownFeature(name) if name == "tx-telepathy");
    }
}
