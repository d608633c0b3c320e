//! Passive FTP to a service whose port 21 is published (RFC 959, 4.1.2; RFC 2428, 3).
//!
//! The kernel translates the published port to the VIP, so its conntrack helper takes the VIP for
//! the server. It ignores a reply that announces any other address, and sends the data connection
//! to the VIP. This stage completes the translation: it announces the VIP, and passes that one
//! port, for that one client, to the backend of the control connection.

use std::io::Write;
use std::net::IpAddr;
use std::ops::ControlFlow::{Break, Continue};
use std::ops::Range;

use dataplane::ids::MacAddr;
use dataplane::memory::Packet;
use dataplane::offload::Checksum;
use dataplane::pipeline::{Step, Trace, Verdict};
use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::{protocol, tcp};
use zerocopy::FromBytes;

use super::published::set_macs;
use super::translate::{Flow, apply_translation};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::packet::address::Socket;
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::Ends;
use crate::tables::conntrack::{Connection, Event, IdleTimeout, Inserted, Target, probe};
use crate::tables::published::Frontend;
use crate::tables::services::FTP_PORT;

/// How long a client may take to open a data connection.
const EXPECTATION_TIMEOUT: IdleTimeout = IdleTimeout::at_least(60);
/// The length of a reply's code, with the space after it.
const CODE_LEN: usize = 4;

/// Reads a backend's packet for the client of a published port. The replies of a control connection
/// are never offloaded.
#[inline(always)]
pub(super) fn inspect_reply(
    state: &WorkerState,
    from: &Origin<'_>,
    connection: &Connection,
    packet: &mut Packet,
) -> Step {
    let is_control = connection.backend.port == FTP_PORT && connection.protocol == protocol::TCP;
    if is_control && connection.mac.to_u64() == from.gateway_mac {
        probe::refuse_new_entry()?;
        expect_data_connection(state, from, connection, packet);
    }
    Continue(())
}

