//! The configuration: a TOML file, validated as a whole, with all defaults filled in.
//!
//! The text is parsed into a tree with source positions; the tree is read into typed objects, each
//! validated alone; a [`ObjectValidator`] then validates them against each other. Errors are collected along
//! the way, so one run reports all of them. The API's JSON bodies take the same path.
#![forbid(unsafe_code)]

mod acl;
mod balancing;
pub mod cluster;
mod device;
mod dns;
mod document;
mod dscp;
pub mod encryption;
mod fields;
pub mod filter;
mod health;
mod host;
mod limits;
pub mod mac;
mod mirror;
mod network;
mod outside;
mod overlay;
mod parent;
mod parent_macs;
mod parents;
mod peer;
mod port;
mod reference;
mod remote;
mod report;
mod sa;
mod schema;
pub mod seed;
pub mod service;
mod shape;
pub mod step;
pub mod subnet;
#[cfg(test)]
mod tests;
mod tunnels;
mod underlay;
pub mod units;
mod validator;
mod values;

use std::io::{Error, ErrorKind, Read};
use std::path::Path as FilePath;
use std::sync::Arc;
use std::time::Duration;

use toml::de::DeTable;

pub use acl::{BadRule, Rule, RuleTarget};
pub use cluster::Cluster;
pub use device::{Device, Io, Netns};
pub use dns::Dns;
pub use document::Path;
pub use dscp::Dscp;
pub use encryption::Encryption;
pub use health::{Check, Health};
pub use host::{Host, MEMORY_FLOOR, Workers};
pub use limits::{Limits, Rates};
pub use mirror::Mirror;
pub use validator::{MAX_OBJECTS, ObjectValidator};

pub use balancing::{Affinity, Balance, BalancingPolicy, Idle};
pub use network::{Driver, Network, Reserved};
pub use outside::{OUTSIDE, Outside};
pub use overlay::{Overlay, UnknownNeighbor, overlay_mtu};
pub use parent::{Lan, Parent, Trunk};
pub use peer::{BadFingerprint, Fingerprint, Peer};
pub use port::{Address, BadAddress, Port};
pub use reference::{json_schema, manual_page};

pub use remote::Remote;
pub use report::{Kind, Place, Problem, Report};
pub use sa::{Direction, FIRST_FOREIGN_SPI, Sa};
pub use schema::{NETWORK, PEER, PORT, REMOTE, SERVICE, Schema};

pub use service::Service;
pub use subnet::Subnet;
pub use underlay::{Transport, Underlay};
pub use values::{is_device, is_name};

use document::{Node, Value};
use fields::Fields;
use report::MAX_PROBLEMS;

/// Maximum size of a configuration file.
pub const MAX_FILE_BYTES: usize = 16 << 20;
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
    /// How endpoints reach what is outside.
    pub outside: Outside,
    /// How hosts agree on keys.
    pub encryption: Encryption,
    /// Where this host and others of its cluster find each other.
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
        let name = path.display().to_string();
        let text = read_text(path, SETTLE_TIME).map_err(|error| {
            let advice = "specify a readable file with --config";
            let found = error.to_string();
            Report::whole(&name, Kind::Unreadable, found, "a TOML file in UTF-8", advice)
        })?;
        Self::parse(&text, &name)
    }

    /// Reads a configuration from its text; `file_name` is what messages call it.
    ///
    /// # Errors
    ///
    /// Everything that is wrong with it.
    pub fn parse(text: &str, file_name: &str) -> Result<Self, Report> {
        if text.len() > MAX_FILE_BYTES {
            let (found, expected) = (format!("{} bytes", text.len()), "at most 16 MiB");
            return Err(Report::whole(file_name, Kind::BadValue, found, expected, ""));
        }
        let (root, errors) = DeTable::parse_recoverable(text);
        if !errors.is_empty() {
            let problems = errors.iter().map(syntax_problem).collect();
            return Err(Report::at(file_name, text, problems));
        }
        let root = Node::from_toml(root);
        let mut problems = Vec::new();
        let config = read(&root, &mut problems);
        if problems.is_empty() {
            return Ok(config);
        }
        Err(Report::new(file_name, text, &root, problems))
    }
}

impl Network {
    /// Reads a network as the API is given it: JSON with the keys of `[[network]]`.
    ///
    /// # Errors
    ///
    /// Everything that is wrong with it alone; a [`ObjectValidator`] says whether it fits the others.
    pub fn from_json(json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        object(json, Self::read)
    }
}

impl Port {
    /// Reads an endpoint as the API is given it: JSON with the keys of `[[port]]`.
    ///
    /// # Errors
    ///
    /// Everything that is wrong with it alone; a [`ObjectValidator`] says whether it fits the others.
    pub fn from_json(json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        object(json, Self::read)
    }
}

impl Peer {
    /// Reads a peer as the API is given it: JSON with the keys of `[[peer]]`.
    ///
    /// # Errors
    ///
    /// Everything that is wrong with it alone; a [`ObjectValidator`] says whether it fits the others.
    pub fn from_json(json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        object(json, Self::read)
    }
}

