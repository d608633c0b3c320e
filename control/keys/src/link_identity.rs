//! The identity that static peers pin, and its replacement.
//!
//! It is the host's own identity until it is first replaced. The members of a cluster keep that one,
//! since it names the host there. During a replacement the host has two keys, and the next one takes
//! the current one's file once every peer has accepted it.

use std::fs;
use std::path::Path;

use config::Fingerprint;

use crate::Identity;
use crate::identity::{Error, lock};

const CURRENT_FILE: &str = "link-identity-1.pem";
const NEXT_FILE: &str = "next-link-identity-1.pem";

/// The certificates that this host presents to static peers.
#[derive(Debug, Clone)]
pub struct LinkIdentity {
    pub(crate) current: Identity,
    pub(crate) next: Option<Identity>,
}

impl LinkIdentity {
    /// Loads the certificates from the state directory. `host` is the host's own identity.
    pub fn load(directory: &Path, host: &Identity) -> Result<Self, Error> {
        // In this order, a concurrent `finish_replacement` cannot hide the newest certificate.
        let next = Identity::load(directory, NEXT_FILE)?;
        let current = Identity::load(directory, CURRENT_FILE)?.unwrap_or_else(|| host.clone());
        Ok(Self { current, next })
    }

    /// Creates the next key, unless a replacement is under way. Returns its fingerprint.
    pub fn begin_replacement(directory: &Path) -> Result<Fingerprint, Error> {
        let _lock = lock(directory)?;
        let next = Identity::load(directory, NEXT_FILE)?;
        Ok(next.map_or_else(|| Identity::create(directory, NEXT_FILE), Ok)?.fingerprint())
    }

    /// Reads the next key again, which a command may have created or a user removed. Returns
    /// whether it has changed.
    pub fn refresh(&mut self, directory: &Path) -> Result<bool, Error> {
        let old = self.next_fingerprint();
        self.next = Identity::load(directory, NEXT_FILE)?;
        Ok(self.next_fingerprint() != old)
    }

    /// Replaces the current key by the next one.
    pub fn finish_replacement(&mut self, directory: &Path) -> Result<(), Error> {
        let Some(next) = self.next.clone() else { return Ok(()) };
        // If a crash undoes the rename, the next start repeats it.
        let path = directory.join(NEXT_FILE);
        fs::rename(&path, directory.join(CURRENT_FILE))
            .map_err(|source| Error::File { path, source })?;
        *self = Self { current: next, next: None };
        Ok(())
    }

    /// The fingerprint that peers should pin: the newest.
    pub fn fingerprint(&self) -> Fingerprint {
        self.next.as_ref().unwrap_or(&self.current).fingerprint()
    }

    /// The new fingerprint, while a replacement is under way.
    pub fn next_fingerprint(&self) -> Option<Fingerprint> {
        self.next.as_ref().map(Identity::fingerprint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_begins_once_and_leaves_the_hosts_identity() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let host = Identity::open(directory).unwrap();
        let mut identity = LinkIdentity::load(directory, &host).unwrap();
        assert_eq!(identity.fingerprint(), host.fingerprint());
        for _ in 0..2 {
            let old = identity.fingerprint();
            let new = LinkIdentity::begin_replacement(directory).unwrap();
            assert_ne!(new, old);
            assert_eq!(LinkIdentity::begin_replacement(directory).unwrap(), new);
            assert!(identity.refresh(directory).unwrap() && !identity.refresh(directory).unwrap());
            assert_eq!((identity.current.fingerprint(), identity.fingerprint()), (old, new));
            identity.finish_replacement(directory).unwrap();
            let loaded = LinkIdentity::load(directory, &host).unwrap();
            assert_eq!((loaded.current.fingerprint(), loaded.next_fingerprint()), (new, None));
        }
        assert_eq!(Identity::open(directory).unwrap().fingerprint(), host.fingerprint());
    }
}
