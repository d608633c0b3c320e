//! This node's credentials (host number, role and certificate) and its last cluster view, stored in
//! the state directory.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use base::clock::since_epoch;
use base::files::write_private;
use base::tls::TlsEndpoint;
use config::Seed;
use keys::Identity;
use serde::{Deserialize, Serialize};

use super::lifecycle::certified;
use super::rpc_handler::Admission;
use super::status::{PROBE_TIMEOUT, Prober};
use super::thread::Error;
use crate::epoch::Epoch;
use crate::pki::certificate::der;
use crate::pki::trust::ClusterTrust;
use crate::raft::view::View;
use crate::rpc::transport::PROTOCOL;
use crate::state::members::Member;
use crate::{HostId, Role};

const FILE_NAME: &str = "cluster.json";

/// What a member stores in order to resume its membership after a restart.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NodeCredentials {
    pub(crate) admission: Admission,
    /// When the certificate was issued, in Unix time. It is read from the certificate, because the
    /// local clock may have been wrong.
    pub(crate) admitted: Duration,
    /// The address of this host's RPC server and gossip socket.
    pub(crate) listen: SocketAddr,
    /// The manager that admitted this host, and the only one known until the first view.
    pub(crate) sponsor: SocketAddr,
    #[serde(default)]
    pub(crate) seeds: Vec<Seed>,
    pub(crate) view: View,
    /// The boot epoch, which rises at each start.
    #[serde(default)]
    pub(crate) start: u64,
    /// The newest epoch that this host has followed.
    #[serde(default)]
    pub(crate) epoch: Epoch,
    /// A revision that a member has and this manager's Raft log lacks, if the log was rolled back.
    #[serde(default)]
    pub(crate) lost_revision: Option<u64>,
}

impl NodeCredentials {
    pub(crate) fn new(admission: Admission, listen: SocketAddr, sponsor: SocketAddr) -> Self {
        let (seeds, view, start, lost_revision) = Default::default();
        let (admitted, epoch) = (admission.issued(), admission.epoch());
        let mut credentials =
            Self { admission, admitted, listen, sponsor, seeds, view, start, epoch, lost_revision };
        credentials.start_boot_epoch();
        credentials
    }

    /// Starts a new boot epoch. It rises even if the clock or the disk was rolled back.
    pub(crate) fn start_boot_epoch(&mut self) {
        let now = u64::try_from(since_epoch().as_micros()).unwrap_or(u64::MAX);
        self.start = now.max(self.start.saturating_add(1));
    }

    /// The addresses of the known managers. The list is never empty.
    pub(crate) fn managers(&self) -> Vec<SocketAddr> {
        let local_host = self.admission.host;
        let managers = self.view.members.iter().filter(|(_, member)| member.role == Role::Manager);
        let address = |(host, member): (&HostId, &Member)| {
            if *host == local_host { self.listen } else { member.address }
        };
        let managers: Vec<_> = managers.map(address).collect();
        if managers.is_empty() { vec![self.sponsor] } else { managers }
    }

    /// The TLS endpoint that presents these credentials, with what they trust.
    pub(crate) fn prober(&self, identity: &Identity) -> Result<Prober, Error> {
        let tls = TlsEndpoint::new(certified(&self.admission, identity)?, PROTOCOL);
        let trust = ClusterTrust::from(der(&self.admission.authority)?);
        trust.note_epoch(self.epoch);
        trust.set_members(self.view.identities());
        Ok(Prober { tls, trust, timeout: PROBE_TIMEOUT })
    }

    /// Reads the credentials; `None` if this host is in no cluster.
    pub(crate) fn load(directory: &Path) -> io::Result<Option<Self>> {
        match fs::read(directory.join(FILE_NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => {
                let credentials = serde_json::from_slice(&text?);
                Ok(Some(
                    credentials
                        .map_err(|error| io::Error::other(format!("{FILE_NAME}: {error}")))?,
                ))
            }
        }
    }

    pub(crate) fn store(&self, directory: &Path) -> io::Result<()> {
        write_private(directory, FILE_NAME, &serde_json::to_string(self)?)
    }

    pub(crate) fn remove(directory: &Path) -> io::Result<()> {
        fs::remove_file(directory.join(FILE_NAME))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_epoch_rises_even_if_the_clock_is_behind() {
        let addr = "192.0.2.1:7946".parse().unwrap();
        let (host, role, authority, certificate) =
            (HostId(1), Role::Worker, String::new(), String::new());
        let mut credentials =
            NodeCredentials::new(Admission { host, role, authority, certificate }, addr, addr);
        assert!(credentials.start > 1_700_000_000_000_000);
        let future_epoch = 10 * credentials.start;
        credentials.start = future_epoch;
        credentials.start_boot_epoch();
        assert_eq!(credentials.start, future_epoch + 1);
    }
}
