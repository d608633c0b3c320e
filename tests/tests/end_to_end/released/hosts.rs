//! Two hosts on one link, each running any version of heddle, and the API objects that the release
//! fixtures contain.

use serde::Deserialize;
use tests::prelude::*;

use super::guest;
use super::interface::{self, Names};
use super::release::Release;

/// The timeout of retried operations. It is long enough for a Raft election with an unoptimised
/// binary on a busy machine.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The stored state refers to these namespaces by name, so they cannot have a lab's unique prefix.
const FIXED_NAMESPACES: [&str; 2] = ["heddle-released-web", "heddle-released-db"];
pub(crate) const FIRST_ADDRESS: &str = "192.0.2.11";
pub(crate) const SECOND_ADDRESS: &str = "192.0.2.12";
const FRONT_SERVICE: (&str, u16) = ("10.66.0.201", 80);
const DOCKER_NETWORK: &str = "0123456789abcdef";

/// CLI commands that create one object of every kind. The objects named `first` are removed at the
/// end, so that the others would get different addresses, VNIs and ports if an upgrade allocated
/// them again.
const CREATE_OBJECTS: &str = "\
network create first --driver overlay --subnet 10.65.0.0/24
network create secure --driver overlay --encrypted --subnet 10.66.0.0/24 --ip-range 10.66.0.0/25
network create plain --driver overlay --subnet 10.67.0.0/24 --vni 5067 --unknown-neighbor drop
network create local --driver bridge --subnet 10.68.0.0/24 --subnet fd00:68::/64 \
    --reserved printer=10.68.0.9 --ageing 60s --mac-limit 67 --mtu 1400
network create tagged --driver vlan --parent eth1 --vlan 10 --subnet 10.69.0.0/24 --isolated
network create trunk --driver vlan --parent eth1 --trunk 20 --trunk 30 --native 40
endpoint create first --network local --kind memory
endpoint create web --network secure --netns heddle-released-web --address 10.66.0.200 --alias www \
    --acl deny~udp~from~any~port~25 --acl allow~any
endpoint create db --network local --netns heddle-released-db --kind veth --rate 1Gbps --burst 1MiB \
    --storm 1000pps --dscp af41 --acl deny~udp~to~any~port~25 --acl allow~any
endpoint create queue --network plain --kind memory --mac 02:00:00:00:00:67
peer create static --address 192.0.2.99
remote create far --network plain --peer static --address 10.67.0.250 --alias distant
service create first --network local --port auto:80
service create front --network secure --vip 10.66.0.201 --port 8080:80 --backend web \
    --balance least_connections --affinity client_ip~3h --idle tcp=1h
service create back --network local --port auto:5432 --port 53/udp --backend db \
    --backend 10.68.0.66 --drain 50m
service create names --network local --mode dnsrr --port 80 --backend db
service drain back 10.68.0.66
service rm first
endpoint rm first
network rm first";

/// The API routes of the objects. Each comes before the objects that it depends on.
const OBJECT_ROUTES: &str = "\
    /v1/services/front /v1/services/back /v1/services/names /v1/remotes/far /v1/peers/static \
    /v1/endpoints/web /v1/endpoints/db /v1/endpoints/queue /v1/networks/secure /v1/networks/plain \
    /v1/networks/local /v1/networks/tagged /v1/networks/trunk";

/// API reports that mix stored state with counters and times, each with the JSON keys that hold the
/// stored state.
pub(crate) const STORED_STATE_KEYS: [(&str, &[&str]); 5] = [
    ("/v1/networks/docker-0123456789ab", &["name", "driver", "subnets"]),
    ("/v1/ports", &["ports", "name", "network", "kind", "addresses", "state"]),
    ("/v1/services", &["services", "service", "published", "backends", "backend", "state"]),
    ("/v1/drops", &["drops", "reason"]),
    ("/v1/cluster", &["host", "members", "name", "role", "address", "underlay", "fingerprint"]),
];

/// API responses by route.
pub(crate) type Objects = BTreeMap<String, Value>;

/// The namespaces of two hosts and their containers. Dropping it removes them.
pub(crate) struct HostPair {
    /// The container of the endpoint `web` on the first host.
    pub(crate) web: Netns,
    db: Netns,
    /// The container of the endpoint that [`HostPair::attach_client`] creates on the second host.
    pub(crate) client: Container,
    hosts: [Container; 2],
    testbed: Testbed<()>,
    /// The release, which determines the objects that the hosts create.
    release: Release,
    _namespace_lock: fs::File,
}

