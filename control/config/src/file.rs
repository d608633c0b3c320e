//! The configuration file: loads it, parses the TOML and reads all tables into a
//! [`Configuration`].

mod flaws;
mod lan_gateways;
pub(crate) mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Error, ErrorKind, Read};
use std::path::Path as FilePath;
use std::sync::Arc;
use std::time::Duration;

use toml::Spanned;
use toml::de::DeTable;

use self::lan_gateways::UnnamedGateway;
use crate::document::report::{Kind, MAX_PROBLEMS, Problem, Report};
use crate::document::{Fields, Key, Node, Path, Table, Value, keys, table, tables};
use crate::host::cluster::{CLUSTER, Cluster};
use crate::host::outside::{OUTSIDE_TABLE, Outside};
use crate::host::{HOST, HostConfig};
use crate::stored::{self, Retired};
use crate::underlay::encryption::{ENCRYPTION, Encryption};
use crate::underlay::sa::{SA, Sa};
use crate::underlay::{UNDERLAY, Underlay};
use crate::{
    NETWORK, NetworkConfig, ObjectValidator, PEER, PORT, PeerConfig, PortConfig, REMOTE, Remote,
    SERVICE, ServiceConfig,
};

/// Maximum size of a configuration file.
pub const MAX_FILE_BYTES: usize = 16 << 20;
/// Syntax errors are collected only within this many bytes after the first error, which bounds the
/// parsing time.
const SYNTAX_ERROR_WINDOW: usize = 64 << 10;
/// How long a file must have been unmodified before its content is used.
const MIN_FILE_AGE: Duration = Duration::from_millis(20);
/// Maximum number of attempts to read a file that is still being written.
const MAX_READ_ATTEMPTS: usize = 8;

/// A validated configuration: every reference resolves and every default is filled in.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Configuration {
    /// Process-wide settings.
    pub host: HostConfig,
    /// How other hosts reach this one.
    pub underlay: Option<Underlay>,
    /// Egress NAT.
    pub outside: Outside,
    /// Key exchange and rekeying.
    pub encryption: Encryption,
    /// The cluster listen address and manager addresses.
    pub cluster: Cluster,
    /// Static peers, in file order.
    pub peers: Vec<PeerConfig>,
    /// Static SAs, in file order.
    pub sas: Vec<Sa>,
    /// Networks, in file order.
    pub networks: Vec<NetworkConfig>,
    /// Services, in file order.
    pub services: Vec<Arc<ServiceConfig>>,
    /// Local endpoints, in file order.
    pub ports: Vec<Arc<PortConfig>>,
    /// Statically configured endpoints on other hosts, in file order. There may be many, so they
    /// are shared instead of copied.
    pub remotes: Vec<Arc<Remote>>,
    pub(crate) written_keys: WrittenKeys,
}

/// A configuration that is valid, except perhaps for [flaws](crate::flaw).
#[derive(Debug)]
pub struct FlawedFile {
    /// All objects of the file, as they are written.
    pub config: Configuration,
    /// The lines that have a flaw, if there are any.
    pub flaws: Option<Report>,
}

/// The file's text, and the keys that it has even if their values are the defaults. They take no
/// part in a comparison of configurations.
#[derive(Debug, Clone, Default)]
pub(crate) struct WrittenKeys {
    text: Arc<str>,
    /// The tables that are no objects, as they are written.
    settings: serde_json::Value,
    pub(crate) host: BTreeSet<String>,
    /// By the network's name.
    networks: BTreeMap<String, BTreeSet<String>>,
    pub(crate) retired: Retired,
    pub(crate) unnamed_gateways: Vec<UnnamedGateway>,
}

keys! {
    pub(crate) const ROOT: "the top level", with_reserved: &["dns"];
    struct RootKeys for config: Configuration;

    /// Settings of the heddle process.
    host: Table = table(&HOST);
    /// The device and address through which other hosts reach this one. Required for overlay
    /// networks.
    underlay: Table = table(&UNDERLAY);
    /// Egress NAT: how endpoints of non-internal networks reach external hosts.
    outside: Table = table(&OUTSIDE_TABLE);
    /// Statically configured hosts, for use without a cluster.
    peer: Table = tables(&PEER);
    /// Bridge, VLAN and overlay networks.
    network: Table = tables(&NETWORK);
    /// Endpoints on this host.
    port: Table = tables(&PORT);
    /// Statically configured overlay endpoints on other hosts, for use without a cluster.
    remote: Table = tables(&REMOTE);
    /// Load-balanced services, reached at a virtual IP address or by name.
    service: Table = tables(&SERVICE);
    /// Static IPsec security associations (SAs), for peers that do not negotiate keys.
    sa: Table = tables(&SA);
    /// Key exchange and rekeying for encrypted networks.
    encryption: Table = table(&ENCRYPTION);
    /// Cluster listen address and manager addresses.
    cluster: Table = table(&CLUSTER);
}

