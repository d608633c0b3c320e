//! The join token: the fingerprint of the cluster's CA certificate, and a secret.
//!
//! The token for a swarm node has the secret `MAC-SWARM-NODE`, where the MAC of the two IDs is
//! keyed with the secret of the node's role. A host that joins with it is bound to that node,
//! whatever name and address it reports. It cannot derive any other token.

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::hmac;
use base::secret_string::SecretString;
use config::Fingerprint;
use thiserror::Error;

use crate::ipam::catalog::SwarmObject;

/// The start of every token. The number is the version of the format.
const TOKEN_PREFIX: &str = "heddle-1-";
/// The number of hexadecimal digits in a join secret or a MAC.
const SECRET_DIGITS: usize = 32;

/// A join token. Its secret determines the role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// The fingerprint of the CA's certificate, which authenticates the cluster to the joining
    /// host.
    pub authority: Fingerprint,
    /// The secret that authenticates the joining host to the cluster.
    pub secret: SecretString,
}

/// A malformed token. The error omits the text, which may contain most of the secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("this is not a token as `heddle cluster token` prints it")]
pub struct BadToken;

impl Token {
    /// Derives a join token that is valid only for this Docker swarm node, with the same role. The
    /// node's IDs must be alphanumeric.
    pub fn for_node(&self, node: &SwarmObject) -> Result<Self, BadToken> {
        let secret = node_secret(&self.secret, node);
        let is_valid = swarm_node_of(&secret).as_ref() == Some(node);
        is_valid.then_some(Self { authority: self.authority, secret }).ok_or(BadToken)
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(TOKEN_PREFIX)?;
        self.authority.0.iter().try_for_each(|octet| write!(f, "{octet:02x}"))?;
        write!(f, "-{}", self.secret.0)
    }
}

impl FromStr for Token {
    type Err = BadToken;

    fn from_str(text: &str) -> Result<Self, BadToken> {
        let parts = text.trim().strip_prefix(TOKEN_PREFIX).and_then(|rest| rest.split_once('-'));
        let (authority, secret) = parts.ok_or(BadToken)?;
        let authority = format!("sha256:{authority}").parse().map_err(|_| BadToken)?;
        let secret = SecretString(secret.to_owned());
        let (digits, ids) = secret.0.split_at_checked(SECRET_DIGITS).ok_or(BadToken)?;
        let is_well_formed = digits.bytes().all(|byte| byte.is_ascii_hexdigit())
            && (ids.is_empty() || swarm_node_of(&secret).is_some());
        is_well_formed.then_some(Self { authority, secret }).ok_or(BadToken)
    }
}

/// Derives the join secret for one Docker swarm node from the join secret of its role.
pub(crate) fn node_secret(role_secret: &SecretString, node: &SwarmObject) -> SecretString {
    let ids = format!("-{}-{}", node.swarm, node.id);
    let key = hmac::Key::new(hmac::HMAC_SHA256, role_secret.0.as_bytes());
    let mac = hmac::sign(&key, ids.as_bytes());
    let hex_digits = mac.as_ref()[..SECRET_DIGITS / 2].iter().map(|octet| format!("{octet:02x}"));
    SecretString(hex_digits.chain([ids]).collect())
}

/// Extracts the Docker swarm node from a node-specific join secret, without verifying the secret.
pub(crate) fn swarm_node_of(secret: &SecretString) -> Option<SwarmObject> {
    let (swarm, id) = secret.0.get(SECRET_DIGITS..)?.strip_prefix('-')?.split_once('-')?;
    let is_valid_id =
        |id: &str| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let node = SwarmObject::new(swarm.to_owned(), id.to_owned());
    (is_valid_id(swarm) && is_valid_id(id) && node.is_within_limits()).then_some(node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trips_and_malformed_ones_are_rejected() {
        let token =
            Token { authority: Fingerprint([0x67; 32]), secret: SecretString("0f".repeat(16)) };
        let text = token.to_string();
        assert_eq!(text.parse(), Ok(token.clone()));
        assert_eq!(format!(" {text}\n").parse(), Ok(token.clone()));
        for bad in ["", "heddle-1-", &text[1..], &text[..text.len() - 1], &text.replace("67", "6g")]
        {
            assert_eq!(bad.parse::<Token>(), Err(BadToken), "{bad}");
        }
        assert!(!format!("{token:?}").contains("0f0f"));

        let node_token =
            |id: &str| token.for_node(&SwarmObject::new("s1".to_owned(), id.to_owned()));
        assert_eq!(node_token("n1").unwrap().to_string().parse(), node_token("n1"));
        for bad in ["", "n-1", "é", &"n".repeat(65)] {
            assert_eq!(node_token(bad), Err(BadToken), "{bad}");
            assert_eq!(format!("{text}-s1-{bad}").parse::<Token>(), Err(BadToken), "{bad}");
        }
    }
}
