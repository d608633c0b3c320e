//! The cluster's certificate authority (CA), and the host certificates that it issues for mutual
//! TLS. A certificate names the host's number and role.

use std::time::Duration;

use aws_lc_rs::hmac;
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

use crate::epoch::Epoch;
use crate::{HostId, Role};

/// The validity period of a host certificate.
pub const LIFETIME: Duration = Duration::from_secs(90 * 86_400);
/// The clock skew that is tolerated: a new certificate is accepted by hosts whose clocks are up to
/// this far behind.
pub const MAX_CLOCK_SKEW: Duration = Duration::from_secs(3_600);
const SAN_DOMAIN: &str = "heddle";
const EPOCH_SUFFIX: &str = ".epoch.heddle";
/// The fixed DER bytes that precede the curve point in the `SubjectPublicKeyInfo` of a P-256 key
/// (RFC 5480, 2).
const P256_SPKI_PREFIX: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a,
    0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];
const ALGORITHMS: &[&dyn SignatureVerificationAlgorithm] = &[webpki::aws_lc_rs::ECDSA_P256_SHA256];

/// The cluster's CA. Every manager has its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// The CA's certificate, in PEM.
    pub certificate: String,
    key: SecretString,
}

/// The host and role that a certificate names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostClaims {
    /// The host.
    pub host: HostId,
    /// The host's role when the certificate was issued.
    pub role: Role,
}

/// Why a certificate cannot be issued or is invalid.
#[derive(Debug, Error)]
pub enum Error {
    /// Certificate generation failed.
    #[error("cannot create a certificate: {0}")]
    Make(#[from] rcgen::Error),
    /// The PEM cannot be parsed.
    #[error("invalid PEM certificate: {0}")]
    Pem(#[from] rustls::pki_types::pem::Error),
    /// The certificate was not issued by the cluster's CA, or is outside its validity period.
    #[error(
        "the certificate was not issued by the cluster's CA, or is not valid at this time: {0}"
    )]
    Foreign(#[from] webpki::Error),
    /// The certificate's public key is not a P-256 key.
    #[error("the certificate's key is not a P-256 key")]
    OtherKey,
    /// The certificate contains no host ID and role.
    #[error("the certificate does not name a cluster host")]
    NoHost,
}

impl Error {
    /// Describes why the certificate of `owner` was rejected. For a validity error, the message
    /// names a wrong clock as a possible cause.
    pub(crate) fn describe_rejection(&self, owner: &str) -> String {
        let hours_between =
            |from: &UnixTime, to: &UnixTime| to.as_secs().abs_diff(from.as_secs()) / 3_600;
        match self {
            Self::Foreign(webpki::Error::CertExpired { time, not_after }) => format!(
                "the certificate of {owner} expired {} h ago, or one of the two clocks is wrong",
                hours_between(not_after, time)
            ),
            Self::Foreign(webpki::Error::CertNotValidYet { time, not_before }) => format!(
                "the certificate of {owner} was issued {} h in the future: one of the two clocks \
                 is wrong",
                hours_between(time, not_before) + MAX_CLOCK_SKEW.as_secs() / 3_600
            ),
            _ => format!("the certificate of {owner} was not issued by the cluster's current CA"),
        }
    }
}

impl Authority {
    /// Generates a CA with a new key.
    pub fn new() -> Result<Self, Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = ca_parameters()?.self_signed(&key)?.pem();
        Ok(Self { certificate, key: SecretString(key.serialize_pem()) })
    }

    /// A secret for one purpose, which only the holders of this CA's key can derive.
    pub(crate) fn derive_secret(&self, purpose: &str) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, self.key.0.as_bytes()), purpose.as_bytes())
    }

    /// Issues a certificate in PEM for the public key of `peer_cert`. `now` is the Unix time.
    pub fn issue(
        &self,
        peer_cert: &CertificateDer<'_>,
        claims: HostClaims,
        now: Duration,
    ) -> Result<String, Error> {
        self.issue_for_epoch(Epoch::default(), peer_cert, claims, now)
    }

    /// Issues a host certificate for a recovery epoch, whose number is encoded as a second DNS
    /// name.
    pub(crate) fn issue_for_epoch(
        &self,
        Epoch(epoch): Epoch,
        peer_cert: &CertificateDer<'_>,
        HostClaims { host, role }: HostClaims,
        now: Duration,
    ) -> Result<String, Error> {
        let issuer = Issuer::new(ca_parameters()?, KeyPair::from_pem(&self.key.0)?);
        let key = EndEntityCert::try_from(peer_cert)?.subject_public_key_info();
        let ec_point = key.strip_prefix(&P256_SPKI_PREFIX).ok_or(Error::OtherKey)?.to_vec();
        let san_names =
            [format!("{host}.{}.{SAN_DOMAIN}", role.name()), format!("{epoch}{EPOCH_SUFFIX}")];
        let mut params = CertificateParams::new(san_names)?;
        params.distinguished_name.push(DnType::CommonName, format!("host {host}"));
        let unix_epoch = date_time_ymd(1970, 1, 1);
        params.not_before = unix_epoch + now.saturating_sub(MAX_CLOCK_SKEW);
        params.not_after = unix_epoch + now + LIFETIME;
        Ok(params.signed_by(&P256PublicKey(ec_point), &issuer)?.pem())
    }
}

impl HostClaims {
    /// Verifies a certificate against a CA, and returns its claims.
    pub fn of(
        peer_cert: &CertificateDer<'_>,
        authority: &CertificateDer<'_>,
        now: Duration,
    ) -> Result<Self, Error> {
        let certificate = EndEntityCert::try_from(peer_cert)?;
        let anchor = anchor_from_trusted_cert(authority)?;
        let time = UnixTime::since_unix_epoch(now);
        let usage = KeyUsage::client_auth();
        certificate.verify_for_usage(ALGORITHMS, &[anchor], &[], time, usage, None, None)?;
        certificate.valid_dns_names().find_map(Self::parse).ok_or(Error::NoHost)
    }

