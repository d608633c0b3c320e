//! The cluster's certificate authority (CA), and the host certificates that it issues for mutual
//! TLS. A certificate names the host's number and role.

use std::time::Duration;

use base::secret_string::SecretString;
use base64::prelude::{BASE64_STANDARD, Engine};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm, date_time_ymd,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};

use crate::state::recovery::Epoch;
use crate::{HostId, Role};

/// For how long a certificate is good.
pub const LIFETIME: Duration = Duration::from_secs(90 * 86_400);
/// How far other hosts' clocks may be behind.
pub const MAX_CLOCK_SKEW: Duration = Duration::from_secs(3_600);
/// The end of the name that a certificate gives its host.
const DOMAIN: &str = "heddle";
/// The end of the name that states a certificate's epoch.
const EPOCH_SUFFIX: &str = ".epoch.heddle";
/// What comes before the point of a P-256 key in its `SubjectPublicKeyInfo` (RFC 5480, 2).
const P256: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a,
    0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];
const ALGORITHMS: &[&dyn SignatureVerificationAlgorithm] = &[webpki::aws_lc_rs::ECDSA_P256_SHA256];

/// Who issues a cluster's certificates. Every manager can.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// Its own certificate, in PEM.
    pub certificate: String,
    key: SecretString,
}

/// The host and role that a certificate names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostClaims {
    /// The host.
    pub host: HostId,
    /// What it may do.
    pub role: Role,
}

/// Why there is no certificate, or why one is not good.
#[derive(Debug, Error)]
pub enum Error {
    /// It could not be made.
    #[error("cannot create a certificate: {0}")]
    Make(#[from] rcgen::Error),
    /// It could not be read.
    #[error("invalid PEM certificate: {0}")]
    Pem(#[from] rustls::pki_types::pem::Error),
    /// The cluster has not issued it, or it is too old.
    #[error(
        "the certificate was not issued by the cluster's CA, or is not valid at this time: {0}"
    )]
    Foreign(#[from] webpki::Error),
    /// It is for a key of another kind.
    #[error("the certificate's key is not a P-256 key")]
    OtherKey,
    /// It names no host.
    #[error("the certificate does not name a cluster host")]
    NoHost,
}

impl Error {
    /// Why the certificate of `owner` was rejected, with the clock as a possible cause.
    pub(crate) fn explain(&self, owner: &str) -> String {
        let hours = |from: &UnixTime, to: &UnixTime| to.as_secs().abs_diff(from.as_secs()) / 3_600;
        match self {
            Self::Foreign(webpki::Error::CertExpired { time, not_after }) => format!(
                "the certificate of {owner} expired {} h ago, or one of the two clocks is wrong",
                hours(not_after, time)
            ),
            Self::Foreign(webpki::Error::CertNotValidYet { time, not_before }) => format!(
                "the certificate of {owner} was issued {} h in the future: one of the two clocks \
                 is wrong",
                hours(time, not_before) + MAX_CLOCK_SKEW.as_secs() / 3_600
            ),
            _ => format!("the certificate of {owner} was not issued by the cluster's current CA"),
        }
    }
}

impl Authority {
    /// Makes one.
    ///
    /// # Errors
    ///
    /// [`Error::Make`].
    pub fn new() -> Result<Self, Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = authority()?.self_signed(&key)?.pem();
        Ok(Self { certificate, key: SecretString(key.serialize_pem()) })
    }

    /// Issues a certificate for the key that another one is for. `now` is the time since 1970. In PEM.
    ///
    /// # Errors
    ///
    /// [`enum@Error`].
    pub fn issue(
        &self,
        shown: &CertificateDer<'_>,
        claims: HostClaims,
        now: Duration,
    ) -> Result<String, Error> {
        self.issue_in(Epoch::default(), shown, claims, now)
    }

    /// The same in an epoch, which is a second name in the certificate.
    pub(crate) fn issue_in(
        &self,
        Epoch(epoch): Epoch,
        shown: &CertificateDer<'_>,
        HostClaims { host, role }: HostClaims,
        now: Duration,
    ) -> Result<String, Error> {
        let issuer = Issuer::new(authority()?, KeyPair::from_pem(&self.key.0)?);
        let key = EndEntityCert::try_from(shown)?.subject_public_key_info();
        let point = key.strip_prefix(&P256).ok_or(Error::OtherKey)?.to_vec();
        let names = [format!("{host}.{}.{DOMAIN}", role.name()), format!("{epoch}{EPOCH_SUFFIX}")];
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name.push(DnType::CommonName, format!("host {host}"));
        let beginning = date_time_ymd(1970, 1, 1);
        params.not_before = beginning + now.saturating_sub(MAX_CLOCK_SKEW);
        params.not_after = beginning + now + LIFETIME;
        Ok(params.signed_by(&Point(point), &issuer)?.pem())
    }
}

impl HostClaims {
    /// Whom a certificate is for that an authority has issued.
    ///
    /// # Errors
    ///
    /// [`Error::Foreign`] and [`Error::NoHost`].
    pub fn of(
        shown: &CertificateDer<'_>,
        authority: &CertificateDer<'_>,
        now: Duration,
    ) -> Result<Self, Error> {
        let (certificate, anchor) =
            (EndEntityCert::try_from(shown)?, anchor_from_trusted_cert(authority)?);
        let (time, usage) = (UnixTime::since_unix_epoch(now), KeyUsage::client_auth());
        certificate.verify_for_usage(ALGORITHMS, &[anchor], &[], time, usage, None, None)?;
        certificate.valid_dns_names().find_map(Self::parse).ok_or(Error::NoHost)
    }