impl Configuration {
    /// Reads the file at `path`. An error has all mistakes in the file, or the reason why it cannot
    /// be read. The default of `host.memory` fits this host and the calling process's cgroup.
    pub fn load(path: &FilePath) -> Result<Self, Report> {
        Self::load_with_flaws(path)?.refusing_flaws()
    }

    /// Like [`Self::load`], but a file whose only errors are [flaws](crate::flaw) loads.
    pub fn load_with_flaws(path: &FilePath) -> Result<FlawedFile, Report> {
        Self::load_text(&Self::read(path)?, &path.display().to_string())
    }

    /// Reads the text of the file at `path`.
    pub fn read(path: &FilePath) -> Result<String, Report> {
        load_text(path, &path.display().to_string())
    }

    /// Like [`Self::load_with_flaws`], for a text that has been read already.
    pub fn load_text(text: &str, file_name: &str) -> Result<FlawedFile, Report> {
        let mut file = Self::parse_with_flaws(text, file_name)?;
        if !file.config.written_keys.host.contains("memory")
            && let Some(limit) = base::memory_limits::lowest()
        {
            file.config.host.fit_default_memory(limit);
        }
        Ok(file)
    }

    /// Reads only `[host]` from the file at `path`, whose other tables may still be incomplete.
    pub fn load_host(path: &FilePath) -> Result<HostConfig, Report> {
        let name = path.display().to_string();
        let text = load_text(path, &name)?;
        let (root, _) = parse_document(&text, &name)?;
        let mut problems = Vec::new();
        let read = |fields: &mut Fields<'_>| fields.table(RootKeys::host, HostConfig::read);
        let host = Fields::read(&root, Path::default(), &ROOT, &mut problems, read);
        if problems.is_empty() {
            return Ok(host.flatten().unwrap_or_default());
        }
        Err(locate_problems(&root, &text, &name, problems))
    }

    /// Parses a configuration. `file_name` is used in error messages.
    pub fn parse(text: &str, file_name: &str) -> Result<Self, Report> {
        Self::parse_with_flaws(text, file_name)?.refusing_flaws()
    }

    /// Like [`Self::parse`], but a text whose only errors are [flaws](crate::flaw) is accepted.
    pub fn parse_with_flaws(text: &str, file_name: &str) -> Result<FlawedFile, Report> {
        let (root, retired) = parse_document(text, file_name)?;
        let report = |problems| locate_problems(&root, text, file_name, problems);
        let mut problems = Vec::new();
        let mut config = read_config(&root, &mut problems);
        if !problems.is_empty() {
            return Err(report(problems));
        }
        let unnamed_gateways = lan_gateways::remove_unnamed(&mut config, &root);
        config.written_keys =
            WrittenKeys { text: text.into(), retired, unnamed_gateways, ..WrittenKeys::of(&root) };
        let flaws = Some(flaws::find(&config, &root)).filter(|flaws| !flaws.is_empty()).map(report);
        Ok(FlawedFile { config, flaws })
    }

    /// The text that was parsed.
    pub fn text(&self) -> &str {
        &self.written_keys.text
    }

    /// Whether the table of a network has `key`, even if its value is the default.
    pub fn network_has_key(&self, network: &str, key: &str) -> bool {
        self.written_keys.networks.get(network).is_some_and(|keys| keys.contains(key))
    }
}

impl FlawedFile {
    /// The configuration, if it has no flaw.
    pub fn refusing_flaws(self) -> Result<Configuration, Report> {
        self.flaws.map_or(Ok(self.config), Err)
    }
}

impl WrittenKeys {
    fn of(root: &Node) -> Self {
        let networks = table_list(root, "network", &mut Vec::new()).iter();
        Self {
            settings: settings::written_in(root),
            host: root.get("host").map(keys_of).unwrap_or_default(),
            networks: networks.map(|table| (name_of(table).to_owned(), keys_of(table))).collect(),
            ..Self::default()
        }
    }
}

impl Eq for WrittenKeys {}

