//! A network: a `[[network]]` table or an API body with the same keys.

pub(crate) mod acl;
pub(crate) mod dns;
pub(crate) mod driver;
pub(crate) mod mac;
pub(crate) mod overlay;
pub(crate) mod parent;
pub(crate) mod routing;
pub(crate) mod subnet;

use std::collections::HashSet;
use std::net::IpAddr;

use dataplane::ids::Mtu;
use ipnet::IpNet;

use self::acl::Rule;
use self::dns::Dns;
use self::driver::Driver;
use self::overlay::Overlay;
use self::parent::{Parent, ParentKind};
use self::subnet::{Subnet, overlap};
use crate::document::fields::Fields;
use crate::document::report::{Kind, Problem};
use crate::document::values::{self, Mismatch};
use crate::document::{Node, Path};
use crate::schema;
use crate::units::Interval;

/// IPv6 is not sent over links of less (RFC 8200, 5).
const IPV6_MTU: u16 = 1280;
/// What is expected where no driver is named.
const DRIVERS: &str = "driver = \"bridge\", \"vlan\" or \"overlay\"";
/// Maximum number of subnets in a network.
const MAX_SUBNETS: usize = 16;
/// Upper bound of `mac_limit`, the number of learned addresses per port.
const MAX_MAC_LIMIT: u32 = 1_000_000;
/// The range of IEEE 802.1Q-2018, 8.8.3, whose lower end is 10 s, with a lower end for tests.
const AGEING: std::ops::RangeInclusive<Interval> =
    Interval::from_secs(1)..=Interval::from_secs(1_000_000);

/// A network with all its defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    /// Unique among networks.
    pub name: String,
    /// What carries its frames.
    pub driver: Driver,
    /// What it is plugged into; `None` is a network of this host alone.
    pub parent: Option<Parent>,
    /// What it has as an overlay; `None` for every other driver.
    pub overlay: Option<Overlay>,
    /// Its subnets, none overlapping another; without any it is a plain segment.
    pub subnets: Vec<Subnet>,
    /// Addresses that nobody is given.
    pub reserved: Vec<Reserved>,
    /// No way out: endpoints get no default route.
    pub internal: bool,
    /// Endpoints reach the gateway, not each other.
    pub isolated: bool,
    /// Endpoints may send only from their own MAC and IP addresses.
    pub anti_spoof: bool,
    /// Of every endpoint's device. That of an overlay which derives it is Ethernet's until the
    /// network is planned.
    pub mtu: Mtu,
    /// How long a learned address that is not heard is kept.
    pub ageing: Interval,
    /// Learned addresses that one port may have.
    pub mac_limit: u32,
    /// Whether multicast reaches only those who have asked for it.
    pub multicast_snooping: bool,
    /// How names are resolved.
    pub dns: Dns,
    /// Who may talk with its endpoints, where their own rules say nothing; `None` for everybody.
    pub acl: Option<Vec<Rule>>,
}

/// An auxiliary address of a network, known by a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reserved {
    /// What the address is for.
    pub name: String,
    /// Inside a subnet.
    pub address: IpAddr,
}