    fn parse(name: &str) -> Option<Self> {
        let (host, role) = name.strip_suffix(DOMAIN)?.strip_suffix('.')?.split_once('.')?;
        let role = [Role::Worker, Role::Manager].into_iter().find(|one| one.name() == role)?;
        Some(Self { host: HostId(host.parse().ok()?), role })
    }
}

/// When a certificate was issued, since 1970, by the clock of who did that; `None` if it does not say.
pub fn issued(shown: &CertificateDer<'_>, authority: &CertificateDer<'_>) -> Option<Duration> {
    // `webpki` tells dates only to who comes at the wrong time.
    match HostClaims::of(shown, authority, Duration::ZERO) {
        Err(Error::Foreign(webpki::Error::CertNotValidYet { not_before, .. })) => {
            Some(Duration::from_secs(not_before.as_secs()) + MAX_CLOCK_SKEW)
        }
        _ => None,
    }
}

/// The epoch that a certificate states, without verifying it. Earlier releases state none.
pub(crate) fn epoch_of(shown: &CertificateDer<'_>) -> Epoch {
    let parse = |name: &str| name.strip_suffix(EPOCH_SUFFIX)?.parse().ok();
    let certificate = EndEntityCert::try_from(shown).ok();
    certificate.and_then(|it| it.valid_dns_names().find_map(parse)).map(Epoch).unwrap_or_default()
}

/// Writes a certificate in PEM.
pub(crate) fn pem(certificate: &CertificateDer<'_>) -> String {
    let text = BASE64_STANDARD.encode(certificate);
    format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
}

/// Reads a certificate in PEM.
///
/// # Errors
///
/// [`Error::Pem`].
pub fn der(pem: &str) -> Result<CertificateDer<'static>, Error> {
    Ok(CertificateDer::from_pem_slice(pem.as_bytes())?)
}

/// What every authority says of itself: it issues certificates for hosts, and for nobody who issues more.
fn authority() -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new([])?;
    params.distinguished_name.push(DnType::CommonName, "heddle cluster");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(params)
}

/// The public key of a host: a point on P-256.
struct Point(Vec<u8>);

impl PublicKeyData for Point {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1_800_000_000);
    const PASS: HostClaims = HostClaims { host: HostId(67), role: Role::Manager };

    /// What a host shows before it has a certificate of the cluster.
    fn shown(algorithm: &'static SignatureAlgorithm) -> CertificateDer<'static> {
        let key = KeyPair::generate_for(algorithm).unwrap();
        CertificateParams::default().self_signed(&key).unwrap().der().clone()
    }

    #[test]
    fn a_certificate_is_good_under_its_authority_and_for_its_time() {
        let (one, other) = (Authority::new().unwrap(), Authority::new().unwrap());
        let shown = shown(&PKCS_ECDSA_P256_SHA256);
        let issued = der(&one.issue(&shown, PASS, NOW).unwrap()).unwrap();
        let of = |authority: &Authority, now| {
            HostClaims::of(&issued, &der(&authority.certificate).unwrap(), now)
        };
        assert_eq!(super::issued(&issued, &der(&one.certificate).unwrap()), Some(NOW));
        assert_eq!(of(&one, NOW).unwrap(), PASS);
        assert_eq!(of(&one, NOW - MAX_CLOCK_SKEW / 2).unwrap(), PASS);
        assert!(matches!(of(&one, NOW + LIFETIME + MAX_CLOCK_SKEW), Err(Error::Foreign(_))));
        assert!(matches!(of(&other, NOW), Err(Error::Foreign(_))));
        let own = HostClaims::of(&shown, &der(&one.certificate).unwrap(), NOW);
        assert!(matches!(own, Err(Error::Foreign(_))), "{own:?}");
        let key =
            |certificate| EndEntityCert::try_from(certificate).unwrap().subject_public_key_info();
        assert_eq!(key(&issued), key(&shown));
    }

    #[test]
    fn a_host_issues_nothing() {
        let authority = Authority::new().unwrap();
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let own = CertificateParams::default().self_signed(&key).unwrap().der().clone();
        let issued = authority.issue(&own, PASS, NOW).unwrap();
        let false_one =
            Authority { certificate: issued.clone(), key: SecretString(key.serialize_pem()) };
        let forged = false_one.issue(&shown(&PKCS_ECDSA_P256_SHA256), PASS, NOW).unwrap();
        let anchor = der(&authority.certificate).unwrap();
        assert!(HostClaims::of(&der(&forged).unwrap(), &anchor, NOW).is_err());
    }

    #[test]
    fn keys_of_another_kind_get_no_certificate() {
        let issued = Authority::new().unwrap().issue(&shown(&rcgen::PKCS_ED25519), PASS, NOW);
        assert!(matches!(issued, Err(Error::OtherKey)), "{issued:?}");
    }

    #[test]
    fn names_are_read_back() {
        assert_eq!(HostClaims::parse("67.manager.heddle"), Some(PASS));
        for bad in
            ["", "heddle", "67.heddle", "67.king.heddle", "-1.worker.heddle", "67.manager.heddler"]
        {
            assert_eq!(HostClaims::parse(bad), None, "{bad}");
        }
    }
}