/// Translates the kernel's SYN of an expected data connection, and returns the frame's new MAC
/// addresses. Later packets find its conntrack entry, like those of any connection to a VIP.
pub(crate) fn open_data_connection<T: Trace>(
    state: &mut WorkerState,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<Option<MacAddresses>> {
    let is_to_vip = addresses.destination == from.gateway_mac;
    let Some((flow, expected)) = is_to_vip.then(|| find_expected(state, from, packet)).flatten()
    else {
        return Continue(None);
    };
    probe::refuse_new_entry()?;
    if let Some(entry) = state.connections.find(&expected.request(), state.tick)
        && entry.phase().is_closed()
    {
        entry.end();
    }
    let (Inserted::New(connection) | Inserted::Known(connection)) =
        state.count(state.connections.insert(&expected, state.tick))
    else {
        return Break(Verdict::Drop(drops::CONNECTIONS_FULL));
    };
    let source = Socket { port: connection.source, ..connection.client };
    let ends = Ends { source, destination: connection.backend };
    apply_translation::<T>(state, &connection, flow, ends, packet);
    set_macs(packet, [MacAddr::from_u64(addresses.source), connection.mac]);
    Continue(Some(MacAddresses { destination: connection.mac.to_u64(), ..addresses }))
}

fn find_expected(
    state: &WorkerState,
    from: &Origin<'_>,
    packet: &Packet,
) -> Option<(Flow, Connection)> {
    let flow = Flow::of(packet).filter(|flow| Event::of(flow.tcp_flags, true) == Event::Syn)?;
    let Ends { source: client, destination } = flow.tuple;
    let service = from.services?.ftp_service(flow.protocol(), destination)?;
    let lookup = flow.ct_key(from.segment, client, Target::ToService(destination));
    let backend = service.backend_at(state.connections.last(&lookup, state.tick)?)?;
    let connection = Connection {
        segment: from.segment,
        protocol: protocol::TCP,
        client,
        source: client.port,
        service: destination,
        backend: Socket { port: destination.port, ..backend.socket },
        mac: backend.mac,
        idle: service.settings().idle,
    };
    Some((flow, connection))
}

/// Gives the client an affinity for the backend at the port that a reply announces.
#[cold]
#[inline(never)]
fn expect_data_connection(
    state: &WorkerState,
    from: &Origin<'_>,
    control: &Connection,
    packet: &mut Packet,
) -> Option<()> {
    let vip = from.services?.vip_of(Frontend::at(protocol::TCP, control.service))?;
    let l4 = Flow::of(packet).filter(|_| vip.port == FTP_PORT)?.headers.l4?;
    let has_checksum = packet.offload.checksum != Checksum::Partial;
    let (header, rest) = tcp::Header::mut_from_prefix(packet.data_mut().get_mut(l4..)?).ok()?;
    let payload = rest.get_mut(header.length()? - tcp::HEADER_LEN..)?;
    let old_sum = Sum::of(payload);
    let port = announce_vip(payload, control.backend.address.into(), vip.address.into())?;
    if has_checksum {
        header.checksum = checksum::update(header.checksum, old_sum, Sum::of(payload));
    }
    let expected = Connection { service: Socket { port, ..vip }, ..*control };
    state.connections.remember(&expected, EXPECTATION_TIMEOUT, state.tick);
    Some(())
}

/// Returns the port that a reply announces, and replaces the backend's address in it by the VIP.
fn announce_vip(reply: &mut [u8], backend: IpAddr, vip: IpAddr) -> Option<u16> {
    let line = reply.split(|byte| *byte == b'\r').next()?;
    if line.starts_with(b"229 ") {
        return str::from_utf8(line.split(|byte| *byte == b'|').nth(3)?).ok()?.parse().ok();
    }
    // The format of the text is not standardised, so clients search for its first digit (RFC 1123,
    // 4.1.2.6).
    let start = CODE_LEN + line.strip_prefix(b"227 ")?.iter().position(u8::is_ascii_digit)?;
    let fields = || line[start..].split(|byte| !byte.is_ascii_digit());
    let mut numbers = fields().map(|field| str::from_utf8(field).ok()?.parse::<u8>().ok());
    let mut next = || numbers.next().flatten();
    let address = IpAddr::from([next()?, next()?, next()?, next()?]);
    let port = u16::from_be_bytes([next()?, next()?]);
    let IpAddr::V4(vip) = vip else { return None };
    if address != backend {
        return None;
    }
    let end = start + fields().take(4).map(|field| field.len() + 1).sum::<usize>();
    replace_address(reply, start..end, vip.octets())?;
    Some(port)
}

/// Replaces `h1,h2,h3,h4,`. The text before it is cut or padded, so that TCP's sequence numbers
/// stay as they are.
fn replace_address(reply: &mut [u8], old: Range<usize>, [a, b, c, d]: [u8; 4]) -> Option<()> {
    let mut text = std::io::Cursor::new([0; 17]);
    // Usually a parenthesis.
    let delimiter_at = old.start - 1;
    text.write_all(&[reply[delimiter_at]]).ok()?;
    write!(text, "{a},{b},{c},{d},").ok()?;
    let text = &text.get_ref()[..usize::try_from(text.position()).ok()?];
    let start = old.end.checked_sub(text.len()).filter(|start| *start >= CODE_LEN)?;
    reply[delimiter_at..old.end].fill(b' ');
    reply[start..old.end].copy_from_slice(text);
    Some(())
}

#[cfg(all(test, not(loom)))]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn translate(reply: &str, vip: [u8; 4]) -> (Option<u16>, String) {
        let mut bytes = reply.as_bytes().to_vec();
        let port = announce_vip(&mut bytes, [10, 0, 9, 11].into(), vip.into());
        (port, String::from_utf8(bytes).unwrap())
    }

    #[test]
    fn a_passive_reply_announces_the_vip_and_keeps_its_length() {
        let reply = "227 Entering Passive Mode (10,0,9,11,4,1).\r\n";
        for (vip, expected) in [
            ([10, 0, 9, 2], "227 Entering Passive Mode  (10,0,9,2,4,1).\r\n"),
            ([10, 0, 19, 200], "227 Entering Passive Mod(10,0,19,200,4,1).\r\n"),
        ] {
            assert_eq!(translate(reply, vip), (Some(1025), expected.to_owned()));
        }
    }

    #[test]
    fn other_replies_stay_unchanged() {
        for (reply, port) in [
            ("229 Entering Extended Passive Mode (|||6446|)\r\n", Some(6446)),
            ("227 Entering Passive Mode (192,0,2,1,4,1).\r\n", None),
            ("227 Entering Passive Mode (10,0,9,11,4", None),
            ("257 \"10,0,9,11,4,1\" created\r\n", None),
        ] {
            assert_eq!(translate(reply, [10, 0, 9, 2]), (port, reply.to_owned()));
        }
    }

    proptest! {
        #[test]
        fn any_reply_keeps_its_code(reply in "22[79] [a(|]{0,9}(10,0,9,11)?[0-9,|)\r]{0,9}", vip: [u8; 4]) {
            prop_assert_eq!(&translate(&reply, vip).1[..CODE_LEN], &reply[..CODE_LEN]);
        }
    }
}
