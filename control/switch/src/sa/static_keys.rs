//! Loads and validates the key files of static security associations (`[[sa]]`), for peers without
//! key exchange.

use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use base::hash::short_sha256;
use config::{Configuration, Direction, Sa};
use dataplane::aead::{Cipher, Key};
use thiserror::Error;

use zeroize::Zeroizing;

/// Length of a salt in bytes (RFC 4106, 4; RFC 7634, 2).
const SALT_LEN: usize = 4;

/// A `[[sa]]` table with its key.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("StaticSa({spec:?})")]
pub struct StaticSa {
    /// The configuration.
    pub spec: Sa,
    /// Whether ESP is encapsulated in UDP.
    pub in_udp: bool,
    /// The AEAD key followed by the salt.
    secret: Zeroizing<Vec<u8>>,
}

/// An error in loading static keys.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("cannot read the key file {}: {source}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("the key file {} is accessible to other users (mode {mode:03o}): `chmod 600` it, \
             and use another key if this one may have been read", path.display())]
    Exposed { path: PathBuf, mode: u32 },
    #[error("the key file {} has no valid {cipher} key: expected {digits} hex digits \
             (key, then salt)",
            path.display())]
    Malformed { path: PathBuf, cipher: Cipher, digits: usize },
    /// Two SAs have the same key, which would let nonces repeat.
    #[error("the key files {} and {} have the same key: each association needs its own",
            paths[0].display(), paths[1].display())]
    Shared { paths: [PathBuf; 2] },
    #[error(
        "peer `{peer}` has {found} outgoing `[[sa]]`, and {workers} workers need one each: \
             add more, or set host.workers"
    )]
    TooFew { peer: String, found: usize, workers: usize },
}

impl StaticSa {
    /// Reads the keys of all `[[sa]]` tables, and checks that there are enough for `workers`.
    pub fn load_all(config: &Configuration, workers: usize) -> Result<Vec<Self>, Error> {
        let Some(underlay) = &config.underlay else { return Ok(Vec::new()) };
        let mut sas: Vec<Self> = Vec::with_capacity(config.sas.len());
        for spec in &config.sas {
            let secret = read_key_file(&spec.key_file, spec.cipher)?;
            if let Some(other) = sas.iter().find(|other| other.secret == secret) {
                let paths = [other.spec.key_file.clone(), spec.key_file.clone()];
                return Err(Error::Shared { paths });
            }
            sas.push(Self { spec: spec.clone(), in_udp: spec.is_in_udp(underlay), secret });
        }
        for peer in &config.peers {
            let is_outbound = |sa: &&Sa| sa.direction == Direction::Out && sa.peer == peer.name;
            let sa_count = config.sas.iter().filter(is_outbound).count();
            if sa_count > 0 && sa_count < workers {
                return Err(Error::TooFew { peer: peer.name.clone(), found: sa_count, workers });
            }
        }
        if !sas.is_empty() {
            tracing::warn!(
                count = sas.len(),
                "static [[sa]] keys are never rotated: use them for testing only"
            );
        }
        Ok(sas)
    }

    /// The secret bytes: the AEAD key followed by the salt.
    pub fn secret(&self) -> &[u8] {
        &self.secret
    }

    /// The name of the SA's stored state. It covers all that authenticates a sequence number.
    pub(crate) fn id(&self) -> String {
        let Sa { direction, spi, esn, .. } = self.spec;
        let flags = [direction == Direction::Out, esn].map(u8::from);
        short_sha256(&[b"heddle static SA", &flags, &spi.to_u32().to_be_bytes(), &self.secret])
    }

    /// The expanded key. Never `None` after [`load`](Self::load).
    pub fn key(&self) -> Option<Key> {
        let (key, salt) = self.secret.split_last_chunk::<SALT_LEN>()?;
        Key::new(self.spec.cipher, key, *salt).ok()
    }
}

