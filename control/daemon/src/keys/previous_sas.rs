//! The inbound SAs of the previous process, which decrypt what peers have sent during a restart.
//!
//! A process that exits in order writes them to a pipe in the descriptor store. A pipe is never
//! swapped out, and can be read only once, so no two processes get the same anti-replay state.
//! Outbound SAs are not passed on: every start encrypts with new keys.
//!
//! Each SA is an [`Entry`] in JSON, followed by its key material.

use std::collections::{HashMap, HashSet};
use std::io::{self, IoSlice, Read, Write};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use base::descriptor_store::{DescriptorStore, Key, Kind};
use config::Fingerprint;
use dataplane::ids::Spi;
use keys::{Batch, Command, Direction, KeyMaterial, Peer, Sa};
use rustix::pipe::{PipeFlags, fcntl_setpipe_size, pipe_with};
use serde::{Deserialize, Serialize};
use switch::sa::end::SaEnd;
use switch::sa::handoff::HandoffSa;
use switch::{Switch, SwitchError};
use zeroize::Zeroizing;

/// The number is that of the format.
const STORE_DESCRIPTION: &str = "inbound SAs 1";
/// The default of `fs.pipe-max-size`. It holds about 4,000 SAs.
const PIPE_BYTES: usize = 1 << 20;
/// How long the SAs stay installed. Peers use them until they have new ones.
const LIFETIME: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    fingerprint: [u8; 32],
    highest_sequence: u64,
    parameters: HandoffSa,
}

#[derive(Debug, Default)]
pub(crate) struct PreviousSas {
    /// The SAs from the store, until they are installed.
    claimed: Vec<Entry>,
    installed: Vec<(Peer, Sa)>,
    expires_at: Option<Instant>,
}

impl PreviousSas {
    /// Takes the SAs out of the store.
    pub(crate) fn claim(store: &DescriptorStore) -> Self {
        let key = store_key();
        let pipe = store.claim(&key).and_then(|mut descriptors| descriptors.pop());
        store.remove(&key);
        let claimed = pipe.map(read_entries).transpose().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the previous process's inbound SAs");
            None
        });
        Self { claimed: claimed.unwrap_or_default(), ..Self::default() }
    }

    /// The SPIs that a key exchange must not choose.
    pub(super) fn spis(&self) -> impl Iterator<Item = Spi> {
        let claimed = self.claimed.iter().filter_map(|entry| Some(entry.parameters.sa()?.spi));
        claimed.chain(self.installed.iter().map(|(_, sa)| sa.spi))
    }

    /// Installs the SAs of those `peers` that the previous process had too. No worker may be
    /// receiving packets.
    pub(super) fn install(
        &mut self,
        peers: &[Peer],
        switch: &mut Switch,
    ) -> Result<(), SwitchError> {
        let mut highest_sequences = HashMap::new();
        for entry in std::mem::take(&mut self.claimed) {
            let fingerprint = Fingerprint(entry.fingerprint);
            let peer = peers.iter().find(|peer| peer.fingerprint == fingerprint);
            if let (Some(peer), Some(sa)) = (peer, entry.parameters.sa()) {
                highest_sequences.insert((peer.id.port, sa.spi), entry.highest_sequence);
                self.installed.push((*peer, sa));
            }
        }
        self.apply(switch, |sa| Command::InstallInbound(sa.clone()))?;
        for (port, _, sa, end) in switch.peer_paths().all_sas() {
            if let (SaEnd::Inbound(end), Some(highest)) =
                (end, highest_sequences.get(&(port, sa.spi)))
            {
                end.reject_up_to(*highest);
            }
        }
        self.expires_at = Some(Instant::now() + LIFETIME);
        Ok(())
    }

    /// Removes the SAs if their lifetime has ended, or if one is of a host that is not among
    /// `peers` any more.
    pub(super) fn expire(
        &mut self,
        peers: &[Peer],
        switch: &mut Switch,
    ) -> Result<(), SwitchError> {
        let is_current = |old: &Peer| {
            peers.iter().any(|peer| (peer.id, peer.fingerprint) == (old.id, old.fingerprint))
        };
        if self.expires_at.is_some_and(|due| due <= Instant::now())
            || !self.installed.iter().all(|(peer, _)| is_current(peer))
        {
            self.remove(switch)?;
        }
        Ok(())
    }

    /// Removes the SAs from the data plane.
    pub(crate) fn remove(&mut self, switch: &mut Switch) -> Result<(), SwitchError> {
        let direction = Direction::Inbound;
        self.apply(switch, |sa| Command::Remove { direction, worker: sa.worker, spi: sa.spi })?;
        *self = Self::default();
        Ok(())
    }

    /// Stores this process's own inbound SAs for the next one, as many as fit, and those of earlier
    /// `peers` first. The workers must be paused.
    pub(super) fn store_current(&self, peers: &[Peer], switch: &Switch) -> io::Result<()> {
        let store = switch.plane.descriptor_store();
        if !store.is_persistent() {
            return Ok(());
        }
        let previous_spis = HashSet::<_>::from_iter(self.spis());
        let mut entries = Vec::new();
        for (port, is_static, sa, end) in switch.peer_paths().all_sas() {
            let rank = peers.iter().position(|peer| peer.id.port == port);
            let (SaEnd::Inbound(end), Some(rank)) = (end, rank) else { continue };
            if !is_static && !previous_spis.contains(&sa.spi) {
                let fingerprint = peers[rank].fingerprint.0;
                let parameters = HandoffSa::of(port, false, 0, Direction::Inbound, sa);
                entries
                    .push((rank, Entry { fingerprint, highest_sequence: end.top(), parameters }));
            }
        }
        if entries.is_empty() {
            return Ok(());
        }
        entries.sort_by_key(|(rank, _)| *rank);
        let pipe = write_entries(entries.iter().map(|(_, entry)| entry))?;
        store.insert(&store_key(), &[pipe])
    }

    fn apply(
        &self,
        switch: &mut Switch,
        to_command: impl Fn(&Sa) -> Command,
    ) -> Result<(), SwitchError> {
        if self.installed.is_empty() {
            return Ok(());
        }
        let to_batch = |(peer, sa): &(Peer, Sa)| Batch::inherited(peer.id, vec![to_command(sa)]);
        switch.install_negotiated_sas(self.installed.iter().map(to_batch).collect())
    }
}

