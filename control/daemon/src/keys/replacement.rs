//! Follows the replacement of this host's key, which `heddle fingerprint --replace` begins in the
//! state directory. It ends when every static peer has accepted the new key.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use keys::{LinkIdentity, PeerId, Rejection, identity};
use switch::Switch;

use super::{KeyExchange, is_site};
use crate::Daemon;

impl Daemon {
    /// The certificates for static peers.
    pub fn link_identity(&self) -> &LinkIdentity {
        &self.local.keys.link_identity
    }

    /// Why the replacement of this host's key does not advance, if a file is at fault.
    pub fn key_replacement_error(&self) -> Option<&str> {
        self.local.keys.replacement_error.as_deref()
    }

    /// The sources of the key exchanges that have lately failed over a fingerprint.
    pub fn rejected_key_exchanges(&self) -> Vec<(IpAddr, Rejection)> {
        self.local.keys.thread.rejections()
    }
}

impl KeyExchange {
    /// Returns whether the certificates have changed. Call it once a second.
    pub(crate) fn follow_replacement(&mut self, state_dir: &Path, switch: &Switch) -> bool {
        let result = self.advance_replacement(state_dir, switch);
        let error = result.as_ref().err().map(ToString::to_string);
        if let Some(error) = error.as_ref().filter(|_| error != self.replacement_error) {
            tracing::error!(error, "cannot replace this host's key");
        }
        self.replacement_error = error;
        let has_changed = result.unwrap_or(false);
        if has_changed {
            self.thread.set_link_identity(self.link_identity.clone());
        }
        has_changed
    }

    fn advance_replacement(
        &mut self,
        state_dir: &Path,
        switch: &Switch,
    ) -> Result<bool, identity::Error> {
        if self.link_identity.refresh(state_dir)? {
            return Ok(true);
        }
        let Some(fingerprint) = self.link_identity.next_fingerprint() else { return Ok(false) };
        let peers = switch.inventory.objects().peers.values();
        let sites = peers.filter(|peer| is_site(peer, switch)).map(|peer| PeerId::from(&**peer));
        let sites = BTreeSet::from_iter(sites);
        let accepting =
            self.thread.status().into_iter().filter(|it| it.accepted == Some(fingerprint));
        let accepting = BTreeSet::from_iter(accepting.map(|status| status.peer));
        if self.peers.iter().any(|peer| sites.contains(&peer.id) && !accepting.contains(&peer.id)) {
            return Ok(false);
        }
        self.link_identity.finish_replacement(state_dir)?;
        tracing::info!(%fingerprint, "all static peers have accepted this host's new key");
        Ok(true)
    }
}
