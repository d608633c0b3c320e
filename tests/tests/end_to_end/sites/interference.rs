//! What other programs and administrators do to a site's host, and traffic that would show a leak.

use std::sync::atomic::AtomicBool;

use tests::prelude::*;

use super::internet::{ECHO_PORT, Internet, SERVER, SERVER_ADDRESSES, Site};

const BOOT_UNIT: &str = include_str!("../../../../packaging/heddle-isolation.service");
const FLUSH_ROUTES: &str = "ip route flush table main; ip -6 route flush table main";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Interference {
    FlushedRoutes,
    FlushedRules,
    FlushedTables,
    /// systemd-networkd removes the routes that it has not configured.
    RemovedForeignRoutes,
    /// Another VPN's policy rule precedes the main table.
    PolicyRule,
    /// A DHCP server sends routes for the other site's addresses (option 121).
    SpecificRoutes,
    DefaultRouteIntoLink,
    LinkDown,
    LinkWithoutAddresses,
    LinkDeleted,
    UplinkDown,
}

/// The state of heddle during an interference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Daemon {
    Running,
    Stopped,
    Killed,
    /// The host has booted, and heddle has not started.
    AfterBoot,
}

impl Interference {
    pub(super) const ALL: [Self; 11] = [
        Self::FlushedRoutes,
        Self::FlushedTables,
        Self::UplinkDown,
        Self::FlushedRules,
        Self::RemovedForeignRoutes,
        Self::PolicyRule,
        Self::SpecificRoutes,
        Self::DefaultRouteIntoLink,
        Self::LinkDown,
        Self::LinkWithoutAddresses,
        Self::LinkDeleted,
    ];

    /// The commands that begin it, and those that end it. `remote` are addresses of another site.
    fn commands(self, site: &Site, remote: [IpAddr; 2]) -> [String; 2] {
        let versions = [("-4", site.gateways[0], remote[0]), ("-6", site.gateways[1], remote[1])];
        let for_versions = |command: &dyn Fn(&str, IpAddr, IpAddr) -> String| {
            versions.map(|(flag, gateway, remote)| command(flag, gateway, remote)).join("; ")
        };
        let lasting = |begin: &str| [begin.to_owned(), String::new()];
        let restore = &site.restore_routes;
        match self {
            Self::FlushedRoutes => lasting(&format!("{FLUSH_ROUTES}; {restore}")),
            Self::FlushedRules => lasting(&for_versions(&|flag, _, _| {
                format!("ip {flag} rule flush; ip {flag} rule add priority 32766 table main")
            })),
            Self::FlushedTables => lasting("nft flush ruleset"),
            Self::RemovedForeignRoutes => {
                lasting(&for_versions(&|flag, _, _| format!("ip {flag} route flush proto static")))
            }
            Self::PolicyRule => [
                for_versions(&|flag, gateway, remote| {
                    format!(
                        "ip {flag} route add default via {gateway} table 67
                        ip {flag} rule add priority 67 to {remote} table 67"
                    )
                }),
                for_versions(&|flag, _, _| {
                    format!("ip {flag} rule delete priority 67; ip {flag} route flush table 67")
                }),
            ],
            Self::SpecificRoutes => ["add", "delete"].map(|verb| {
                for_versions(&|_, gateway, remote| {
                    format!("ip route {verb} {remote} via {gateway}")
                })
            }),
            Self::DefaultRouteIntoLink => [site.route_all_into_link(), restore.clone()],
            Self::LinkDown => ["down", "up"].map(|state| format!("ip link set sites {state}")),
            Self::LinkWithoutAddresses => lasting("ip address flush dev sites scope global"),
            Self::LinkDeleted => lasting("ip link delete sites"),
            Self::UplinkDown => lasting(&format!(
                "sysctl -qw net.ipv6.conf.eth0.keep_addr_on_down=1
                ip link set eth0 down; ip link set eth0 up; {restore}"
            )),
        }
    }

    pub(super) const fn concerns_bridged_sites(self) -> bool {
        matches!(self, Self::FlushedRoutes | Self::FlushedTables | Self::UplinkDown)
    }

    /// Whether it needs the link's device, which a boot removes.
    pub(super) const fn needs_link(self) -> bool {
        use Interference::{DefaultRouteIntoLink, LinkDeleted, LinkDown, LinkWithoutAddresses};
        matches!(self, DefaultRouteIntoLink | LinkDown | LinkWithoutAddresses | LinkDeleted)
    }
}

