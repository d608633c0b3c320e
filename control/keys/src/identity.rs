//! This host's identity: a self-signed certificate and its private key, created once in the state
//! directory. Peers identify the host by the certificate's fingerprint.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use aws_lc_rs::digest::{SHA256, digest};
use base::files::write_private;
use config::Fingerprint;
use rcgen::{CertificateParams, DnType, KeyPair};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use thiserror::Error;
use zeroize::Zeroizing;

/// The file in the state directory with the certificate and its private key, in PEM.
pub const FILE_NAME: &str = "identity.pem";

/// Why the identity cannot be loaded or created.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(
        "{}: other users can read the private key (mode {mode:o}); if it was not exposed, `chmod \
         600` it, otherwise remove it and configure the new fingerprint on all peers",
        path.display()
    )]
    Exposed { path: PathBuf, mode: u32 },
    #[error(
        "{}: no valid certificate and key ({detail}); restore it from a backup, or remove it and \
         configure the new fingerprint on all peers",
        path.display()
    )]
    Damaged { path: PathBuf, detail: String },
    #[error("cannot create a certificate: {0}")]
    Make(#[from] rcgen::Error),
}

/// This host's certificate and private key.
#[derive(Clone)]
pub struct Identity {
    /// The certificate with its private key.
    pub certified: Arc<CertifiedKey>,
    pub(crate) fingerprint: Fingerprint,
}

impl Identity {
    /// Loads the identity from the state directory, or creates it. Concurrent callers get the same
    /// one.
    /// A damaged or exposed file is never replaced, because peers have pinned its fingerprint.
    pub fn open(directory: &Path) -> Result<Self, Error> {
        if let Some(identity) = Self::load(directory, FILE_NAME)? {
            return Ok(identity);
        }
        let _lock = lock(directory)?;
        Self::load(directory, FILE_NAME)?.map_or_else(|| Self::create(directory, FILE_NAME), Ok)
    }

    /// The caller must hold the directory's [`lock`].
    pub(crate) fn create(directory: &Path, name: &str) -> Result<Self, Error> {
        let (path, pem) = (directory.join(name), generate_pem()?);
        write_private(directory, name, &pem)
            .map_err(|source| Error::File { path: path.clone(), source })?;
        Self::from_pem(pem.as_bytes()).map_err(|detail| Error::Damaged { path, detail })
    }

    /// `None` if the file does not exist.
    pub(crate) fn load(directory: &Path, name: &str) -> Result<Option<Self>, Error> {
        let path = directory.join(name);
        let file_error = |source| Error::File { path: path.clone(), source };
        let mode = match fs::metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            metadata => metadata.map_err(file_error)?.permissions().mode() & 0o777,
        };
        if mode & 0o077 != 0 {
            return Err(Error::Exposed { path, mode });
        }
        let pem = Zeroizing::new(fs::read(&path).map_err(file_error)?);
        Self::from_pem(&pem).map(Some).map_err(|detail| Error::Damaged { path, detail })
    }

    /// The fingerprint that peers pin for this host.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    fn from_pem(text: &[u8]) -> Result<Self, String> {
        let certificate = CertificateDer::from_pem_slice(text).map_err(|e| e.to_string())?;
        let key = PrivateKeyDer::from_pem_slice(text).map_err(|e| e.to_string())?;
        let key = any_supported_type(&Zeroizing::new(key)).map_err(|e| e.to_string())?;
        let fingerprint = fingerprint(&certificate);
        let certified = CertifiedKey::new(vec![certificate], key);
        certified.keys_match().map_err(|e| e.to_string())?;
        Ok(Self { certified: Arc::new(certified), fingerprint })
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Identity({})", self.fingerprint)
    }
}

/// Excludes other writers of identities, until the result is dropped.
pub(crate) fn lock(directory: &Path) -> Result<fs::File, Error> {
    let file = fs::File::open(directory).and_then(|file| file.lock().map(|()| file));
    file.map_err(|source| Error::File { path: directory.to_owned(), source })
}

/// The SHA-256 fingerprint of a certificate in DER.
pub fn fingerprint(certificate: &[u8]) -> Fingerprint {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(digest(&SHA256, certificate).as_ref());
    Fingerprint(bytes)
}

/// Generates a certificate and its key. Subject and validity are informational: peers check only
/// the fingerprint.
fn generate_pem() -> Result<Zeroizing<String>, rcgen::Error> {
    let key = Zeroizing::new(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?);
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "heddle");
    let certificate = params.self_signed(&*key)?.pem();
    let key = Zeroizing::new(key.serialize_pem());
    Ok(Zeroizing::new([certificate.as_str(), &key].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::new_identity;

    #[test]
    fn identity_file_is_created_once_with_mode_0600_and_then_reused() {
        let directory = tempfile::tempdir().unwrap();
        let created = Identity::open(directory.path()).unwrap();
        let reopened = Identity::open(directory.path()).unwrap();
        assert_eq!(created.fingerprint(), reopened.fingerprint());
        let path = directory.path().join(FILE_NAME);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "nothing else is left");
        assert_ne!(new_identity().fingerprint(), created.fingerprint());
        let expected = format!("Identity({})", created.fingerprint());
        assert_eq!(format!("{created:?}"), expected, "the private key is omitted");
    }

    /// `openssl x509 -fingerprint -sha256` prints the same digits.
    #[test]
    fn fingerprint_is_sha256_of_the_der_certificate() {
        let directory = tempfile::tempdir().unwrap();
        let identity = Identity::open(directory.path()).unwrap();
        let pem = fs::read(directory.path().join(FILE_NAME)).unwrap();
        let der = CertificateDer::from_pem_slice(&pem).unwrap();
        assert_eq!(identity.fingerprint(), fingerprint(&der));
        let expected = "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(fingerprint(b"abc").to_string(), expected);
    }

    #[test]
    fn group_readable_or_corrupt_identity_file_is_rejected_but_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        Identity::open(directory.path()).unwrap();
        let pem = fs::read_to_string(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let result = Identity::open(directory.path());
        std::assert_matches!(result, Err(Error::Exposed { mode: 0o640, .. }));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        let other_pem = generate_pem().unwrap();
        let key_start = pem.find("-----BEGIN PRIVATE").unwrap();
        let other_key = &other_pem[other_pem.find("-----BEGIN PRIVATE").unwrap()..];
        let wrong_key_pem = [&pem[..key_start], other_key].concat();
        for damaged in
            ["", &pem[..key_start], &pem[key_start..], &pem[..pem.len() - 60], &wrong_key_pem]
        {
            fs::write(&path, damaged).unwrap();
            let result = Identity::open(directory.path());
            std::assert_matches!(result, Err(Error::Damaged { .. }));
            assert_eq!(fs::read_to_string(&path).unwrap(), damaged);
        }
    }
}