impl PartialEq for WrittenKeys {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

fn load_text(path: &FilePath, file_name: &str) -> Result<String, Report> {
    read_text(path, MIN_FILE_AGE).map_err(|error| {
        let advice = "specify a readable file with --config";
        let found = error.to_string();
        Report::whole(file_name, Kind::Unreadable, found, "a TOML file in UTF-8", advice)
    })
}

fn parse_document(text: &str, file_name: &str) -> Result<(Node, Retired), Report> {
    if text.len() > MAX_FILE_BYTES {
        let found = format!("{} bytes", text.len());
        let expected = "at most 16 MiB";
        return Err(Report::whole(file_name, Kind::BadValue, found, expected, ""));
    }
    let mut root = parse_toml(text).map(Node::from_toml).map_err(|errors| {
        let problems = errors.iter().take(MAX_PROBLEMS).map(syntax_problem);
        Report::at(file_name, text, problems.collect())
    })?;
    let retired = stored::migrate(&mut root, text);
    Ok((root, retired))
}

fn locate_problems(root: &Node, text: &str, file_name: &str, problems: Vec<Problem>) -> Report {
    let locate = |problem: Problem| (root.locate(&problem.key, problem.at_key), problem);
    Report::at(file_name, text, problems.into_iter().map(locate).collect())
}

fn keys_of(table: &Node) -> BTreeSet<String> {
    let Value::Table(entries) = &table.value else { return BTreeSet::new() };
    entries.iter().map(|entry| entry.key.clone()).collect()
}

/// Reads a file once it has been unmodified for `settle_time`, or after `MAX_READ_ATTEMPTS`.
/// Editors often truncate a file before writing it, and a partial file must not be applied.
pub(crate) fn read_text(path: &FilePath, settle_time: Duration) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    for _ in 0..MAX_READ_ATTEMPTS {
        bytes.clear();
        let file = std::fs::File::open(path)?;
        // Read one byte beyond the limit, to detect an oversized file.
        let max_bytes = u64::try_from(MAX_FILE_BYTES + 1).unwrap_or(u64::MAX);
        (&file).take(max_bytes).read_to_end(&mut bytes)?;
        let metadata = file.metadata()?;
        // Don't wait if the modification time is missing or in the future, or for a pipe.
        let file_age = metadata.modified().ok().filter(|_| metadata.is_file());
        let file_age = file_age.and_then(|time| time.elapsed().ok());
        match file_age.and_then(|age| settle_time.checked_sub(age)) {
            Some(remaining) => std::thread::sleep(remaining),
            None => break,
        }
    }
    if bytes.len() > MAX_FILE_BYTES {
        return Err(Error::new(ErrorKind::FileTooLarge, "the file is larger than 16 MiB"));
    }
    if bytes.is_empty() {
        let message = "an empty file (a failed write?); for an empty configuration, add a comment";
        return Err(Error::new(ErrorKind::UnexpectedEof, message));
    }
    String::from_utf8(bytes).map_err(|error| {
        let offset = error.utf8_error().valid_up_to();
        Error::new(ErrorKind::InvalidData, format!("a byte that is not UTF-8 at offset {offset}"))
    })
}

/// Parses the document, or returns its syntax errors up to `SYNTAX_ERROR_WINDOW` bytes after the
/// first. The parser's cost grows with the number of errors and with the length of the text.
fn parse_toml(text: &str) -> Result<Spanned<DeTable<'_>>, Vec<toml::de::Error>> {
    let errors_in_prefix = |end: usize| {
        let text_prefix = &text[..text.floor_char_boundary(end)];
        let mut errors = DeTable::parse_recoverable(text_prefix).1;
        // Truncating the text causes spurious errors near its end.
        let is_before_cut = |error: &toml::de::Error| {
            error.span().is_some_and(|span| span.end + 1024 < text_prefix.len())
        };
        errors.retain(|error| text_prefix.len() == text.len() || is_before_cut(error));
        errors
    };
    if text.len() > SYNTAX_ERROR_WINDOW {
        let errors = errors_in_prefix(SYNTAX_ERROR_WINDOW);
        if errors.len() >= MAX_PROBLEMS {
            return Err(errors);
        }
    }
    DeTable::parse(text).map_err(|first_error| {
        let errors =
            errors_in_prefix(first_error.span().map_or(0, |span| span.end) + SYNTAX_ERROR_WINDOW);
        if errors.is_empty() { vec![first_error] } else { errors }
    })
}

fn syntax_problem(error: &toml::de::Error) -> (std::ops::Range<usize>, Problem) {
    let found = error.message().to_owned();
    let problem = Problem::new(Kind::Syntax, Path::default(), found, "valid TOML", "");
    (error.span().unwrap_or(0..0), problem)
}