fn read_key_file(path: &Path, cipher: Cipher) -> Result<Zeroizing<Vec<u8>>, Error> {
    let read_error = |source| Error::Unreadable { path: path.to_owned(), source };
    let file = std::fs::File::open(path).map_err(read_error)?;
    let mode = file.metadata().map_err(read_error)?.mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(Error::Exposed { path: path.to_owned(), mode });
    }
    let length = cipher.key_length() + SALT_LEN;
    // Allocate the maximum size, so that no reallocation leaves a copy of the key behind.
    let mut text = Zeroizing::new(Vec::with_capacity(256));
    file.take(255).read_to_end(&mut text).map_err(read_error)?;
    let format_error = || Error::Malformed { path: path.to_owned(), cipher, digits: 2 * length };
    let digits = text.trim_ascii();
    if digits.len() != 2 * length {
        return Err(format_error());
    }
    let parse_digit =
        |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let parse_octet = |pair: &[u8]| Some(parse_digit(pair[0])? << 4 | parse_digit(pair[1])?);
    let mut secret = Zeroizing::new(vec![0; length]);
    for (byte, pair) in secret.iter_mut().zip(digits.as_chunks::<2>().0) {
        *byte = parse_octet(pair).ok_or_else(format_error)?;
    }
    Ok(secret)
}

#[cfg(test)]
impl StaticSa {
    /// An SA whose key is derived from its SPI.
    pub(crate) fn for_test(direction: Direction, spi: u32) -> Self {
        let spec = Sa {
            peer: "b".to_owned(),
            direction,
            spi: dataplane::ids::Spi::new(spi).unwrap(),
            cipher: Cipher::Aes128Gcm,
            key_file: PathBuf::new(),
            tunnel: false,
            esn: true,
            window: 1024,
            udp_encap: None,
        };
        Self { spec, in_udp: true, secret: Zeroizing::new(spi.to_be_bytes().repeat(5)) }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const UNDERLAY: &str = "[underlay]\ndevice = \"eth0\"\n\
                            [[peer]]\nname = \"b\"\naddress = \"192.0.2.12\"\n";

    fn sa_toml(direction: &str, spi: u32, file: &Path) -> String {
        format!(
            "[[sa]]\npeer = \"b\"\ndirection = \"{direction}\"\nspi = {spi}\nkey_file = \"{}\"\n",
            file.display()
        )
    }

    fn write(path: &Path, text: &str, mode: u32) {
        std::fs::write(path, text).unwrap();
        std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
    }

    #[test]
    fn key_files_are_checked_for_mode_format_uniqueness_and_count() {
        let directory = tempfile::tempdir().unwrap();
        let [first, second] = ["first", "second"].map(|name| directory.path().join(name));
        let text =
            format!("{UNDERLAY}{}{}", sa_toml("out", 257, &first), sa_toml("in", 258, &second));
        let config = Configuration::parse(&text, "test").unwrap();
        let load = |workers| StaticSa::load_all(&config, workers);

        std::assert_matches!(load(1), Err(Error::Unreadable { .. }));
        write(&first, &format!("{}\n", "0f".repeat(20)), 0o640);
        std::assert_matches!(load(1), Err(Error::Exposed { mode: 0o640, .. }));
        write(&first, &format!("{}\n", "0f".repeat(20)), 0o600);
        for bad in ["", "0f", &"0g".repeat(20), &"0f".repeat(21), &"0f".repeat(200)] {
            write(&second, bad, 0o600);
            assert!(matches!(load(1), Err(Error::Malformed { digits: 40, .. })), "{bad}");
        }
        write(&second, &"0F".repeat(20), 0o600);
        std::assert_matches!(load(1), Err(Error::Shared { .. }));
        write(&second, &"f0".repeat(20), 0o400);
        std::assert_matches!(load(2), Err(Error::TooFew { found: 1, workers: 2, .. }));
        let sas = load(1).unwrap();
        assert!(sas.iter().all(|sa| sa.in_udp && sa.key().is_some()));
        assert!(!format!("{sas:?}").contains("15"), "secrets are not shown");
    }
}
