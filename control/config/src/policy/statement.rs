//! The grammar of access rules as people write them. A statement with lists, such as
//! `allow tcp to db, cache port 80 443`, stands for one rule per combination.

use std::iter::Peekable;
use std::net::{IpAddr, Ipv6Addr};
use std::ops::RangeInclusive;

use dataplane::wire::protocol;

use super::rule::{AccessRule, BadRule, Direction, PROTOCOLS, RuleError, protocol_word};
use super::subject::Subject;

type Ports = RangeInclusive<u16>;
/// The words of a statement, and its commas.
type Tokens<'t> = Peekable<std::vec::IntoIter<&'t str>>;

const KEYWORDS: [&str; 3] = ["from", "to", "port"];
const COMMA: &str = ",";

/// One or more rules. An empty list matches everything.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Statement {
    verdict: Verdict,
    direction: Option<Direction>,
    protocols: Vec<u8>,
    sources: Vec<Subject>,
    destinations: Vec<Destination>,
    ports: Vec<Ports>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Allow,
    Deny,
    Reject,
}

/// A subject after `to`, with the ports of the form `db:5432`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Destination {
    subject: Subject,
    ports: Vec<Ports>,
}

impl Statement {
    /// Parses at least one statement. A further one begins after a semicolon, or with a line's
    /// verdict.
    pub(super) fn parse_list(text: &str) -> Result<Vec<Self>, RuleError> {
        let statements = split_statements(text);
        if statements.is_empty() {
            return Err(BadRule::Verdict(text.trim().to_owned()).into());
        }
        statements.iter().map(|statement| Self::parse(statement)).collect()
    }

    pub(super) fn parse(text: &str) -> Result<Self, RuleError> {
        let mut tokens = tokenise(text);
        let first = tokens.next().unwrap_or_default();
        let mut statement = Self {
            verdict: verdict(first).ok_or_else(|| BadRule::Verdict(first.to_owned()))?,
            direction: tokens.peek().and_then(|word| Direction::parse(word)),
            protocols: Vec::new(),
            sources: Vec::new(),
            destinations: Vec::new(),
            ports: Vec::new(),
        };
        if statement.direction.is_some() {
            tokens.next();
        }
        if tokens.peek().is_some_and(|word| keyword(word).is_none()) {
            statement.protocols = parse_protocols(&take_list(&mut tokens, COMMA, |_| false)?)?;
        }
        statement.parse_clauses(&mut tokens)?;
        statement.check_ports()?;
        statement.check_domains()?;
        Ok(statement)
    }

    /// Whether it has ports and no protocol, and so stands for TCP and UDP.
    pub(super) fn has_bare_ports(&self) -> bool {
        self.protocols.is_empty() && self.has_ports()
    }

    /// The number of its [rules](Self::rules).
    pub(super) fn rule_count(&self) -> usize {
        let destinations = self.destinations.iter().map(|found| found.ports.len().max(1)).sum();
        let lists = [self.protocols().len(), self.sources.len(), destinations, self.ports.len()];
        lists.into_iter().fold(1, |product, len: usize| product.saturating_mul(len.max(1)))
    }

    pub(super) fn rules(&self) -> Vec<AccessRule> {
        let mut rules = Vec::new();
        for from in each_or_none(&self.sources) {
            for destination in each_or_none(&self.destinations) {
                let own_ports = destination.map(|found| &found.ports).filter(|own| !own.is_empty());
                for ports in each_or_none(own_ports.unwrap_or(&self.ports)) {
                    rules.extend(each_or_none(self.protocols()).map(|protocol| AccessRule {
                        allows: self.verdict == Verdict::Allow,
                        rejects: self.verdict == Verdict::Reject,
                        direction: self.direction,
                        protocol: protocol.copied(),
                        from: from.cloned(),
                        to: destination.map(|found| found.subject.clone()),
                        ports: ports.cloned(),
                    }));
                }
            }
        }
        rules
    }

    fn parse_clauses(&mut self, tokens: &mut Tokens<'_>) -> Result<(), RuleError> {
        let mut seen_keys = Vec::new();
        while let Some(word) = tokens.next() {
            let key = keyword(word).ok_or_else(|| BadRule::Word(word.to_owned()))?;
            if seen_keys.contains(&key) {
                return Err(BadRule::Twice(key).into());
            }
            seen_keys.push(key);
            if key == "port" {
                let words = take_list(tokens, key, is_numeric)?;
                self.ports = words.into_iter().map(parse_ports).collect::<Result<_, _>>()?;
                continue;
            }
            // A plain name needs a comma before it. Otherwise a mistyped `port` would be a name.
            let is_item = |word: &str| word.contains([':', '@', '.']) || is_numeric(word);
            let words = take_list(tokens, key, is_item)?;
            if key == "to" {
                self.destinations = parse_destinations(&words)?;
            } else {
                self.sources = parse_sources(&words)?;
            }
        }
        Ok(())
    }