impl Remote {
    /// Reads a remote as the API is given it: JSON with the keys of `[[remote]]`, of which `name` is
    /// needed.
    ///
    /// # Errors
    ///
    /// Everything that is wrong with it alone; a [`ObjectValidator`] says whether it fits the others.
    pub fn from_json(json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        object(json, Self::read_named)
    }
}

impl Service {
    /// Reads a service as the API is given it: JSON with the keys of `[[service]]`.
    ///
    /// # Errors
    ///
    /// Everything that is wrong with it alone; a [`ObjectValidator`] says whether it fits the others.
    pub fn from_json(json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        object(json, Self::read)
    }

    /// Reads a service as it is kept: one of another host also has that, as `host`.
    ///
    /// # Errors
    ///
    /// As [`Service::from_json`].
    pub fn from_stored(mut json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        let host = json.as_object_mut().and_then(|keys| keys.remove("host"));
        let host = host.and_then(|host| host.as_str().map(str::to_owned));
        Ok(Self { host, ..Self::from_json(json)? })
    }

    /// Reads a service as another host says it, whose version may know more keys: they are left out.
    ///
    /// # Errors
    ///
    /// As [`Service::from_json`].
    pub fn from_other(mut json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        schema::SERVICE.leave_known(&mut json);
        for (key, schema) in schema::IN_SERVICE {
            json.get_mut(key).into_iter().for_each(|inner| schema.leave_known(inner));
        }
        Self::from_json(json)
    }
}

fn object<T>(
    json: serde_json::Value,
    read: impl Fn(&Node, Path, &mut Vec<Problem>) -> Option<T>,
) -> Result<T, Vec<Problem>> {
    let mut problems = Vec::new();
    let object = read(&Node::from_json(json), Path::default(), &mut problems);
    object.ok_or(problems)
}

/// The whole text of a file that has been left alone for so long, unless it never is. Whoever writes one has often emptied
/// it first: what is there then must not be taken for all that is wanted.
fn read_text(path: &FilePath, quiet: Duration) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    for _ in 0..MAX_READ_ATTEMPTS {
        bytes.clear();
        let file = std::fs::File::open(path)?;
        // One byte more than is allowed, to see that it is too long.
        let limit = u64::try_from(MAX_FILE_BYTES + 1).unwrap_or(u64::MAX);
        (&file).take(limit).read_to_end(&mut bytes)?;
        let metadata = file.metadata()?;
        // Where there is no such time, or it is yet to come, nobody can tell; and what a pipe has can be read once.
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

fn syntax_problem(error: &toml::de::Error) -> (std::ops::Range<usize>, Problem) {
    let found = error.message().to_owned();
    let problem = Problem::new(Kind::Syntax, Path::default(), found, "valid TOML", "");
    (error.span().unwrap_or(0..0), problem)
}

/// Reads the whole tree; the result counts only if there is no problem.
fn read(root: &Node, problems: &mut Vec<Problem>) -> Config {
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
    let mut census = ObjectValidator::default();
    // In this order, since what comes later names what came before.
    read_tunnels(root, &mut config, &mut census, problems);
    if let Some(encryption) = member(root, "encryption") {
        let (path, underlay) = (Path::default().key("encryption"), config.underlay.as_ref());
        config.encryption = Encryption::read(encryption, path, underlay, problems);
    }
    read_each(root, "network", problems, |node, path, problems| {
        if let Some(network) = Network::read(node, path.clone(), problems) {
            extend(problems, &path, census.add_network(&network));
            config.networks.push(network);
        }
        // If it does not fit, its ports are not told that it is missing.
        census.refuse_network(name_of(node));
    });
    // Before ports, which may not have their addresses.
    read_each(root, "service", problems, |node, path, problems| {
        if let Some(service) = Service::read(node, path.clone(), problems) {
            extend(problems, &path, census.add_service(&service));
            config.services.push(Arc::new(service));
        }
    });
    read_each(root, "port", problems, |node, path, problems| {
        if let Some(port) = Port::read(node, path.clone(), problems) {
            extend(problems, &path, census.add_port(&port));
            config.ports.push(port);
        }
    });
    read_each(root, "remote", problems, |node, path, problems| {
        if let Some(remote) = Remote::read(node, path.clone(), problems) {
            extend(problems, &path, census.add_remote(&remote));
            config.remotes.push(Arc::new(remote));
        }
    });
    config
}

/// Reads what leads to other hosts.
fn read_tunnels(
    root: &Node,
    config: &mut Config,
    census: &mut ObjectValidator,
    problems: &mut Vec<Problem>,
) {
    if let Some(node) = member(root, "underlay") {
        config.underlay = Underlay::read(node, Path::default().key("underlay"), problems);
        match &config.underlay {
            Some(underlay) => census.set_underlay(underlay),
            None => census.refuse_underlay(),
        }
    }
    read_each(root, "peer", problems, |node, path, problems| {
        if let Some(peer) = Peer::read(node, path.clone(), problems) {
            extend(problems, &path, census.add_peer(&peer));
            config.peers.push(peer);
        }
        // If it does not fit, its remotes are not told that it is missing.
        census.refuse_peer(name_of(node));
    });
    read_each(root, "sa", problems, |node, path, problems| {
        if let Some(sa) = Sa::read(node, path.clone(), problems) {
            extend(problems, &path, census.add_sa(&sa));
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

/// What a table calls itself, even if it is wrong.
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
