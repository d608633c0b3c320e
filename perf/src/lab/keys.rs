//! Generates key files and `[[sa]]` tables for static security associations between lab hosts.

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::host::Lab;
use super::{Error, Result};

/// The CPU cores of a host's worker threads. Each worker has its own outbound SA.
pub(super) const WORKER_CORES: [usize; 2] = [0, 1];

/// The security associations of all pairs of hosts.
#[derive(Debug)]
pub struct Keys {
    directory: PathBuf,
    file_prefix: String,
}

impl Keys {
    pub(super) fn generate(lab: &Lab, name: &str, hosts: usize) -> Result<Self> {
        let keys = Self { directory: lab.directory().to_owned(), file_prefix: name.to_owned() };
        let pairs = (0..hosts).flat_map(|from| (0..hosts).map(move |to| [from, to]));
        for (_, path) in pairs.flat_map(|ends| keys.of(ends)) {
            write_random_key(&path).map_err(|source| Error::file_io("write", &path, source))?;
        }
        Ok(keys)
    }

    /// The SPI and key file of each SA from one host to another.
    pub fn of(&self, [from, to]: [usize; 2]) -> impl Iterator<Item = (usize, PathBuf)> {
        (0..WORKER_CORES.len()).map(move |worker| {
            let spi = 0x1000 + (from * 256 + to) * WORKER_CORES.len() + worker;
            (spi, self.directory.join(format!("{}{spi:x}.sa", self.file_prefix)))
        })
    }

    pub(super) fn sa_toml(&self, [host, peer]: [usize; 2], name: &str) -> String {
        let mut toml = String::new();
        for (direction, ends) in [("out", [host, peer]), ("in", [peer, host])] {
            for (spi, file) in self.of(ends) {
                toml += &sa_toml(name, direction, spi, &file);
            }
        }
        toml
    }
}

pub(crate) fn sa_toml(peer: &str, direction: &str, spi: usize, key_file: &Path) -> String {
    format!(
        "\n[[sa]]\npeer = \"{peer}\"\ndirection = \"{direction}\"\nspi = {spi}\nkey_file = \"{}\"\n",
        key_file.display()
    )
}

/// Writes 16 bytes of key and 4 of salt in hex, readable only by the owner.
pub(crate) fn write_random_key(path: &Path) -> io::Result<()> {
    let mut key = [0; 20];
    File::open("/dev/urandom")?.read_exact(&mut key)?;
    let hex: String = key.iter().map(|octet| format!("{octet:02x}")).collect();
    File::options().write(true).create_new(true).mode(0o600).open(path)?.write_all(hex.as_bytes())
}
