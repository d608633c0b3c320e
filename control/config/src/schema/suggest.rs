//! "Did you mean" suggestions for misspelled keys, values and names.

/// The candidate with the smallest edit distance from `word`, if that distance is 1 or at most a
/// third of the word's length.
pub(crate) fn closest_match<'c>(
    word: &str,
    candidates: impl Iterator<Item = &'c str>,
) -> Option<&'c str> {
    // Long words get no suggestion: no key is that long, and the edit distance takes time
    // proportional to the product of the lengths.
    let word_len = word.chars().take(64).count();
    if word_len == 64 {
        return None;
    }
    let word = word.to_lowercase();
    let max_distance = (word_len / 3).max(1);
    // Each character that a candidate lacks costs an edit. That is much faster to count.
    let may_be_close = |candidate: &&str| {
        word.chars().filter(|char| !candidate.contains(*char)).nth(max_distance).is_none()
    };
    let distance = |candidate: &&str| strsim::damerau_levenshtein(&word, candidate);
    let closest = candidates.filter(may_be_close).min_by_key(distance)?;
    (distance(&closest) <= max_distance).then_some(closest)
}

#[cfg(test)]
mod tests {
    use crate::{NETWORK, PORT};

    #[test]
    fn misspelled_keys_get_the_nearest_key_as_a_suggestion() {
        assert_eq!(NETWORK.nearest("subnet"), Some("subnets"));
        assert_eq!(NETWORK.nearest("MTU"), Some("mtu"));
        assert_eq!(NETWORK.nearest("isloated"), Some("isolated"));
        assert_eq!(NETWORK.nearest("vlans"), Some("vlan"));
        assert_eq!(NETWORK.nearest("parnet"), Some("parent"));
        assert_eq!(PORT.nearest("oi"), Some("io"));
        assert_eq!(NETWORK.nearest("colour"), None);
        assert_eq!(NETWORK.nearest(&"x".repeat(1 << 20)), None);
    }
}
