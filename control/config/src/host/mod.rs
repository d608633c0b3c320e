//! The `[host]` table: process-wide settings.

pub(crate) mod cluster;
pub(crate) mod outside;
pub(crate) mod seed;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use crate::document::fields::Fields;
use crate::document::report::Problem;
use crate::document::values::{self, Mismatch};
use crate::document::{Node, Path, Value};
use crate::schema;
use crate::units::Size;

/// Less memory than this does not hold the smallest arena and its tables.
pub const MEMORY_FLOOR: Size = Size(64 << 20);
/// A [`WorkerId`](dataplane::ids::WorkerId) has eight bits.
const MAX_WORKERS: usize = 255;

/// The process's own settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    /// What other hosts call this one; `None` is the kernel's host name.
    pub name: Option<String>,
    /// How many workers there are, and where.
    pub workers: Workers,
    /// The directory of what must survive a restart.
    pub state: PathBuf,
    /// The API's Unix socket.
    pub api: PathBuf,
    /// Users who may look at what there is, by the API.
    pub viewers: Vec<String>,
    /// Where Prometheus finds metrics; `None` is nowhere.
    pub metrics: Option<SocketAddr>,
    /// The budget for packet arenas and tables.
    pub memory: Size,
    /// The name of heddle's own namespace, where it keeps its ends of veths.
    pub netns: String,
    /// The socket by which Docker Engine finds it as a network driver; `None` is for none.
    pub docker: Option<PathBuf>,
    /// The socket of a Docker Engine that manages a swarm, whose services heddle serves; `None` is for none.
    pub swarm: Option<PathBuf>,
    /// Whether heddle installs its plug-in in that engine, and forms its cluster from the swarm.
    pub swarm_setup: bool,
    /// Whether the kernel forwards established flows.
    pub offload: Offload,
    /// Whether ESP uses AWS-LC also where another implementation is faster.
    pub requires_aws_lc: bool,
    /// Whether new veth endpoints send TCP in GSO packets above 64 KiB.
    pub big_tcp: bool,
}

/// Whether flows are offloaded to the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Offload {
    /// Wherever the kernel and the ports allow it.
    #[default]
    Auto,
    /// Workers forward every packet.
    Off,
}

const CRYPTO: &[(&str, bool)] = &[("auto", false), ("aws-lc", true)];
const OFFLOADS: &[(&str, Offload)] = &[("auto", Offload::Auto), ("off", Offload::Off)];

/// The cores that workers are pinned to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Workers {
    /// heddle chooses, from the cores that it may use.
    Auto,
    /// One worker on each of these.
    Cores(Vec<usize>),
}

impl Default for Host {
    fn default() -> Self {
        Self {
            name: None,
            workers: Workers::Auto,
            state: PathBuf::from("/var/lib/heddle"),
            api: PathBuf::from("/run/heddle/heddle.sock"),
            viewers: Vec::new(),
            metrics: Some((Ipv4Addr::LOCALHOST, 9477).into()),
            memory: Size(512 << 20),
            netns: "heddle".to_owned(),
            docker: None,
            swarm: None,
            swarm_setup: false,
            offload: Offload::Auto,
            requires_aws_lc: false,
            big_tcp: false,
        }
    }
}

impl Host {
    /// Reads the table; what is not there or wrong keeps its default.
    pub(crate) fn read(node: &Node, path: Path, problems: &mut Vec<Problem>) -> Self {
        let default = Self::default();
        let Some(mut fields) = Fields::open(node, path, &schema::HOST, problems) else {
            return default;
        };
        let swarm_setup = fields.optional("swarm_setup", values::boolean).unwrap_or(false);
        if swarm_setup && !fields.has("swarm") {
            fields.refuse("swarm_setup", "without `swarm`", "with `swarm`, the engine's socket");
        }
        Self {
            name: fields.optional("name", values::name),
            workers: fields.optional("workers", workers).unwrap_or(default.workers),
            state: fields.optional("state", values::path).unwrap_or(default.state),
            api: fields.optional("api", values::path).unwrap_or(default.api),
            viewers: fields
                .list("viewers", values::name)
                .into_iter()
                .map(|(_, name)| name)
                .collect(),
            metrics: fields.optional("metrics", metrics).unwrap_or(default.metrics),
            memory: fields.optional("memory", memory).unwrap_or(default.memory),
            netns: fields.optional("netns", values::name).unwrap_or(default.netns),
            docker: fields.optional("docker", values::path),
            swarm: fields.optional("swarm", values::path),
            swarm_setup,
            offload: fields.optional("offload", values::choice(OFFLOADS)).unwrap_or_default(),
            requires_aws_lc: fields.optional("crypto", values::choice(CRYPTO)).unwrap_or(false),
            big_tcp: fields.optional("big_tcp", values::boolean).unwrap_or(false),
        }
    }
}

fn metrics(node: &Node) -> Result<Option<SocketAddr>, Mismatch> {
    let expected = "an address with a port such as \"127.0.0.1:9477\", or \"off\"";
    match &node.value {
        Value::Text(text) if text == "off" => Ok(None),
        _ => match values::parsed::<SocketAddr>(expected)(node)? {
            address if address.port() == 0 => {
                Err(Mismatch::value(expected, "specify a non-zero port"))
            }
            address => Ok(Some(address)),
        },
    }
}

fn memory(node: &Node) -> Result<Size, Mismatch> {
    let size: Size = values::parsed("a size such as \"512MiB\"")(node)?;
    if size < MEMORY_FLOOR {
        return Err(Mismatch::value(format!("at least {MEMORY_FLOOR}"), "give heddle more memory"));
    }
    Ok(size)
}

fn workers(node: &Node) -> Result<Workers, Mismatch> {
    let expected = "\"auto\" or a list of different cores such as [2, 3]";
    let bad = |advice: &str| Mismatch::value(expected, advice);
    match &node.value {
        Value::Text(text) if text == "auto" => Ok(Workers::Auto),
        Value::Text(_) => Err(bad("")),
        Value::List(items) if items.is_empty() => Err(bad("list at least one core")),
        Value::List(items) if items.len() > MAX_WORKERS => {
            Err(bad("at most 255 workers are supported"))
        }
        Value::List(items) => {
            let mut cores = Vec::with_capacity(items.len());
            for item in items {
                let core = core(item).ok_or_else(|| bad("a core is a number from 0 to 65535"))?;
                if cores.contains(&core) {
                    return Err(bad(&format!("list core {core} only once")));
                }
                cores.push(core);
            }
            Ok(Workers::Cores(cores))
        }
        _ => Err(Mismatch::kind(expected)),
    }
}

fn core(node: &Node) -> Option<usize> {
    match node.value {
        Value::Integer(Some(value), _) => u16::try_from(value).ok().map(usize::from),
        _ => None,
    }
}