impl Network {
    /// Reads the table. Everything wrong with it is added to `problems`; `None` if there was
    /// anything.
    pub(crate) fn read(node: &Node, path: Path, problems: &mut Vec<Problem>) -> Option<Self> {
        let before = problems.len();
        let mut fields = Fields::open(node, path, &schema::NETWORK, problems)?;
        let name = fields.required("name", "the network's name", values::name);
        let driver = fields.required("driver", DRIVERS, Driver::read);
        let parent = driver.and_then(|driver| Parent::read(&mut fields, driver));
        let mtu = fields.optional("mtu", values::auto(values::mtu)).flatten();
        let overlay = driver.and_then(|driver| Overlay::read(&mut fields, driver, mtu));
        let subnets = subnets(&mut fields);
        let internal = fields.optional("internal", values::boolean).unwrap_or(false);
        let network = Self {
            reserved: reserved(&mut fields, &subnets),
            internal,
            isolated: fields.optional("isolated", values::boolean).unwrap_or(false),
            anti_spoof: anti_spoof(&mut fields, parent.as_ref()),
            mtu: mtu.unwrap_or(Mtu::ETHERNET),
            ageing: fields.optional("ageing", ageing).unwrap_or(Interval::from_secs(300)),
            mac_limit: mac_limit(&mut fields),
            multicast_snooping: snooping(&mut fields, parent.as_ref()),
            dns: Dns::read(&mut fields, internal),
            acl: rules(&mut fields, parent.as_ref()),
            name: name.unwrap_or_default(),
            driver: driver.unwrap_or(Driver::Bridge),
            parent,
            overlay,
            subnets,
        };
        check_mtu(&mut fields, &network);
        check_trunk(&mut fields, &network);
        routing::Routing::read(&mut fields, &network);
        (fields.problems() == before).then_some(network)
    }

    /// Whether stations on other hosts' wires are in it too.
    pub fn is_shared(&self) -> bool {
        self.parent.is_some() || self.overlay.is_some()
    }

    /// The name of the Linux bridge that heddle creates for it.
    pub fn bridge(&self) -> Option<&str> {
        let parent = self.parent.as_ref().filter(|parent| parent.kind == ParentKind::Bridge)?;
        Some(&parent.device)
    }

    /// Whether it is part of a LAN that has its own router.
    pub fn is_on_lan(&self) -> bool {
        self.parent.is_some() && self.bridge().is_none()
    }

    /// Whether what of it passes between hosts is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.overlay.is_some_and(|overlay| overlay.encrypted)
    }

    /// The subnet that `address` is in.
    pub fn subnet_of(&self, address: IpAddr) -> Option<&Subnet> {
        self.subnets.iter().find(|subnet| subnet.prefix.contains(&address))
    }

    /// The reserved address `address`, if it is one.
    pub fn reservation(&self, address: IpAddr) -> Option<&Reserved> {
        self.reserved.iter().find(|reserved| reserved.address == address)
    }

    /// Whether its endpoints get several VLANs, told apart by tags.
    pub fn is_trunk(&self) -> bool {
        self.parent.as_ref().is_some_and(Parent::is_trunk)
    }

    /// Where default routes of endpoints may go, the better ones first: the addresses that are
    /// reserved as `router` and `router6`, then the gateways. None on an internal network.
    pub fn next_hops(&self) -> impl Iterator<Item = IpAddr> {
        let is_router = |reserved: &&Reserved| ["router", "router6"].contains(&&*reserved.name);
        let routers = self.reserved.iter().filter(is_router).map(|reserved| reserved.address);
        let gateways = self.subnets.iter().filter_map(|subnet| subnet.gateway);
        routers.chain(gateways).filter(|_| !self.internal)
    }

    /// The network as a body that the API takes: reading it gives the same network.
    pub fn to_json(&self) -> serde_json::Value {
        let gateways = |v4: bool| -> Vec<String> {
            let of_family = self.subnets.iter().filter(|subnet| subnet.is_v4() == v4);
            of_family
                .filter_map(|subnet| subnet.gateway)
                .map(|gateway| gateway.to_string())
                .collect()
        };
        let reserved = self.reserved.iter();
        let reserved = reserved.map(|r| (r.name.clone(), r.address.to_string().into()));
        let mut json = serde_json::json!({
            "name": self.name,
            "driver": self.driver,
            "subnets": self.subnets.iter().map(|s| s.prefix).collect::<Vec<_>>(),
            "gateway": gateways(true),
            "gateway6": gateways(false),
            "ip_range": self.subnets.iter().map(|s| s.range).collect::<Vec<_>>(),
            "reserved": reserved.collect::<serde_json::Map<_, _>>(),
            "internal": self.internal,
            "isolated": self.isolated,
            "anti_spoof": self.anti_spoof,
            "mtu": self.mtu.bytes(),
            "ageing": self.ageing.to_string(),
            "mac_limit": self.mac_limit,
            "multicast_snooping": self.multicast_snooping,
            "dns": self.dns.to_json(),
        });
        if let Some(acl) = &self.acl {
            json["acl"] = acl.iter().map(Rule::to_string).collect();
        }
        if let Some(parent) = &self.parent {
            parent.put_into(&mut json);
        }
        if let Some(overlay) = self.overlay {
            overlay.put_into(&mut json);
        }
        json
    }
}