impl Site {
    /// The commands that replace the default routes by routes into the link, with a route for the
    /// tunnel to each of the server's addresses.
    pub(super) fn route_all_into_link(&self) -> String {
        let [v4, v6] = self.gateways;
        let bypass = SERVER_ADDRESSES.map(|server| {
            format!("ip route replace {server} via {}", if ip(server).is_ipv4() { v4 } else { v6 })
        });
        format!(
            "{}; ip route replace default via 10.99.0.1 dev sites onlink
            ip route replace default via fd99::1 dev sites onlink",
            bypass.join("; ")
        )
    }

    /// Kills heddle, and leaves the kernel as a boot at which heddle does not start.
    pub(super) fn boot(&mut self) {
        self.heddle = None;
        // Without its uplink's routes, the host sends nothing meanwhile.
        self.host.sh(&format!(
            "{FLUSH_ROUTES}; nft flush ruleset; ! ip link show sites || ip link delete sites"
        ));
        let state = self.directory.join("state").display().to_string();
        for command in BOOT_UNIT.lines().filter_map(|line| line.strip_prefix("ExecStart=-")) {
            self.host.sh(&command.replace("$$", "$").replace("/var/lib/heddle", &state));
        }
        self.host.sh(&self.restore_routes);
    }

    /// The names of heddle's nftables tables.
    pub(super) fn tables(&self) -> BTreeSet<String> {
        let tables = self.host.exec("nft list tables");
        tables.lines().filter(|line| line.contains("heddle")).map(str::to_owned).collect()
    }
}

/// Open UDP conversations with another site's machine, in each IP version: those of a site's
/// machine, and on a routed link those of its host.
pub(super) struct Conversations(Vec<UdpSocket>);

impl Conversations {
    pub(super) fn open(internet: &Internet, from: usize, to: usize) -> Self {
        let site = &internet.sites[from];
        let clients = [&site.machine].into_iter().chain(internet.is_routed.then_some(&site.host));
        let sockets = clients.flat_map(|client| {
            let timeout = Duration::from_millis(100);
            internet.addresses(to).map(|it| client.connect_udp((it, ECHO_PORT).into(), timeout))
        });
        let conversations = Self(sockets.collect());
        conversations.wait_for_echoes();
        conversations
    }

    /// A socket reports an ICMP error in place of its next send, so each sends several times.
    pub(super) fn send(&self) {
        for socket in self.0.iter().cycle().take(3 * self.0.len()) {
            _ = socket.send(b"confidential");
        }
    }

    /// Waits until each conversation has the echo of a new datagram.
    #[track_caller]
    pub(super) fn wait_for_echoes(&self) {
        static ROUND: AtomicUsize = AtomicUsize::new(0);
        let request = ROUND.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        for socket in &self.0 {
            wait_within(&format!("{socket:?} has an echo"), CONVERGENCE_TIMEOUT, || {
                _ = socket.send(&request);
                let mut reply = [0; size_of::<usize>()];
                std::iter::from_fn(|| socket.recv(&mut reply).ok().map(|_| reply))
                    .any(|reply| reply == request)
            });
        }
    }

    /// Keeps sending while `work` runs.
    fn during(&self, work: impl FnOnce()) {
        struct SetOnDrop<'a>(&'a AtomicBool);
        impl Drop for SetOnDrop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            let _ends_sender = SetOnDrop(&is_done);
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    self.send();
                    thread::sleep(Duration::from_millis(20));
                }
            });
            work();
        });
    }
}

impl Internet {
    /// Interferes with a site of a star under traffic. Nothing may leak, and the link must return.
    pub(super) fn interfere(&mut self, site: usize, daemon: Daemon, interference: Interference) {
        println!("site {site}: {interference:?}, {daemon:?}");
        let other = if site == SERVER { 1 } else { SERVER };
        let conversations = Conversations::open(self, site, other);
        let tables = self.sites[site].tables();
        let [begin, end] = interference.commands(&self.sites[site], self.addresses(other));
        conversations.during(|| {
            match daemon {
                Daemon::Running => {}
                Daemon::Stopped => self.sites[site].heddle.take().unwrap().stop().unwrap(),
                Daemon::Killed => self.sites[site].heddle = None,
                Daemon::AfterBoot => self.sites[site].boot(),
            }
            self.sites[site].host.sh(&begin);
            conversations.send();
            if daemon != Daemon::Running {
                self.start(site, &self.star_config(site));
            } else if interference == Interference::DefaultRouteIntoLink {
                // A reload chooses the underlay's device at once.
                self.sites[site].client.run("reload");
            }
            conversations.send();
            self.sites[site].host.sh(&end);
            self.wait_for_link(site, other);
            // The next interference must not meet this one.
            wait_until("the tables are back", || self.sites[site].tables().is_superset(&tables));
        });
        conversations.wait_for_echoes();
        self.assert_no_cleartext();
    }
}