/// Reads a whole configuration from its parsed document. The result is valid only if nothing was
/// added to `problems`.
pub(crate) fn read_config(root: &Node, problems: &mut Vec<Problem>) -> Configuration {
    let settings = Fields::read(root, Path::default(), &ROOT, problems, |fields| {
        let underlay = fields.table(RootKeys::underlay, Underlay::read).flatten();
        let read_encryption = |fields: &mut Fields<'_>| Encryption::read(fields, underlay.as_ref());
        Configuration {
            host: fields.table(RootKeys::host, HostConfig::read).unwrap_or_default(),
            outside: fields.table(RootKeys::outside, Outside::read).unwrap_or_default(),
            cluster: fields.table(RootKeys::cluster, Cluster::read).unwrap_or_default(),
            encryption: fields.table(RootKeys::encryption, read_encryption).unwrap_or_default(),
            underlay,
            ..Configuration::default()
        }
    });
    let mut config = settings.unwrap_or_default();
    let mut reader = ObjectReader { root, problems, validator: ObjectValidator::default() };
    match &config.underlay {
        Some(underlay) => reader.validator.set_underlay(underlay),
        // An invalid `[underlay]` table is recorded as present, so that it is not also reported as
        // missing.
        None if root.get("underlay").is_some() => reader.validator.tunnels.set_underlay(None),
        None => {}
    }
    // The order matters: each kind of object may refer to the kinds read before it. Services
    // precede ports, which must not use VIPs.
    config.peers = reader.read_all(RootKeys::peer, PeerConfig::read, ObjectValidator::add_peer);
    reader.table_names(RootKeys::peer).for_each(|name| reader.validator.tunnels.declare_peer(name));
    config.sas = reader.read_all(RootKeys::sa, Sa::read, ObjectValidator::add_sa);
    config.networks =
        reader.read_all(RootKeys::network, NetworkConfig::read, ObjectValidator::add_network);
    reader.table_names(RootKeys::network).for_each(|name| reader.validator.declare_network(name));
    config.services =
        reader.read_all(RootKeys::service, ServiceConfig::read, ObjectValidator::add_service);
    config.ports = reader.read_all(RootKeys::port, PortConfig::read, ObjectValidator::add_port);
    config.remotes = reader.read_all(RootKeys::remote, Remote::read, ObjectValidator::add_remote);
    config
}

/// Reads the file's lists of objects, and validates each object against the earlier ones.
struct ObjectReader<'a> {
    root: &'a Node,
    problems: &'a mut Vec<Problem>,
    validator: ObjectValidator,
}

impl<'a> ObjectReader<'a> {
    /// Reads the tables under `[[key]]`, and stops after `MAX_PROBLEMS` errors.
    fn read_all<T, Stored: From<T>>(
        &mut self,
        key: Key<Table>,
        read: fn(&mut Fields<'_>) -> Option<T>,
        validate: fn(&mut ObjectValidator, &T) -> Result<(), Vec<Problem>>,
    ) -> Vec<Stored> {
        let mut objects = Vec::new();
        let Some(schema) = key.spec.shape.table_schema() else { return objects };
        for (index, node) in table_list(self.root, key.spec.name, self.problems).iter().enumerate()
        {
            if self.problems.len() >= MAX_PROBLEMS {
                break;
            }
            let path = Path::default().key(key.spec.name).index(index);
            let object = Fields::read(node, path.clone(), schema, self.problems, read);
            let Some(object) = object.flatten() else { continue };
            let conflicts = validate(&mut self.validator, &object).err().unwrap_or_default();
            self.problems.extend(conflicts.into_iter().map(|problem| problem.under(&path)));
            objects.push(object.into());
        }
        objects
    }

    /// The names of all tables under `[[key]]`, including the invalid ones.
    fn table_names(&self, key: Key<Table>) -> impl Iterator<Item = &'a str> + use<'a> {
        table_list(self.root, key.spec.name, &mut Vec::new()).iter().map(name_of)
    }
}

/// The value of a table's `name` key, without validation; empty if it is missing.
fn name_of(node: &Node) -> &str {
    node.get("name").and_then(Node::as_str).unwrap_or_default()
}

fn table_list<'n>(root: &'n Node, key: &str, problems: &mut Vec<Problem>) -> &'n [Node] {
    let Some(node) = root.get(key) else { return &[] };
    let Value::List(items) = &node.value else {
        let path = Path::default().key(key);
        let advice = format!("write [[{key}]]");
        let found = node.type_name();
        problems.push(Problem::new(Kind::WrongType, path, found, "a list of tables", advice));
        return &[];
    };
    items
}