    fn parse(name: &str) -> Option<Self> {
        let (host, role) = name.strip_suffix(SAN_DOMAIN)?.strip_suffix('.')?.split_once('.')?;
        let role = [Role::Worker, Role::Manager].into_iter().find(|known| known.name() == role)?;
        Some(Self { host: HostId(host.parse().ok()?), role })
    }
}

/// When a certificate was issued, in Unix time by the issuer's clock; `None` if it cannot be read.
pub fn issued(peer_cert: &CertificateDer<'_>, authority: &CertificateDer<'_>) -> Option<Duration> {
    // `webpki` has no accessor for the validity dates, so verifying at time zero provokes an error
    // that contains the start date.
    match HostClaims::of(peer_cert, authority, Duration::ZERO) {
        Err(Error::Foreign(webpki::Error::CertNotValidYet { not_before, .. })) => {
            Some(Duration::from_secs(not_before.as_secs()) + MAX_CLOCK_SKEW)
        }
        _ => None,
    }
}

/// The recovery epoch in a certificate, which is not verified here. A certificate without one has
/// epoch 0.
pub(crate) fn epoch_of(peer_cert: &CertificateDer<'_>) -> Epoch {
    let parse = |name: &str| name.strip_suffix(EPOCH_SUFFIX)?.parse().ok();
    let certificate = EndEntityCert::try_from(peer_cert).ok();
    Epoch(certificate.and_then(|cert| cert.valid_dns_names().find_map(parse)).unwrap_or_default())
}

pub(crate) fn to_pem(certificate: &CertificateDer<'_>) -> String {
    let base64 = BASE64_STANDARD.encode(certificate);
    format!("-----BEGIN CERTIFICATE-----\n{base64}\n-----END CERTIFICATE-----\n")
}

/// Reads a certificate in PEM.
pub fn der(pem: &str) -> Result<CertificateDer<'static>, Error> {
    Ok(CertificateDer::from_pem_slice(pem.as_bytes())?)
}

/// The parameters of every CA: it signs host certificates, and no intermediate CAs.
fn ca_parameters() -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new([])?;
    params.distinguished_name.push(DnType::CommonName, "heddle cluster");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(params)
}

/// The public key of a host: a point on P-256.
struct P256PublicKey(Vec<u8>);

impl PublicKeyData for P256PublicKey {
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
    use crate::testing::identity_cert;

    const NOW: Duration = Duration::from_secs(1_800_000_000);
    const CLAIMS: HostClaims = HostClaims { host: HostId(67), role: Role::Manager };

    #[test]
    fn certificate_is_valid_only_under_its_ca_and_within_its_lifetime() {
        let (ca, other_ca) = (Authority::new().unwrap(), Authority::new().unwrap());
        let peer_cert = identity_cert();
        let cert = der(&ca.issue(&peer_cert, CLAIMS, NOW).unwrap()).unwrap();
        let verify = |authority: &Authority, now| {
            HostClaims::of(&cert, &der(&authority.certificate).unwrap(), now)
        };
        assert_eq!(super::issued(&cert, &der(&ca.certificate).unwrap()), Some(NOW));
        assert_eq!(verify(&ca, NOW).unwrap(), CLAIMS);
        assert_eq!(verify(&ca, NOW - MAX_CLOCK_SKEW / 2).unwrap(), CLAIMS);
        std::assert_matches!(verify(&ca, NOW + LIFETIME + MAX_CLOCK_SKEW), Err(Error::Foreign(_)));
        std::assert_matches!(verify(&other_ca, NOW), Err(Error::Foreign(_)));
        let result = HostClaims::of(&peer_cert, &der(&ca.certificate).unwrap(), NOW);
        std::assert_matches!(result, Err(Error::Foreign(_)));
        let public_key =
            |certificate| EndEntityCert::try_from(certificate).unwrap().subject_public_key_info();
        assert_eq!(public_key(&cert), public_key(&peer_cert));
    }

    #[test]
    fn host_certificate_cannot_act_as_a_ca() {
        let authority = Authority::new().unwrap();
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let self_signed = CertificateParams::default().self_signed(&key).unwrap().der().clone();
        let host_cert = authority.issue(&self_signed, CLAIMS, NOW).unwrap();
        let fake_ca =
            Authority { certificate: host_cert.clone(), key: SecretString(key.serialize_pem()) };
        let forged_cert = fake_ca.issue(&identity_cert(), CLAIMS, NOW).unwrap();
        let anchor = der(&authority.certificate).unwrap();
        assert!(HostClaims::of(&der(&forged_cert).unwrap(), &anchor, NOW).is_err());
    }

    #[test]
    fn ca_refuses_to_issue_a_certificate_for_a_non_p256_key() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let peer_cert = CertificateParams::default().self_signed(&key).unwrap();
        let result = Authority::new().unwrap().issue(peer_cert.der(), CLAIMS, NOW);
        std::assert_matches!(result, Err(Error::OtherKey));
    }

    #[test]
    fn host_id_and_role_are_parsed_from_the_certificate_dns_name() {
        assert_eq!(HostClaims::parse("67.manager.heddle"), Some(CLAIMS));
        for bad in
            ["", "heddle", "67.heddle", "67.king.heddle", "-1.worker.heddle", "67.manager.heddler"]
        {
            assert_eq!(HostClaims::parse(bad), None, "{bad}");
        }
    }
}
