//! Chooses the certificate that this host presents in a handshake.
//!
//! A TLS server presents its certificate before it knows the client, so the choice depends on the
//! other end's address. While a key is replaced, an address that refuses one certificate gets the
//! other in its next handshake. That needs no support from the peer.

use std::collections::HashSet;
use std::net::IpAddr;

use config::Fingerprint;

use crate::tls::Tls;
use crate::{Identity, KeyingConfig, LinkIdentity, Reachability};

/// At this many addresses that get the next certificate, all are forgotten. Each peer then repeats
/// one handshake.
const MAX_ADDRESSES: usize = 16_384;

pub(crate) struct Presenter {
    /// For the members of a cluster.
    host: Tls,
    current: Tls,
    next: Option<Tls>,
    members: HashSet<IpAddr>,
    gets_next: HashSet<IpAddr>,
}

impl Presenter {
    pub(crate) fn new(identity: &Identity) -> Result<Self, rustls::Error> {
        let host = Tls::new(identity)?;
        let current = host.with_identity(identity)?;
        Ok(Self { host, current, next: None, members: HashSet::new(), gets_next: HashSet::new() })
    }

    pub(crate) fn configure(&mut self, config: &KeyingConfig) {
        self.host.pin_fingerprints(config.peers.iter().map(|(peer, _)| peer.fingerprint));
        let members = config.peers.iter().filter(|(_, it)| *it == Reachability::Direct);
        self.members = members.map(|(peer, _)| peer.address).collect();
    }

    pub(crate) fn set_identity(&mut self, identity: &LinkIdentity) -> Result<(), rustls::Error> {
        self.current = self.host.with_identity(&identity.current)?;
        self.next = identity.next.as_ref().map(|it| self.host.with_identity(it)).transpose()?;
        self.gets_next.clear();
        Ok(())
    }

    pub(crate) fn tls_for(&self, address: IpAddr) -> &Tls {
        match &self.next {
            _ if self.members.contains(&address) => &self.host,
            Some(next) if self.gets_next.contains(&address) => next,
            _ => &self.current,
        }
    }

    pub(crate) fn on_refused(&mut self, address: IpAddr, presented: Fingerprint) {
        let Some(next) = &self.next else { return };
        if self.gets_next.len() >= MAX_ADDRESSES {
            self.gets_next.clear();
        }
        if presented == next.fingerprint {
            self.gets_next.remove(&address);
        } else {
            self.gets_next.insert(address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{PEER, new_identity};
    use crate::{KeyingSpec, Peer};

    #[test]
    fn a_refusal_selects_the_other_certificate_except_for_members() {
        let [host, current, next] = [(); 3].map(|()| new_identity());
        let [member, site] = [1, 2].map(|last| IpAddr::from([192, 0, 2, last]));
        let peers = vec![Peer { id: PEER, address: member, fingerprint: Fingerprint([9; 32]) }];
        let mut presenter = Presenter::new(&host).unwrap();
        presenter.configure(&KeyingConfig::from(&KeyingSpec { peers, ..KeyingSpec::default() }));
        let identity = LinkIdentity { current: current.clone(), next: Some(next.clone()) };
        presenter.set_identity(&identity).unwrap();
        for expected in [&current, &next, &current] {
            for (address, expected) in [(member, &host), (site, expected)] {
                let presented = presenter.tls_for(address).fingerprint;
                assert_eq!(presented, expected.fingerprint());
                presenter.on_refused(address, presented);
            }
        }
    }
}
