//! The configuration file: loads it, parses the TOML and reads all tables into a [`Config`].

use std::io::{Error, ErrorKind, Read};
use std::path::Path as FilePath;
use std::sync::Arc;
use std::time::Duration;

use toml::Spanned;
use toml::de::DeTable;

use crate::document::fields::Fields;
use crate::document::report::{Kind, MAX_PROBLEMS, Problem, Report};
use crate::document::{Node, Path, Value};
use crate::host::Host;
use crate::host::cluster::Cluster;
use crate::host::outside::Outside;
use crate::network::Network;
use crate::network::routing::{Routing, Routings};
use crate::port::Port;
use crate::port::remote::Remote;
use crate::schema;
use crate::service::Service;
use crate::underlay::Underlay;
use crate::underlay::encryption::Encryption;
use crate::underlay::peer::Peer;
use crate::underlay::sa::Sa;
use crate::validator::ObjectValidator;

/// Maximum size of a configuration file.
pub const MAX_FILE_BYTES: usize = 16 << 20;
/// Bytes of text in which syntax errors are collected.
const ERROR_WINDOW: usize = 64 << 10;
/// How long a file must have been unmodified before its content is used.
const SETTLE_TIME: Duration = Duration::from_millis(20);
/// How many times a file that keeps changing is read.
const MAX_READ_ATTEMPTS: usize = 8;

/// A checked configuration: every reference resolves and every default is filled in.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Config {
    /// The process's own settings.
    pub host: Host,
    /// How other hosts reach this one.
    pub underlay: Option<Underlay>,
    /// Egress NAT.
    pub outside: Outside,
    /// Key exchange and rekeying.
    pub encryption: Encryption,
    /// The cluster listen address and manager addresses.
    pub cluster: Cluster,
    /// In the order of the file.
    pub peers: Vec<Peer>,
    /// In the order of the file.
    pub sas: Vec<Sa>,
    /// In the order of the file.
    pub networks: Vec<Network>,
    /// In the order of the file.
    pub services: Vec<Arc<Service>>,
    /// In the order of the file.
    pub ports: Vec<Port>,
    /// In the order of the file. There may be many, and plans share them.
    pub remotes: Vec<Arc<Remote>>,
}

impl Config {
    /// Reads the file at `path`.
    ///
    /// # Errors
    ///
    /// Everything that is wrong with it, or why it can't be read.
    pub fn load(path: &FilePath) -> Result<Self, Report> {
        Self::load_with_routing(path).map(|(config, _)| config)
    }

    /// The same, with the keys of its networks that a [`Network`] has no field for.
    ///
    /// # Errors
    ///
    /// As [`Config::load`].
    pub fn load_with_routing(path: &FilePath) -> Result<(Self, Routings), Report> {
        let name = path.display().to_string();
        let text = read_text(path, SETTLE_TIME).map_err(|error| {
            let advice = "specify a readable file with --config";
            let found = error.to_string();
            Report::whole(&name, Kind::Unreadable, found, "a TOML file in UTF-8", advice)
        })?;
        Self::parse_with_routing(&text, &name)
    }

    /// Reads a configuration from its text; `file_name` is what messages call it.
    ///
    /// # Errors
    ///
    /// Everything that is wrong with it.
    pub fn parse(text: &str, file_name: &str) -> Result<Self, Report> {
        Self::parse_with_routing(text, file_name).map(|(config, _)| config)
    }

    fn parse_with_routing(text: &str, file_name: &str) -> Result<(Self, Routings), Report> {
        if text.len() > MAX_FILE_BYTES {
            let (found, expected) = (format!("{} bytes", text.len()), "at most 16 MiB");
            return Err(Report::whole(file_name, Kind::BadValue, found, expected, ""));
        }
        let root = parse_toml(text).map_err(|errors| {
            Report::at(
                file_name,
                text,
                errors.iter().take(MAX_PROBLEMS).map(syntax_problem).collect(),
            )
        })?;
        let root = Node::from_toml(root);
        let mut problems = Vec::new();
        let config = read(&root, &mut problems);
        if problems.is_empty() {
            let networks = objects(&root, "network", &mut problems).into_iter();
            let routings = networks.map(|(_, node)| (name_of(node).to_owned(), Routing::of(node)));
            return Ok((config, routings.filter(|(_, own)| *own != Routing::DEFAULT).collect()));
        }
        Err(Report::new(file_name, text, &root, problems))
    }
}

