//! Detects a cloned state directory. A host that is not at its registered address has either moved
//! or been cloned, and only in the second case does another process answer there with its identity.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use keys::Identity;
use tokio::net::TcpListener;

use super::credentials::NodeCredentials;
use super::status::MemberRpc;

/// How long to wait for a process with this host's identity to answer at its registered address. A
/// host that has moved starts this much later.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The shorter probe timeout for a host behind NAT, which probes at every restart. A long delay
/// would get the host declared dead.
const NAT_PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// Whether another process with this host's `identity` answers at `address`.
pub(crate) async fn has_duplicate_at(
    address: SocketAddr,
    member_rpc: &MemberRpc,
    credentials: &NodeCredentials,
    identity: &Identity,
) -> bool {
    let Ok(peer) = member_rpc.status(credentials.admission.host, address).await else {
        return false;
    };
    peer.identity == identity.fingerprint() && peer.boot_epoch != credentials.boot_epoch
}

/// If this host runs from a cloned state directory, returns the address of the original host. This
/// is checked before the membership resumes, so that a clone neither votes nor releases the
/// original's addresses.
pub(crate) async fn find_clone_source(
    credentials: &NodeCredentials,
    identity: &Identity,
) -> Option<SocketAddr> {
    let known_addr = credentials.view.members.get(&credentials.admission.host)?.address;
    let timeout = match TcpListener::bind(credentials.listen).await {
        Ok(_) if credentials.listen == known_addr => return None,
        Ok(_) => NAT_PROBE_TIMEOUT,
        // The port is still bound by the previous heddle process on this host, so the state
        // directory is not a copy.
        Err(error) if error.kind() == ErrorKind::AddrInUse => return None,
        Err(_) => PROBE_TIMEOUT,
    };
    let member_rpc = MemberRpc { timeout, ..credentials.member_rpc(identity).ok()? };
    has_duplicate_at(known_addr, &member_rpc, credentials, identity).await.then_some(known_addr)
}

pub(crate) fn clone_error_message(original: SocketAddr) -> String {
    format!(
        "the state directory is a copy of that of the host at {original}, which is running: stop \
         heddle, delete the state directory, start heddle and join the cluster"
    )
}
