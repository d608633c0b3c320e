//! Property tests: no input makes the configuration reader panic.

use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
enum Mutation {
    /// Inserts a fragment at a character offset.
    Insert(usize, String),
    /// Removes some characters.
    Remove(usize, usize),
    /// Copies a line to another position.
    Copy(usize, usize),
    /// Replaces the value of a line.
    Value(usize, String),
}

/// Generates the example configuration [`FULL_CONFIG`] with at least one random mutation.
pub(super) fn mutated_config(max_mutations: usize) -> impl Strategy<Value = String> {
    let mutations = prop::collection::vec(mutation(), 1..=max_mutations);
    mutations.prop_map(|mutations| mutations.iter().fold(FULL_CONFIG.to_owned(), mutate))
}

fn mutation() -> impl Strategy<Value = Mutation> {
    let any_offset = || 0..FULL_CONFIG.chars().count();
    let any_line = || 0..FULL_CONFIG.lines().count();
    let fragment = prop_oneof![
        1 => "[\\[\\]{}=\"',.#\n\u{0}é0-9a-z]{1,8}",
        5 => "\\[\\[(network|port|peer|remote)\\]\\]\n|\"\"\"",
    ];
    let literals = ["[]", "[[], {}]", "{ a.b = 1 }", "1979-05-27", "true"].map(str::to_owned);
    let value = prop_oneof![
        1 => any::<i64>().prop_map(|number| number.to_string()),
        1 => any::<f64>().prop_map(|number| number.to_string()),
        3 => "\"([ -~]{0,40}|[0-9a-f:./]{0,24}|[0-9]{1,20}(s|ms|KiB|pps|h1m)?)\"",
        5 => prop::sample::select(literals.to_vec()),
    ];
    prop_oneof![
        (any_offset(), fragment).prop_map(|(position, text)| Mutation::Insert(position, text)),
        (any_offset(), 1_usize..20).prop_map(|(position, count)| Mutation::Remove(position, count)),
        (any_line(), any_line()).prop_map(|(from, to)| Mutation::Copy(from, to)),
        (any_line(), value).prop_map(|(line, value)| Mutation::Value(line, value)),
    ]
}

fn mutate(text: String, mutation: &Mutation) -> String {
    let splice = |position: usize, count: usize, new: &str| {
        let (before, after) = (text.chars().take(position), text.chars().skip(position + count));
        before.chain(new.chars()).chain(after).collect()
    };
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    match mutation {
        Mutation::Insert(position, fragment) => return splice(*position, 0, fragment),
        Mutation::Remove(position, count) => return splice(*position, *count, ""),
        Mutation::Copy(from, to) => {
            let line = lines.get(*from).cloned().unwrap_or_default();
            lines.insert((*to).min(lines.len()), line);
        }
        Mutation::Value(position, value) => {
            let key = lines.get(*position).and_then(|line| line.split_once('='));
            if let Some(key) = key.map(|(key, _)| key.to_owned()) {
                lines[*position] = format!("{key}= {value}");
            }
        }
    }
    lines.join("\n")
}

/// Parses `text`. If it is valid, checks that its objects round-trip through JSON; otherwise, that
/// each error points at a line of the text.
fn parse_and_check(text: &str) -> Result<(), TestCaseError> {
    match Configuration::parse(text, "heddle.toml") {
        Ok(configuration) => {
            for network in &configuration.networks {
                prop_assert_eq!(NetworkConfig::from_json(network.to_json()), Ok(network.clone()));
            }
            for port in &configuration.ports {
                prop_assert_eq!(PortConfig::from_json(port.to_json()), Ok((**port).clone()));
            }
            let config = &configuration;
            for remote in &config.remotes {
                let peer = config.peers.iter().find(|peer| peer.name == remote.peer);
                let network = config.networks.iter().find(|n| n.name == remote.network);
                prop_assert!(peer.is_some() && network.is_some_and(|n| n.overlay.is_some()));
            }
        }
        Err(report) => {
            prop_assert!(!report.problems.is_empty());
            prop_assert!(report.to_string().contains("heddle.toml:"));
            let line_count = text.split('\n').count();
            for position in report.problems.iter().filter_map(|problem| problem.place.as_ref()) {
                prop_assert!((1..=line_count).contains(&position.line));
            }
        }
    }
    Ok(())
}

#[test]
fn networks_and_ports_round_trip_through_json() {
    assert!(parse(FULL_CONFIG).is_ok());
    parse_and_check(FULL_CONFIG).unwrap();
}

proptest! {
    #[test]
    fn mutated_configurations_round_trip_or_get_errors_with_source_positions(text in mutated_config(6)) {
        parse_and_check(&text)?;
    }

    #[test]
    fn arbitrary_text_parses_or_gets_errors_with_source_positions(text: String) {
        parse_and_check(&text)?;
    }

    #[test]
    fn arbitrary_json_is_rejected_without_panic(name: String, number: i64, text: String) {
        let body = json!({
            "name": name, "driver": text, "mtu": number, "subnets": [text, number, null],
            "network": name, "kind": text, "reserved": { text: number },
        });
        prop_assert!(NetworkConfig::from_json(body.clone()).is_err());
        prop_assert!(PortConfig::from_json(body).is_err());
    }
}

#[test]
fn syntax_errors_are_collected_up_to_a_limit() {
    let first_line_and_count = |text: String| {
        let report = parse(&text).unwrap_err();
        (report.problems[0].place.as_ref().unwrap().line, report.problems.len() + report.omitted)
    };
    assert_eq!(first_line_and_count("= =\n".repeat(4 << 20)), (1, 1000));
    let comments = "# a comment\n".repeat(10_000);
    assert_eq!(first_line_and_count(comments.clone() + &"= =\n".repeat(100_000)), (10_001, 1000));
    assert_eq!(first_line_and_count(format!("{comments}a\n{comments}")), (10_001, 1));
}