/// Reads a file once it has been unmodified for `quiet`, or after `MAX_READ_ATTEMPTS`. Editors often
/// truncate a file before writing it, and a partial file must not be applied.
pub(crate) fn read_text(path: &FilePath, quiet: Duration) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    for _ in 0..MAX_READ_ATTEMPTS {
        bytes.clear();
        let file = std::fs::File::open(path)?;
        // One byte more than is allowed, to see that it is too long.
        let limit = u64::try_from(MAX_FILE_BYTES + 1).unwrap_or(u64::MAX);
        (&file).take(limit).read_to_end(&mut bytes)?;
        let metadata = file.metadata()?;
        // Don't wait if the modification time is missing or in the future, or for a pipe.
        let written = metadata.modified().ok().filter(|_| metadata.is_file());
        let written = written.and_then(|time| time.elapsed().ok());
        match written.and_then(|ago| quiet.checked_sub(ago)) {
            Some(rest) => std::thread::sleep(rest),
            None => break,
        }
    }
    if bytes.len() > MAX_FILE_BYTES {
        return Err(Error::new(ErrorKind::FileTooLarge, "the file is larger than 16 MiB"));
    }
    if bytes.is_empty() {
        let text = "an empty file (a failed write?); for an empty configuration, add a comment";
        return Err(Error::new(ErrorKind::UnexpectedEof, text));
    }
    String::from_utf8(bytes).map_err(|error| {
        let at = error.utf8_error().valid_up_to();
        Error::new(ErrorKind::InvalidData, format!("a byte that is not UTF-8 at offset {at}"))
    })
}

/// The document, or its syntax errors up to `ERROR_WINDOW` bytes behind the first. The parser's cost grows
/// with the errors that it collects, and with the text that it splits into tokens.
fn parse_toml(text: &str) -> Result<Spanned<DeTable<'_>>, Vec<toml::de::Error>> {
    let errors_until = |end: usize| {
        let start = &text[..text.floor_char_boundary(end)];
        let mut errors = DeTable::parse_recoverable(start).1;
        // The cut causes errors of its own.
        let is_real = |error: &toml::de::Error| {
            error.span().is_some_and(|span| span.end + 1024 < start.len())
        };
        errors.retain(|error| start.len() == text.len() || is_real(error));
        errors
    };
    if text.len() > ERROR_WINDOW {
        let errors = errors_until(ERROR_WINDOW);
        if errors.len() >= MAX_PROBLEMS {
            return Err(errors);
        }
    }
    DeTable::parse(text).map_err(|first| {
        let errors = errors_until(first.span().map_or(0, |span| span.end) + ERROR_WINDOW);
        if errors.is_empty() { vec![first] } else { errors }
    })
}

fn syntax_problem(error: &toml::de::Error) -> (std::ops::Range<usize>, Problem) {
    let found = error.message().to_owned();
    let problem = Problem::new(Kind::Syntax, Path::default(), found, "valid TOML", "");
    (error.span().unwrap_or(0..0), problem)
}

