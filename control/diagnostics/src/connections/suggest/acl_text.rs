//! Changes the rules in the text of an `acl`, and keeps its comments and short forms.

use config::policy::AccessRule;

/// The comment in a line of rules or of YAML: the rest from a `#` that begins a word.
pub fn comment_of(line: &str) -> Option<&str> {
    let begins_word = |index: &usize| !line[..*index].ends_with(|it: char| !it.is_whitespace());
    let index = line.match_indices('#').map(|(index, _)| index).find(begins_word)?;
    Some(line[index..].trim_end())
}

/// Lines with exactly the rules of `new`, which has one on each line. An old line stays if its rules
/// are still there in sequence, and otherwise only its comment does.
pub(super) fn merge(old: &str, new: &[String]) -> Vec<String> {
    let mut merged = Vec::new();
    let mut comments = Vec::new();
    let mut remaining = new;
    for line in old.lines().map(str::trim) {
        let rules = AccessRule::parse_list(line).unwrap_or_default();
        let rules = Vec::from_iter(rules.iter().map(ToString::to_string));
        let mut runs = remaining.windows(rules.len().max(1));
        match runs.position(|run| run == rules) {
            Some(index) => {
                merged.extend_from_slice(&remaining[..index]);
                merged.append(&mut comments);
                merged.push(line.to_owned());
                remaining = &remaining[index + rules.len()..];
            }
            None if line.is_empty() && !merged.is_empty() => comments.push(String::new()),
            None => comments.extend(comment_of(line).map(str::to_owned)),
        }
    }
    [merged, comments, remaining.to_vec()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str) -> Vec<String> {
        text.split('|').map(str::to_owned).collect()
    }

    #[test]
    fn comments_and_short_forms_stay_with_their_rules() {
        let old = "# db\nallow tcp to db:1,2 # why\nallow tcp from admin # gone\n# rest\ndeny all";
        let new = lines("allow tcp to db port 1|allow tcp to db port 2|allow udp to x|deny any");
        let expected = "# db|allow tcp to db:1,2 # why|allow udp to x|# gone|# rest|deny all";
        assert_eq!(merge(old, &new), lines(expected));
    }

    #[test]
    fn a_rule_over_two_lines_is_not_widened() {
        let new = lines("allow tcp to db port 1");
        assert_eq!(merge("allow tcp to db\nport 1 # a", &new), lines("# a|allow tcp to db port 1"));
    }
}