    fn check_ports(&self) -> Result<(), RuleError> {
        let (with_ports, without_ports): (Vec<_>, Vec<_>) =
            self.destinations.iter().partition(|found| !found.ports.is_empty());
        if !with_ports.is_empty() && !self.ports.is_empty() {
            return Err(BadRule::Twice("port").into());
        }
        if let Some(found) = without_ports.first().filter(|_| !with_ports.is_empty()) {
            let reason = "give each destination a port, or write `port` after the list";
            return Err(RuleError::Subject(found.subject.to_string(), reason));
        }
        let lacks_ports =
            |number: &&u8| !matches!(**number, protocol::TCP | protocol::UDP | protocol::SCTP);
        match self.protocols.iter().find(lacks_ports) {
            Some(number) if self.has_ports() => {
                Err(BadRule::NoPorts(protocol_word(*number)).into())
            }
            _ => Ok(()),
        }
    }

    fn check_domains(&self) -> Result<(), RuleError> {
        let reason = if !self.sources.is_empty() {
            "a domain is a destination of the endpoint that resolves it, so its rule has no `from`"
        } else if self.direction == Some(Direction::In) {
            "a domain is a destination of the endpoint that resolves it, so its rule has no `in`"
        } else {
            return Ok(());
        };
        let destinations = self.destinations.iter().map(|found| &found.subject);
        let mut subjects = self.sources.iter().chain(destinations);
        match subjects.find(|subject| matches!(subject, Subject::Domain(..))) {
            Some(domain) => Err(RuleError::Subject(domain.to_string(), reason)),
            None => Ok(()),
        }
    }

    fn has_ports(&self) -> bool {
        !self.ports.is_empty() || self.destinations.iter().any(|found| !found.ports.is_empty())
    }

    fn protocols(&self) -> &[u8] {
        if self.has_bare_ports() { &[protocol::TCP, protocol::UDP] } else { &self.protocols }
    }
}

/// Whether valid rules have a form that needs cluster protocol 4.
pub(super) fn has_extended_syntax(text: &str) -> bool {
    let is_extended = |words: &String| {
        let has_all =
            words.split_whitespace().nth(1).is_some_and(|word| word.eq_ignore_ascii_case("all"));
        Statement::parse(words).is_ok_and(|statement| {
            has_all
                || statement.verdict == Verdict::Reject
                || statement.direction.is_some()
                || statement.rule_count() > 1
                || statement.destinations.iter().any(|found| !found.ports.is_empty())
        })
    };
    text.lines().any(|line| without_comment(line) != line)
        || split_statements(text).iter().any(is_extended)
}

fn split_statements(text: &str) -> Vec<String> {
    let code = Vec::from_iter(text.lines().map(without_comment)).join("\n");
    let mut statements: Vec<String> = Vec::new();
    for part in code.split(';') {
        for (index, line) in part.trim().lines().enumerate() {
            match statements.last_mut() {
                Some(statement) if index > 0 && continues(statement, line) => {
                    statement.extend([" ", line]);
                }
                _ => statements.push(line.to_owned()),
            }
        }
    }
    statements
}

/// A comment begins with a word's `#`. A label may have one further on.
fn without_comment(line: &str) -> &str {
    let begins_word = |index: &usize| {
        line[..*index].chars().next_back().is_none_or(|last| last.is_whitespace() || last == ';')
    };
    let start = line.match_indices('#').map(|(index, _)| index).find(begins_word);
    &line[..start.unwrap_or(line.len())]
}

fn tokenise(text: &str) -> Tokens<'_> {
    let mut tokens = Vec::new();
    for mut rest in text.split_whitespace() {
        while let Some((item, after)) = rest.split_once(',') {
            // In Docker's syntax, a comma after a label means "and". The subject's error says what
            // to write instead.
            if is_label(item) && !after.is_empty() {
                break;
            }
            tokens.extend([item, COMMA]);
            rest = after;
        }
        tokens.push(rest);
    }
    tokens.retain(|token| !token.is_empty());
    tokens.into_iter().peekable()
}

/// Takes the items after `key`. One for which `is_item` holds needs no comma before it.
fn take_list<'t>(
    tokens: &mut Tokens<'t>,
    key: &'static str,
    is_item: impl Fn(&str) -> bool,
) -> Result<Vec<&'t str>, BadRule> {
    let mut items = vec![tokens.next().ok_or(BadRule::Missing(key))?];
    while let Some(token) = tokens.next_if(|token| *token == COMMA || is_item(token)) {
        let item = if token == COMMA { tokens.next() } else { Some(token) };
        items.push(item.ok_or(BadRule::Missing(COMMA))?);
    }
    Ok(items)
}

/// Whether a line belongs to the statement before it. After `from` or `to`, `reject` is a name.
fn continues(statement: &str, line: &str) -> bool {
    match line.split_whitespace().next().and_then(verdict) {
        Some(Verdict::Allow | Verdict::Deny) => false,
        Some(Verdict::Reject) => statement.split_whitespace().last().and_then(keyword).is_some(),
        None => true,
    }
}