fn mac_limit(fields: &mut Fields<'_>) -> u32 {
    fields.optional("mac_limit", values::integer(1..=MAX_MAC_LIMIT)).unwrap_or(1024)
}

fn ageing(node: &Node) -> Result<Interval, Mismatch> {
    values::duration(node, "a duration such as \"300s\"", AGEING)
}

fn check_mtu(fields: &mut Fields<'_>, network: &Network) {
    let v6 = network.subnets.iter().find(|subnet| !subnet.is_v4());
    let (Some(v6), mtu) = (v6, network.mtu.bytes()) else { return };
    if mtu < IPV6_MTU {
        let expected = format!("at least {IPV6_MTU}, since {} is IPv6", v6.prefix);
        let path = fields.path("mtu");
        fields.problem(Problem::new(Kind::Conflict, path, mtu.to_string(), expected, ""));
    }
}

/// A trunk is several networks, of which each has rules of its own.
fn rules(fields: &mut Fields<'_>, parent: Option<&Parent>) -> Option<Vec<Rule>> {
    let rules = acl::read(fields, false);
    if rules.is_some() && parent.is_some_and(Parent::is_trunk) {
        fields.refuse("acl", "with `trunk`", "on endpoints and on networks without `trunk`");
    }
    rules
}

/// What is behind an endpoint of a trunk are other machines: their addresses are not known.
fn anti_spoof(fields: &mut Fields<'_>, parent: Option<&Parent>) -> bool {
    let is_trunk = parent.is_some_and(Parent::is_trunk);
    let wanted = fields.optional("anti_spoof", values::boolean);
    if is_trunk && wanted == Some(true) {
        let expected = "anti_spoof = false: hosts behind a trunk use their own addresses";
        let path = fields.path("anti_spoof");
        fields.problem(Problem::new(Kind::Conflict, path, "true", expected, ""));
    }
    if wanted == Some(false) && parent.is_some_and(|parent| parent.kind == ParentKind::Ipvlan) {
        let expected = "anti_spoof = true: `ipvlan` finds endpoints by their known IP addresses";
        let path = fields.path("anti_spoof");
        fields.problem(Problem::new(Kind::Conflict, path, "false", expected, ""));
    }
    wanted.unwrap_or(!is_trunk)
}

/// The world outside has queriers of its own, and listeners that this host can't ask for.
fn snooping(fields: &mut Fields<'_>, parent: Option<&Parent>) -> bool {
    let wanted = fields.optional("multicast_snooping", values::boolean);
    if parent.is_some() && wanted == Some(true) {
        let expected = "multicast_snooping = false with `parent`: the external switches track \
            their own multicast listeners";
        let path = fields.path("multicast_snooping");
        fields.problem(Problem::new(Kind::Conflict, path, "true", expected, ""));
    }
    wanted.unwrap_or(parent.is_none())
}

fn check_trunk(fields: &mut Fields<'_>, network: &Network) {
    let Some(subnet) = network.subnets.first().filter(|_| network.is_trunk()) else { return };
    let expected = "no subnets with `trunk`: it carries the frames of several networks";
    let advice = "move them to a single-VLAN network (`vlan`)";
    let path = fields.path("subnets");
    let found = subnet.prefix.to_string();
    fields.problem(Problem::new(Kind::Conflict, path, found, expected, advice));
}