impl HostPair {
    pub(crate) fn new(release: &Release) -> Self {
        let testbed = Testbed::empty();
        let lock = fs::File::create(std::env::temp_dir().join("heddle-released.lock")).unwrap();
        lock.lock().unwrap();
        let [web, db] = FIXED_NAMESPACES.map(|name| {
            // A killed test may have left the namespace behind.
            let _ = Netns::remove(name);
            Netns::create(name).unwrap()
        });

        let hosts = ["first", "second"].map(|name| testbed.add_namespace(name));
        let peer_netns = hosts[1].netns_name();
        for (device, peer) in [("eth0", "eth0"), ("eth1", "wire1"), ("eth2", "wire2")] {
            hosts[0].sh(&format!(
                "ip link add {device} up type veth peer name {peer} netns {peer_netns}"
            ));
            hosts[1].sh(&format!("ip link set {peer} up"));
        }
        hosts.iter().for_each(|host| _ = host.exec("ip link set lo up"));
        let client = testbed.add_namespace("client");
        Self { web, db, client, hosts, testbed, release: release.clone(), _namespace_lock: lock }
    }

    /// The state directory of `host-a`, which is the first host.
    pub(crate) fn state_dir(&self) -> PathBuf {
        self.testbed.directory().join("host-a")
    }

    pub(crate) fn start_first(&self, binary: &Path) -> Host<'_> {
        self.start(0, "host-a", FIRST_ADDRESS, binary)
    }

    /// Starts heddle on the second host with the given host name and underlay address.
    pub(crate) fn start_second(&self, name: &str, address: &str, binary: &Path) -> Host<'_> {
        self.start(1, name, address, binary)
    }

    fn start(&self, number: usize, name: &str, address: &str, binary: &Path) -> Host<'_> {
        let host = &self.hosts[number];
        host.exec(&format!("ip address replace {address}/24 dev eth0"));
        let state_dir = self.testbed.directory().join(name);
        let configuration = format!(
            "[host]\nname = \"{name}\"\nmemory = \"128MiB\"\nnetns = \"{own}\"\nstate = \"{path}\"\n\
             api = \"{path}.api\"\ndocker = \"{path}.docker\"\n[underlay]\ndevice = \"eth0\"\n",
            own = host.own_netns(),
            path = state_dir.display(),
        );
        let switch = Switch::start(self.testbed.lab(), host, binary, &configuration);
        let switch = switch.unwrap_or_else(|error| panic!("{name}: {error}"));
        Host {
            switch,
            pair: self,
            netns: host.netns(),
            state: state_dir,
            cli_binary: binary.to_owned(),
        }
    }

    /// Creates an endpoint on the second host, and connects from it to the service `front` over the
    /// encrypted overlay.
    pub(crate) fn attach_client(&self, second: &Host<'_>) -> TcpStream {
        echo::serve(&self.web, 80, 1);
        echo::serve(second.netns, 7000, 2);
        let create = "endpoint create client --network secure --netns";
        second.run_until_accepted(&format!("{create} {}", self.client.netns_name()));
        self.connect()
    }

    /// The whole log of the first host.
    pub(crate) fn first_log(&self) -> String {
        self.testbed.log_of(&self.hosts[0])
    }

    /// Opens another connection from the client to the service `front`.
    pub(crate) fn connect(&self) -> TcpStream {
        open_stream(self.client.netns(), FRONT_SERVICE)
    }

    /// Opens connections that pass the hosts' own network stacks: from each host to the other's
    /// published port, and from `web` to a server on the second host. Call
    /// [`HostPair::attach_client`] first.
    pub(crate) fn connect_through_hosts(&self) -> [TcpStream; 3] {
        let [first, second] = self.hosts.each_ref().map(Container::netns);
        [
            open_stream(second, (FIRST_ADDRESS, 8080)),
            open_stream(first, (SECOND_ADDRESS, 8080)),
            open_stream(&self.web, (SECOND_ADDRESS, 7000)),
        ]
    }

    /// Whether `web` reaches a server on the second host.
    pub(crate) fn has_egress(&self) -> bool {
        self.hosts[1].exec(&format!("ip address replace {SECOND_ADDRESS}/24 dev eth0"));
        let server = self.hosts[1].listen(("0.0.0.0", 0));
        let address = (ip(SECOND_ADDRESS), server.local_addr().unwrap().port());
        self.web.can_connect(address, Duration::from_millis(500))
    }

    /// Joins a second host with a token and sends traffic, so that the first host has a sample of
    /// every metric. Returns the first host's metric names as soon as the given check accepts them,
    /// and the second host.
    pub(crate) fn metrics_in_use(
        &self,
        first: &Host<'_>,
        token: &str,
        check_names: impl Fn(&Names) -> Result<(), String>,
    ) -> (Names, Host<'_>) {
        let second = self.start_second("host-c", "192.0.2.13", &first.cli_binary);
        second.join(token, FIRST_ADDRESS);
        let _inbound = self.attach_client(&second);
        let _local = open_stream(&self.web, FRONT_SERVICE);
        let probes = [
            (&self.db, "10.68.0.1:25"),              // dropped at a port, by its ACL
            (self.client.netns(), "10.66.0.200:25"), // dropped at a peer, by the ACL of `web`
        ]
        .map(|(netns, to)| (netns.bind_udp("0.0.0.0:0"), to));
        let names = retry("the metrics", || {
            // Sends a malformed IGMP message, so that the drop metric of heddle's host stack has a
            // sample. It has the type of a version 3 report, since unknown types are forwarded.
            self.db.sh(r"printf '\042malformed' | socat -u - IP4-SENDTO:224.0.0.22:2");
            for (socket, destination) in &probes {
                let _ = socket.send_to(b"probe", destination);
            }
            let names = first.metrics();
            check_names(&names).map(|()| names)
        });
        (names, second)
    }
}

