//! The join token: the fingerprint of the cluster's CA certificate, and a secret.

use std::fmt;
use std::str::FromStr;

use base::secret_string::SecretString;
use config::Fingerprint;
use thiserror::Error;

/// The start of every token. The number is the version of the format.
const TOKEN_PREFIX: &str = "heddle-1-";

/// A join token. Its secret determines the role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// The fingerprint of the CA's certificate, which authenticates the cluster to the joining host.
    pub authority: Fingerprint,
    /// The secret that authenticates the joining host to the cluster.
    pub secret: SecretString,
}

/// A malformed token. The error omits the text, which may contain most of the secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("this is not a token as `heddle cluster token` prints it")]
pub struct BadToken;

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
        let (authority, secret) = text
            .trim()
            .strip_prefix(TOKEN_PREFIX)
            .and_then(|rest| rest.split_once('-'))
            .ok_or(BadToken)?;
        let authority = format!("sha256:{authority}").parse().map_err(|_| BadToken)?;
        let is_secret = secret.len() == 32 && secret.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_secret
            .then(|| Self { authority, secret: SecretString(secret.to_owned()) })
            .ok_or(BadToken)
    }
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
    }
}
