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
use crate::pki::certificate::der;
use crate::pki::trust::ClusterTrust;
use crate::raft::view::View;
use crate::rpc::transport::PROTOCOL;
use crate::state::members::Member;
use crate::state::recovery::Epoch;
use crate::{HostId, Role};

/// Its name in the state directory.
const FILE_NAME: &str = "cluster.json";

/// What a member stores in order to resume its membership after a restart.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NodeCredentials {
    /// Number, role and certificates.
    pub(crate) admission: Admission,
    /// When that was, since 1970, as the certificate says: this host's clock may have been wrong.
    pub(crate) admitted: Duration,
    /// Where this host takes what others say about the cluster.
    pub(crate) listen: SocketAddr,
    /// Who let it in: the only one that it knows at first.
    pub(crate) sponsor: SocketAddr,
    /// Where people said that managers are, when it joined.
    #[serde(default)]
    pub(crate) seeds: Vec<Seed>,
    /// What managers said last.
    pub(crate) view: View,
    /// Which start of this host it is, of numbers that rise.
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
    /// Of a host that has just been admitted.
    pub(crate) fn new(admission: Admission, listen: SocketAddr, sponsor: SocketAddr) -> Self {
        let (seeds, view, start, lost_revision) = Default::default();
        let (admitted, epoch) = (admission.issued(), admission.epoch());
        let mut card =
            Self { admission, admitted, listen, sponsor, seeds, view, start, epoch, lost_revision };
        card.begin();
        card
    }

    /// Begins anew: later than ever before, by the clock and by what was stored, if one of them was set back.
    pub(crate) fn begin(&mut self) {
        let now = u64::try_from(since_epoch().as_micros()).unwrap_or(u64::MAX);
        self.start = now.max(self.start.saturating_add(1));
    }

    /// Where managers are, as far as is known; never nowhere.
    pub(crate) fn managers(&self) -> Vec<SocketAddr> {
        let own = self.admission.host;
        let managers = self.view.members.iter().filter(|(_, other)| other.role == Role::Manager);
        let address = |(host, other): (&HostId, &Member)| {
            if *host == own { self.listen } else { other.address }
        };
        let managers: Vec<_> = managers.map(address).collect();
        if managers.is_empty() { vec![self.sponsor] } else { managers }
    }

    /// The TLS endpoint that presents these credentials, with what they trust.
    pub(crate) fn prober(&self, identity: &Identity) -> Result<Prober, Error> {
        let side = TlsEndpoint::new(certified(&self.admission, identity)?, PROTOCOL);
        let trust = ClusterTrust::from(der(&self.admission.authority)?);
        trust.note_epoch(self.epoch);
        trust.follow(&self.view);
        Ok(Prober { side, trust, timeout: PROBE_TIMEOUT })
    }

    /// Reads it; `None` if this host belongs to no cluster.
    pub(crate) fn load(directory: &Path) -> io::Result<Option<Self>> {
        match fs::read(directory.join(FILE_NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => {
                let card = serde_json::from_slice(&text?);
                Ok(Some(card.map_err(|error| io::Error::other(format!("{FILE_NAME}: {error}")))?))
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

    /// Whether the clock was set back, or the disk.
    #[test]
    fn each_start_is_later_than_all_before() {
        let at = "192.0.2.1:7946".parse().unwrap();
        let (host, role, authority, certificate) =
            (HostId(1), Role::Worker, String::new(), String::new());
        let mut card =
            NodeCredentials::new(Admission { host, role, authority, certificate }, at, at);
        assert!(card.start > 1_700_000_000_000_000);
        let later = 10 * card.start;
        card.start = later;
        card.begin();
        assert_eq!(card.start, later + 1);
    }
}