/// Reads the whole tree; the result counts only if there is no problem.
pub(crate) fn read(root: &Node, problems: &mut Vec<Problem>) -> Config {
    // Checks the root's keys; what they hold is read below.
    Fields::open(root, Path::default(), &schema::ROOT, problems);
    let mut config = Config::default();
    if let Some(host) = member(root, "host") {
        config.host = Host::read(host, Path::default().key("host"), problems);
    }
    if let Some(outside) = member(root, "outside") {
        config.outside = Outside::read(outside, Path::default().key("outside"), problems);
    }
    if let Some(cluster) = member(root, "cluster") {
        config.cluster = Cluster::read(cluster, Path::default().key("cluster"), problems);
    }
    let mut validator = ObjectValidator::default();
    // Later objects refer to earlier ones.
    read_tunnels(root, &mut config, &mut validator, problems);
    if let Some(encryption) = member(root, "encryption") {
        let (path, underlay) = (Path::default().key("encryption"), config.underlay.as_ref());
        config.encryption = Encryption::read(encryption, path, underlay, problems);
    }
    read_each(root, "network", problems, |node, path, problems| {
        if let Some(network) = Network::read(node, path.clone(), problems) {
            extend(problems, &path, validator.add_network(&network));
            config.networks.push(network);
        }
        // An invalid network must not cause more errors for its ports.
        validator.refuse_network(name_of(node));
    });
    // Before ports, which may not have their addresses.
    read_each(root, "service", problems, |node, path, problems| {
        if let Some(service) = Service::read(node, path.clone(), problems) {
            extend(problems, &path, validator.add_service(&service));
            config.services.push(Arc::new(service));
        }
    });
    read_each(root, "port", problems, |node, path, problems| {
        if let Some(port) = Port::read(node, path.clone(), problems) {
            extend(problems, &path, validator.add_port(&port));
            config.ports.push(port);
        }
    });
    read_each(root, "remote", problems, |node, path, problems| {
        if let Some(remote) = Remote::read(node, path.clone(), problems) {
            extend(problems, &path, validator.add_remote(&remote));
            config.remotes.push(Arc::new(remote));
        }
    });
    config
}

/// Reads the underlay, peers and static SAs.
fn read_tunnels(
    root: &Node,
    config: &mut Config,
    validator: &mut ObjectValidator,
    problems: &mut Vec<Problem>,
) {
    if let Some(node) = member(root, "underlay") {
        config.underlay = Underlay::read(node, Path::default().key("underlay"), problems);
        match &config.underlay {
            Some(underlay) => validator.set_underlay(underlay),
            None => validator.refuse_underlay(),
        }
    }
    read_each(root, "peer", problems, |node, path, problems| {
        if let Some(peer) = Peer::read(node, path.clone(), problems) {
            extend(problems, &path, validator.add_peer(&peer));
            config.peers.push(peer);
        }
        // An invalid peer must not cause more errors for its remotes.
        validator.refuse_peer(name_of(node));
    });
    read_each(root, "sa", problems, |node, path, problems| {
        if let Some(sa) = Sa::read(node, path.clone(), problems) {
            extend(problems, &path, validator.add_sa(&sa));
            config.sas.push(sa);
        }
    });
}

/// Reads the tables under `[[key]]`, for as long as there are not too many problems.
fn read_each(
    root: &Node,
    key: &str,
    problems: &mut Vec<Problem>,
    mut read: impl FnMut(&Node, Path, &mut Vec<Problem>),
) {
    for (path, node) in objects(root, key, problems) {
        if problems.len() >= MAX_PROBLEMS {
            return;
        }
        read(node, path, problems);
    }
}

fn extend(problems: &mut Vec<Problem>, path: &Path, fits: Result<(), Vec<Problem>>) {
    let more = fits.err().unwrap_or_default();
    problems.extend(more.into_iter().map(|problem| problem.under(path)));
}

fn member<'n>(node: &'n Node, key: &str) -> Option<&'n Node> {
    let Value::Table(entries) = &node.value else { return None };
    entries.iter().find(|entry| entry.key == key).map(|entry| &entry.node)
}

/// A table's `name`, even if it is invalid.
fn name_of(node: &Node) -> &str {
    match member(node, "name").map(|node| &node.value) {
        Some(Value::Text(name)) => name,
        _ => "",
    }
}

/// The tables under `[[key]]`.
fn objects<'n>(root: &'n Node, key: &str, problems: &mut Vec<Problem>) -> Vec<(Path, &'n Node)> {
    let path = Path::default().key(key);
    let Some(node) = member(root, key) else { return Vec::new() };
    match &node.value {
        Value::List(items) => items.iter().enumerate().map(|(i, n)| (path.index(i), n)).collect(),
        _ => {
            let (expected, advice) = ("a list of tables", format!("write [[{key}]]"));
            problems.push(Problem::new(Kind::WrongType, path, node.kind(), expected, advice));
            Vec::new()
        }
    }
}