fn verdict(word: &str) -> Option<Verdict> {
    match &*word.to_ascii_lowercase() {
        "allow" => Some(Verdict::Allow),
        "deny" => Some(Verdict::Deny),
        "reject" => Some(Verdict::Reject),
        _ => None,
    }
}

fn keyword(word: &str) -> Option<&'static str> {
    KEYWORDS.into_iter().find(|key| key.eq_ignore_ascii_case(word))
}

fn is_label(word: &str) -> bool {
    word.split_once(':').is_some_and(|(kind, _)| kind.eq_ignore_ascii_case("label"))
}

fn is_numeric(word: &str) -> bool {
    word.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-')
}

fn parse_protocols(words: &[&str]) -> Result<Vec<u8>, BadRule> {
    if let [word] = words
        && ["any", "all"].iter().any(|any| any.eq_ignore_ascii_case(word))
    {
        return Ok(Vec::new());
    }
    let parse = |word: &&str| {
        let named = PROTOCOLS.iter().find(|(name, _)| name.eq_ignore_ascii_case(word));
        let number = named.map(|(_, number)| *number).or_else(|| word.parse().ok());
        number.ok_or_else(|| BadRule::Word((*word).to_owned()))
    };
    words.iter().map(parse).collect()
}

fn parse_ports(word: &str) -> Result<Ports, BadRule> {
    let (first, last) = word.split_once('-').unwrap_or((word, word));
    let range = first.parse().ok().zip(last.parse().ok()).map(|(first, last)| first..=last);
    let range = range.filter(|range| *range.start() > 0 && !range.is_empty());
    range.ok_or_else(|| BadRule::Port(word.to_owned()))
}

fn parse_sources(words: &[&str]) -> Result<Vec<Subject>, RuleError> {
    let without_port = |Destination { subject, ports }| {
        if ports.is_empty() {
            return Ok(subject);
        }
        let reason = "only the responder's port counts, so write it as in `from api port 8080`";
        Err(RuleError::Subject(subject.to_string(), reason))
    };
    parse_destinations(words)?.into_iter().map(without_port).collect()
}

fn parse_destinations(words: &[&str]) -> Result<Vec<Destination>, RuleError> {
    let mut destinations: Vec<Destination> = Vec::new();
    for word in words {
        let destination = match destinations.last_mut() {
            Some(last) if is_numeric(word) && last.ports.is_empty() => {
                return Err(RuleError::Subject((*word).to_owned(), "write `port` before a port"));
            }
            Some(last) if is_numeric(word) => {
                last.ports.push(parse_ports(word)?);
                continue;
            }
            Some(Destination { subject: Subject::Domain(..), .. }) if is_bare_domain(word) => {
                Destination::parse(&format!("domain:{word}"))?
            }
            _ => Destination::parse(word)?,
        };
        destinations.push(destination);
    }
    Ok(destinations)
}

/// Whether a word is like `example.org:443`, and not an address or a subject of another kind.
fn is_bare_domain(word: &str) -> bool {
    let name = word.split([':', '@']).next().unwrap_or_default();
    name.contains('.') && name.contains(char::is_alphabetic)
}

impl Destination {
    fn parse(word: &str) -> Result<Self, RuleError> {
        // Some subjects look as if they had a port, such as `fd00::1:80` and `container:80`.
        let error = match word.parse() {
            Ok(subject) => return Ok(Self { subject, ports: Vec::new() }),
            Err(error) => error,
        };
        if let Some(rule) = rule_for_url(word) {
            return Err(RuleError::Url { url: word.to_owned(), rule });
        }
        let (name, ports) = split_port(word).ok_or(error)?;
        Ok(Self { subject: name.parse()?, ports: vec![parse_ports(ports)?] })
    }
}

/// Splits `NAME:PORT`. An IPv6 address needs brackets.
fn split_port(word: &str) -> Option<(&str, &str)> {
    let (name, port) = word.rsplit_once(':').filter(|(_, port)| is_numeric(port))?;
    if port.is_empty() || name.parse::<Ipv6Addr>().is_ok() {
        return None;
    }
    Some((without_brackets(name), port))
}

fn without_brackets(name: &str) -> &str {
    name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(name)
}

/// The `to` and `port` of a rule for a URL's server.
fn rule_for_url(word: &str) -> Option<String> {
    let (scheme, rest) = word.split_once("://")?;
    let server = rest.split(['/', '?', '#']).next()?.rsplit('@').next()?;
    let default_port = match &*scheme.rsplit(':').next()?.to_ascii_lowercase() {
        "http" | "ws" => "80",
        "https" | "wss" => "443",
        _ => "NUMBER",
    };
    let (name, port) = split_port(server).unwrap_or((without_brackets(server), default_port));
    let is_domain = name.contains('.') && name.parse::<IpAddr>().is_err();
    let kind = if is_domain { "domain:" } else { "" };
    Some(format!("tcp to {kind}{name} port {port}"))
}

/// The items of a list, or one `None` if it is empty.
fn each_or_none<T>(items: &[T]) -> impl Iterator<Item = Option<&T>> {
    items.iter().map(Some).chain(items.is_empty().then_some(None))
}
