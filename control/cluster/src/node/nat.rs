//! Finds members behind a NAT that forwards no ports. Gossip passes such a NAT as replies, so the
//! member counts as alive, although no other host can fetch its records or reach its tunnels.
//!
//! A member that another sees at a foreign address asks that member to connect back. Both keep the
//! result.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::rc::Rc;
use std::time::Duration;

use tokio::time::sleep;

use super::rpc_handler::RpcHandler;
use super::status::{Status, StatusRequest};
use crate::rpc::paths::STATUS_PATH;
use crate::{HostId, Role};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The members that a host asks, managers first.
const MAX_ASKED: usize = 3;

/// Whether one of this host's devices has the address.
pub fn is_local_address(address: IpAddr) -> bool {
    !UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

impl RpcHandler {
    /// Checks this host until it is known to be reachable, and again when an address changes.
    pub(super) async fn check_own_nat(self: Rc<Self>, own: HostId) {
        let mut confirmed = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            let (own_address, others) = self.members_to_ask(own);
            let paths = Some((own_address, others.clone()));
            if paths == confirmed {
                continue;
            }
            let mut results = Vec::new();
            for (host, address) in others {
                results.extend(self.is_reachable_from(host, address).await);
            }
            if !results.is_empty() {
                let is_reachable = !results.contains(&false);
                self.status.unreachable.record(own, is_reachable);
                confirmed = paths.filter(|_| is_reachable);
            }
        }
    }

    fn members_to_ask(&self, own: HostId) -> (Option<SocketAddr>, Vec<(HostId, SocketAddr)>) {
        let view = self.status.view.borrow();
        let with_role =
            |role| view.members.iter().filter(move |it| *it.0 != own && it.1.role == role);
        let others = with_role(Role::Manager).chain(with_role(Role::Worker)).take(MAX_ASKED);
        let others = others.map(|(host, member)| (*host, member.address));
        (view.members.get(&own).map(|member| member.address), others.collect())
    }

    async fn is_reachable_from(&self, host: HostId, address: SocketAddr) -> Option<bool> {
        let seen_as = self.member_rpc.status(host, address).await.ok()?.seen_as;
        if is_local_address(seen_as.to_canonical()) {
            return Some(true);
        }
        let request = StatusRequest { calls_back: true, ..StatusRequest::default() };
        let status: Status =
            self.member_rpc.call(host, address, STATUS_PATH, &request).await.ok()?;
        Some(status.reached_requester != Some(false))
    }
}