/// The subnets with their gateways and ranges. Of a network with a parent, the first address may be
/// anybody's.
fn subnets(fields: &mut Fields<'_>) -> Vec<Subnet> {
    let mut prefixes: Vec<IpNet> = Vec::new();
    for (path, prefix) in fields.list("subnets", subnet::prefix) {
        if let Some(other) = prefixes.iter().find(|other| overlap(other, &prefix)) {
            let expected = format!("a prefix outside {other}, an earlier subnet of this network");
            let problem = Problem::new(Kind::Conflict, path, prefix.to_string(), expected, "");
            fields.problem(problem);
        } else if prefixes.len() == MAX_SUBNETS {
            let expected = format!("at most {MAX_SUBNETS} subnets");
            fields.problem(Problem::new(Kind::BadValue, path, "one more", expected, ""));
            break;
        } else {
            prefixes.push(prefix);
        }
    }
    let subnet = if fields.has("parent") { Subnet::shared } else { Subnet::new };
    let mut subnets: Vec<Subnet> = prefixes.into_iter().map(subnet).collect();
    gateways(fields, &mut subnets, "gateway", true);
    gateways(fields, &mut subnets, "gateway6", false);
    ranges(fields, &mut subnets);
    subnets
}

/// Sets the gateways that are named, each in the subnet that it is in.
fn gateways(fields: &mut Fields<'_>, subnets: &mut [Subnet], key: &'static str, v4: bool) {
    let mut named = HashSet::new();
    for (path, address) in fields.list(key, values::address) {
        let fits = |subnet: &&mut Subnet| subnet.is_v4() == v4 && subnet.is_host(address);
        let family = if v4 { "v4" } else { "v6" };
        let wrong = |expected: String, advice: &str| {
            Problem::new(Kind::Conflict, path.clone(), address.to_string(), expected, advice)
        };
        match subnets.iter_mut().find(fits) {
            Some(subnet) if named.insert(subnet.prefix) => subnet.gateway = Some(address),
            Some(subnet) => fields.problem(wrong(
                format!("one gateway in {}", subnet.prefix),
                "specify one gateway per subnet",
            )),
            None => fields.problem(wrong(
                format!("a host address in one of this network's {family} subnets"),
                "a subnet's first address, and in IPv4 its last, is not a host address",
            )),
        }
    }
}

/// Sets the ranges that are named, each in the subnet that it is part of.
fn ranges(fields: &mut Fields<'_>, subnets: &mut [Subnet]) {
    let mut named = HashSet::new();
    for (path, range) in fields.list("ip_range", values::prefix) {
        let expected = match subnets.iter_mut().find(|subnet| subnet.prefix.contains(&range)) {
            Some(subnet) if named.insert(subnet.prefix) => {
                subnet.range = range;
                continue;
            }
            Some(subnet) => format!("one range in {}", subnet.prefix),
            None => "a prefix inside one of this network's subnets".to_owned(),
        };
        fields.problem(Problem::new(Kind::Conflict, path, range.to_string(), expected, ""));
    }
}

fn reserved(fields: &mut Fields<'_>, subnets: &[Subnet]) -> Vec<Reserved> {
    let mut reserved = Vec::new();
    let mut addresses = HashSet::new();
    for (path, address, name) in
        fields.members("reserved", "{ router = \"10.0.9.9\" }", values::address)
    {
        let subnet = subnets.iter().find(|subnet| subnet.prefix.contains(&address));
        let expected = match subnet {
            _ if !values::is_name(name) => "a reserved name of letters, digits, `_`, `.` and `-`",
            None => "an address in one of this network's subnets",
            Some(subnet) if subnet.gateway == Some(address) => {
                "an address other than the gateway's"
            }
            Some(_) if name == "router6" && address.is_ipv4() => {
                "an IPv6 address: `router6` is the next hop of the IPv6 default route"
            }
            Some(_) if !addresses.insert(address) => "an address that is reserved once",
            Some(_) => {
                reserved.push(Reserved { name: name.to_owned(), address });
                continue;
            }
        };
        let found = address.to_string();
        fields.problem(Problem::new(Kind::Conflict, path, found, expected, ""));
    }
    reserved.sort_by(|a: &Reserved, b| a.name.cmp(&b.name));
    reserved
}
