//! Finds the flow of a connection's other direction.

use dataplane::flows::{Decision, Fields};

use crate::nat::published::RELAY_MAC;
use crate::tables::Tables;

/// The key of the other direction of a flow.
#[inline]
pub(super) fn opposite(tables: &Tables, flow: &Decision) -> Fields {
    opposite_of(tables, &flow.matched, &flow.result)
}

/// The keys that the other direction of a flow can have. A balancer sends requests from its own MAC
/// address, but a backend behind another LAN port may reply to the client's.
#[inline]
pub(super) fn opposite_keys(
    tables: &Tables,
    matched: &Fields,
    result: &Fields,
) -> impl Iterator<Item = Fields> + use<> {
    let key = opposite_of(tables, matched, result);
    let [client, _] = matched.mac_addresses();
    let [source, backend] = result.mac_addresses();
    let may_be_bridged =
        result.device.is_parent() && result.device != matched.device && source != client;
    [key].into_iter().chain(may_be_bridged.then(|| key.with_mac_addresses([backend, client])))
}

/// The key of the other direction of a flow whose packets arrive as `matched` and leave as
/// `result`. Between hosts, [`RELAY_MAC`] stands for a host in one direction only:
///
/// | a packet to a peer | its MAC addresses | those of the other direction |
/// |---|---|---|
/// | of an outside client | relay → backend | relay → relay |
/// | for an outside client | relay → relay | relay → backend |
/// | of the host's kernel | gateway → endpoint | endpoint → relay |
/// | for the peer's kernel | endpoint → relay | gateway → endpoint |
#[inline]
fn opposite_of(tables: &Tables, matched: &Fields, result: &Fields) -> Fields {
    let reversed = result.reversed();
    let Some((_, vni)) = result.tunnel() else { return reversed };
    let network = tables.vnis.find(Some(vni)).and_then(|segment| tables.segment(segment));
    let Some(gateway) = network.and_then(|network| network.gateway.as_ref()) else {
        return reversed;
    };
    reversed.with_mac_addresses(match result.mac_addresses() {
        [RELAY_MAC, RELAY_MAC] => [RELAY_MAC, matched.mac_addresses()[0]],
        [RELAY_MAC, _] => [RELAY_MAC; 2],
        [endpoint, RELAY_MAC] => [gateway.mac, endpoint],
        [source, endpoint] if source == gateway.mac => [endpoint, RELAY_MAC],
        [source, destination] => [destination, source],
    })
}