impl Drop for HostPair {
    fn drop(&mut self) {
        FIXED_NAMESPACES.iter().for_each(|name| _ = Netns::remove(name));
    }
}

/// A running heddle.
pub(crate) struct Host<'s> {
    switch: Switch,
    pair: &'s HostPair,
    netns: &'s Netns,
    state: PathBuf,
    /// The binary used for CLI commands. It stays at the version that the host was started with,
    /// even after an upgrade.
    cli_binary: PathBuf,
}

/// The output of `heddle upgrade --json`.
#[derive(Deserialize)]
struct UpgradeReport {
    pid: u32,
    #[serde(rename = "anew")]
    reopened: Vec<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Member {
    pub(crate) state: String,
    pub(crate) decides: bool,
}

impl Host<'_> {
    pub(crate) fn create_objects(&self) {
        CREATE_OBJECTS.lines().for_each(|command| _ = self.run(command));
        for object in &self.pair.release.objects {
            let (collection, name) = object.route.rsplit_once('/').unwrap();
            let mut body = object.body.clone();
            body["name"] = name.into();
            self.api("POST", collection, &body).unwrap();
            if name == guest::NAME {
                guest::arrive_and_resolve(&self.pair.testbed, &self.pair.hosts[0]);
            }
        }
        for table in &self.pair.release.record_tables {
            self.api("PUT", &format!("{table}/first"), &json!({ "value": "67" })).unwrap();
        }
        let network = json!({
            "NetworkID": DOCKER_NETWORK,
            "Options": { "com.docker.network.generic": self.pair.release.docker_options },
            "IPv4Data": [{ "Pool": "10.70.0.0/24", "Gateway": "10.70.0.1/24" }],
        });
        self.call_plugin("NetworkDriver.CreateNetwork", &network);
    }

    /// The API's responses for the objects of [`Host::create_objects`].
    pub(crate) fn fetch_objects(&self) -> Result<Objects, String> {
        let mut objects = Objects::new();
        let tables = self.pair.release.record_tables.iter().map(String::as_str);
        for route in tables.chain(self.object_routes()) {
            objects.insert(route.to_owned(), self.api("GET", route, &Value::Null)?);
        }
        for (route, keys) in STORED_STATE_KEYS {
            let mut report = self.api("GET", route, &Value::Null)?;
            retain_keys(&mut report, keys);
            objects.insert(route.to_owned(), report);
        }
        Ok(objects)
    }

    pub(crate) fn remove_objects(&self) {
        self.call_plugin("NetworkDriver.DeleteNetwork", &json!({ "NetworkID": DOCKER_NETWORK }));
        for table in &self.pair.release.record_tables {
            self.api("DELETE", &format!("{table}/first"), &Value::Null).unwrap();
        }
        for route in self.object_routes() {
            self.api("DELETE", route, &Value::Null).unwrap();
        }
    }

    /// The API routes of all objects, in an order that is safe for deletion: dependents first.
    fn object_routes(&self) -> impl Iterator<Item = &str> {
        let routes = self.pair.release.objects.iter().rev().map(|object| object.route.as_str());
        routes.chain(OBJECT_ROUTES.split(' '))
    }

