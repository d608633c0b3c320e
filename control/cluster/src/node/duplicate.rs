//! Detects a cloned state directory. A host that is not at its registered address has either moved
//! or been cloned, and only in the second case does another process answer there with its identity.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use config::Fingerprint;
use keys::Identity;
use tokio::net::TcpListener;

use super::credentials::NodeCredentials;
use super::status::MemberRpc;
use crate::HostId;

/// How long to wait for a process with this host's identity to answer at its registered address. A host that has moved starts this much
/// later.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The shorter probe timeout for a host behind NAT, which probes at every restart. A long delay would get the host declared dead.
const NAT_PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// Looks for another process with this host's identity.
#[derive(Clone)]
pub(crate) struct DuplicateCheck {
    member_rpc: MemberRpc,
    host: HostId,
    identity: Fingerprint,
    boot_epoch: u64,
}

impl DuplicateCheck {
    pub(crate) fn new(
        member_rpc: MemberRpc,
        credentials: &NodeCredentials,
        identity: &Identity,
    ) -> Self {
        let (host, boot_epoch) = (credentials.admission.host, credentials.boot_epoch);
        let member_rpc = MemberRpc { timeout: PROBE_TIMEOUT, ..member_rpc };
        Self { member_rpc, host, identity: identity.fingerprint(), boot_epoch }
    }

    /// Whether another process with this identity answers at an address.
    pub(crate) async fn has_duplicate_at(&self, address: SocketAddr) -> bool {
        let Ok(peer) = self.member_rpc.status(self.host, address).await else { return false };
        peer.identity == self.identity && peer.boot_epoch != self.boot_epoch
    }
}

/// If this host runs from a cloned state directory, returns the address of the original host. This is checked before the membership
/// resumes, so that a clone neither votes nor releases the original's addresses.
pub(crate) async fn find_original(
    credentials: &NodeCredentials,
    identity: &Identity,
) -> Option<SocketAddr> {
    let registered_address = credentials.view.members.get(&credentials.admission.host)?.address;
    let timeout = match TcpListener::bind(credentials.listen).await {
        Ok(_) if credentials.listen == registered_address => return None,
        Ok(_) => NAT_PROBE_TIMEOUT,
        // The port is still bound by the previous heddle process on this host, so the state directory is not a copy.
        Err(error) if error.kind() == ErrorKind::AddrInUse => return None,
        Err(_) => PROBE_TIMEOUT,
    };
    let mut check =
        DuplicateCheck::new(credentials.member_rpc(identity).ok()?, credentials, identity);
    check.member_rpc.timeout = timeout;
    check.has_duplicate_at(registered_address).await.then_some(registered_address)
}

pub(crate) fn clone_error_message(original: SocketAddr) -> String {
    format!(
        "the state directory is a copy of that of the host at {original}, which is running: stop \
         heddle, delete the state directory, start heddle and join the cluster"
    )
}
