//! Validates and quotes device, table and chain names for use in firewall rules and suggested shell
//! commands.

/// Whether a name matches `[A-Za-z0-9_][A-Za-z0-9_.-]*`, so that no program can mistake it for a
/// wildcard, an option or syntax.
pub(super) fn is_plain_name(name: &str) -> bool {
    !name.is_empty() && !name.starts_with(['.', '-']) && name.chars().all(is_plain_character)
}

/// An error message if the name of `device` prevents heddle from adding allow rules for it.
pub fn unusable_name(device: &str) -> Option<String> {
    (!is_plain_name(device)).then(|| {
        format!(
            "no allow rules are added for the device {device:?}: other firewalls may read a name \
             outside [A-Za-z0-9_][A-Za-z0-9_.-]* as a pattern or an option"
        )
    })
}

/// Quotes `text`, if necessary, so that a shell reads it as one word.
pub fn shell_word(text: &str) -> String {
    if !text.is_empty() && text.chars().all(|letter| is_plain_character(letter) || letter == '/') {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Formats a device name for iptables' `-i` or `-o`. A trailing `+` is a wildcard and cannot be
/// escaped, so such a name is matched as a prefix.
pub(super) fn iptables_device(name: &str) -> String {
    shell_word(&format!("{name}{}", if name.ends_with('+') { "+" } else { "" }))
}

/// Quotes a table or chain name for both the shell and `nft`, which parses its arguments again.
/// `nft` cannot escape a double quote.
pub(super) fn nft_quote(name: &str) -> String {
    let needs_no_quotes = is_plain_name(&name.replace('/', "_"))
        && name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_');
    if needs_no_quotes {
        name.to_owned()
    } else {
        shell_word(&format!("\"{}\"", name.replace('"', "?")))
    }
}

/// An `nft` expression that matches a device; `side` is `iif` or `oif`. It uses the ifindex if the
/// name has a wildcard or cannot be quoted.
pub(super) fn nft_device_match(side: &str, device: &super::Device) -> String {
    if device.name.contains(['"', '*', '\\']) {
        return format!("{side} {}", device.index);
    }
    format!("{side}name {}", nft_quote(&device.name))
}

const fn is_plain_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '_' | '.' | '-')
}
