//! Configuration errors that the first release accepted. `heddle check` rejects them, but for
//! compatibility a file with such an error still loads, with a warning.

use crate::Configuration;

impl Configuration {
    /// Returns a warning for each configuration error that is tolerated only because the first
    /// release accepted it.
    pub fn mistakes(&self) -> Vec<String> {
        let device = &self.outside.device;
        let device_warning = (nft_identifier(device) != *device).then(|| {
            format!(
                "outside.device: nftables cannot name a table {device:?}, so heddle's is `{}`; use letters, \
                 digits, `_`, `.` and `-`, and start with a letter",
                nft_identifier(device)
            )
        });
        Vec::from_iter(device_warning)
    }
}

/// Converts `name` to a valid nftables table name by replacing unsupported characters, so that a
/// saved ruleset can be loaded again.
pub fn nft_identifier(name: &str) -> String {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    let prefix = if name.starts_with(|c: char| c.is_ascii_digit() || c == '-') { "_" } else { "" };
    format!("{prefix}{}", name.replace(|c| !is_allowed(c), "_"))
}