    /// Creates a cluster and returns its join token for workers.
    pub(crate) fn init_cluster(&self) -> String {
        self.run("cluster init");
        self.token()
    }

    pub(crate) fn token(&self) -> String {
        self.run_until_accepted("cluster token").trim().to_owned()
    }

    pub(crate) fn join(&self, token: &str, manager: &str) {
        self.run_until_accepted(&format!("cluster join {token} {manager}"));
    }

    pub(crate) fn wait_for_members(&self, condition: impl Fn(&Member) -> bool) {
        retry("the members", || {
            let status: Value = self.run("cluster status --json").parse().unwrap();
            let members = Vec::<Member>::deserialize(&status["members"]).unwrap();
            let is_satisfied = members.len() == 2 && members.iter().all(&condition);
            if is_satisfied { Ok(()) } else { Err(format!("{members:?}")) }
        });
    }

    /// Runs `heddle upgrade`. Returns the report's messages about ports that were reopened instead
    /// of handed over.
    pub(crate) fn upgrade(&mut self, binary: &Path) -> Vec<String> {
        let report = self.run(&format!("upgrade --json --binary {}", binary.display()));
        let UpgradeReport { pid, reopened } = serde_json::from_str(&report).unwrap();
        self.switch.follow(self.pair.testbed.lab(), pid).unwrap();
        reopened
    }

    pub(crate) fn stop(self) {
        self.switch.stop().unwrap();
    }

    /// Runs a command. Spaces separate its words, and `~` is a space within a word.
    pub(crate) fn run(&self, words: &str) -> String {
        self.try_run(words).unwrap_or_else(|error| panic!("{error}\n{}", self.switch.log_tail()))
    }

    /// Like [`Host::run`], but retries: the command may fail until the cluster has a leader, or
    /// until an update has arrived.
    pub(crate) fn run_until_accepted(&self, arguments: &str) -> String {
        retry("a command", || self.try_run(arguments))
    }

    fn try_run(&self, arguments: &str) -> Result<String, String> {
        let mut command = Command::new(&self.cli_binary);
        command.arg("--api").arg(self.state.with_extension("api"));
        command.args(arguments.split_whitespace().map(|word| word.replace('~', " ")));
        result_of(&mut command).map_err(|error| format!("heddle {arguments}: {error}"))
    }

    fn api(&self, method: &str, route: &str, body: &Value) -> Result<Value, String> {
        self.call("api", method, route, body)
    }

    /// Calls the network plugin as Docker Engine does.
    pub(crate) fn call_plugin(&self, method: &str, body: &Value) {
        self.call("docker", "POST", &format!("/{method}"), body).unwrap();
    }

    fn call(&self, socket: &str, method: &str, route: &str, body: &Value) -> Result<Value, String> {
        let stream = UnixStream::connect(self.state.with_extension(socket)).unwrap();
        stream.set_read_timeout(Some(RETRY_TIMEOUT)).unwrap();
        let body = if body.is_null() { String::new() } else { body.to_string() };
        http(stream, method, route, &body).map(|body| serde_json::from_str(&body).unwrap())
    }

    fn metrics(&self) -> Names {
        let stream = self.netns.connect_tcp(([127, 0, 0, 1], 9477), RETRY_TIMEOUT).unwrap();
        interface::metric_names(&http(stream, "GET", "/metrics", "").unwrap())
    }
}

/// Opens a connection to an echo server as soon as that responds, and consumes the greeting.
fn open_stream(client: &Netns, server: (&str, u16)) -> TcpStream {
    let attempt = || connect(client, server).map_err(|error| error.to_string());
    let mut stream = retry(&format!("a connection to {server:?}"), attempt);
    read_banner(&mut stream);
    stream
}

/// Removes every key that is not in `keys` from a JSON value, recursively.
fn retain_keys(value: &mut Value, keys: &[&str]) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| retain_keys(item, keys)),
        Value::Object(object) => {
            object.retain(|key, _| keys.contains(&key.as_str()));
            object.values_mut().for_each(|item| retain_keys(item, keys));
        }
        _ => {}
    }
}

/// Repeats an attempt until it succeeds. After [`RETRY_TIMEOUT`], panics with the last error.
pub(crate) fn retry<T>(what: &str, mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        match attempt() {
            Ok(result) => return result,
            Err(error) => assert!(Instant::now() < deadline, "{what}, after a timeout: {error}"),
        }
        thread::sleep(Duration::from_millis(50));
    }
}