fn store_key() -> Key {
    Key::new(Kind::Underlay, STORE_DESCRIPTION)
}

/// Returns the read end of a pipe that has the entries, or the first ones if it is too small.
fn write_entries<'a>(entries: impl Iterator<Item = &'a Entry>) -> io::Result<OwnedFd> {
    let (reader, writer) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
    // If this fails, the pipe keeps its default size.
    let _ = fcntl_setpipe_size(&writer, PIPE_BYTES);
    let mut writer = io::PipeWriter::from(writer);
    for entry in entries {
        let Some(material) = &entry.parameters.material else { continue };
        let text = serde_json::to_vec(entry)?;
        // A write of less than `PIPE_BUF` bytes is never partial.
        match writer.write_vectored(&[IoSlice::new(&text), IoSlice::new(material.bytes())]) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            result => result?,
        };
    }
    Ok(reader)
}

fn read_entries(pipe: OwnedFd) -> io::Result<Vec<Entry>> {
    // The buffer never grows: a reallocation would leave an unwiped copy of the keys.
    let mut buffer = Zeroizing::new(vec![0; PIPE_BYTES]);
    let length = io::PipeReader::from(pipe).read(&mut buffer)?;
    let mut rest = &buffer[..length];
    let mut entries = Vec::new();
    while !rest.is_empty() {
        let mut values = serde_json::Deserializer::from_slice(rest).into_iter::<Entry>();
        let mut entry = values.next().ok_or(io::ErrorKind::InvalidData)??;
        let cipher = entry.parameters.cipher;
        let material;
        (material, rest) = rest[values.byte_offset()..]
            .split_at_checked(KeyMaterial::length(cipher))
            .ok_or(io::ErrorKind::InvalidData)?;
        entry.parameters.material = KeyMaterial::of(cipher, material);
        entries.push(entry);
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use dataplane::aead::Cipher;
    use dataplane::ids::{PortId, WorkerId};

    use super::*;

    /// Its key material consists of the low byte of `number`, which may be JSON's `{` or a space.
    fn entry(number: u32) -> Entry {
        let cipher = Cipher::ChaCha20Poly1305;
        let key = vec![number.to_le_bytes()[0]; KeyMaterial::length(cipher)];
        let material = KeyMaterial::of(cipher, &key).unwrap();
        let spi = Spi::new(0x1000 + number).unwrap();
        let sa = Sa { worker: WorkerId(1), spi, cipher, material, in_udp: true };
        let parameters = HandoffSa::of(PortId(7), false, 0, Direction::Inbound, sa);
        Entry { fingerprint: [200; 32], highest_sequence: u64::from(number) << 32, parameters }
    }

    fn contents(entry: &Entry) -> (u64, Spi, Vec<u8>) {
        let sa = entry.parameters.sa().unwrap();
        (entry.highest_sequence, sa.spi, sa.material.bytes().to_vec())
    }

    #[test]
    fn a_full_pipe_has_the_first_entries_and_is_read_only_once() {
        let entries = Vec::from_iter((0..10_000).map(entry));
        let pipe = write_entries(entries.iter()).unwrap();
        let read = read_entries(pipe.try_clone().unwrap()).unwrap();
        assert!((100..entries.len()).contains(&read.len()), "{}", read.len());
        assert!(read.iter().map(contents).eq(entries[..read.len()].iter().map(contents)));
        assert!(read_entries(pipe).unwrap().is_empty());
    }
}
