//! A swarm of real engines in a layout, and the site's servers.

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{RData, Record};
use tests::prelude::*;

use super::layout::{Layout, SITE_ADDRESS, Wiring, host_name};
use super::stack::{Driver, IMAGE};
use super::step::MANAGER;

/// The name in the replies of the site's server.
pub(super) const SITE: &str = "site";
/// The only name that the site's DNS server knows.
pub(super) const SITE_NAME: &str = "www.site.test";
/// Parts of the errors with which a swarm refuses a command until it has finished earlier work.
const TRANSIENT_ERRORS: [&str; 2] = ["update out of sequence", "is in use by"];

pub(super) struct Swarm {
    // Fields are dropped in this order.
    pub(super) hosts: Vec<Machine>,
    pub(super) driver: Driver,
    pub(super) layout: Layout,
    _servers: Vec<KillOnDrop>,
    pub(super) wiring: Wiring,
    _testbed: Testbed<()>,
}

impl Swarm {
    /// Installs the hosts and joins them. Those for Docker's overlay have no heddle.
    pub(super) fn start(layout: Layout, driver: Driver) -> Self {
        let testbed = Testbed::empty();
        let wiring = layout.wire(&testbed);
        let server = compile_server(testbed.directory());
        let mut servers = vec![start_server(&server, &wiring.site, SITE)];
        serve_udp(wiring.site.bind_udp((SITE_ADDRESS, 53)), |query, _| answer(query));
        let mut hosts = Vec::new();
        for (host, namespace) in wiring.hosts.iter().enumerate() {
            servers.push(start_server(&server, namespace, &host_name(host)));
            hosts.push(Machine::boot(namespace, &testbed.directory().join(host_name(host))));
        }
        let swarm = Self { hosts, driver, layout, _servers: servers, wiring, _testbed: testbed };
        concurrently(&swarm.hosts, |machine| install(machine, &server, driver));
        swarm.join_hosts();
        swarm
    }

    /// Runs a command line, again if the swarm is not ready for it. Fails with its standard error.
    pub(super) fn run(&self, host: usize, line: &str) -> Result<(), String> {
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        let mut is_repeat = false;
        within(line, Duration::MAX, || {
            let output = self.hosts[host].try_run(line);
            if output.status.success() {
                return Some(Ok(()));
            }
            let error = String::from_utf8_lossy(&output.stderr).into_owned();
            // The engine lists a network that the first `stack rm` has removed until its local
            // tasks have stopped.
            let is_removed = is_repeat
                && error.contains("Failed to remove network")
                && error.contains("not found");
            let is_transient =
                is_removed || TRANSIENT_ERRORS.iter().any(|part| error.contains(part));
            is_repeat = true;
            (!is_transient || Instant::now() > deadline).then_some(Err(error))
        })
    }

    /// What an operator would look at after a failure.
    pub(super) fn diagnosis(&self) -> String {
        let tasks = "docker service ls --quiet | xargs -r docker service ps --no-trunc \
                     --format '{{.Name}} {{.Node}} {{.CurrentState}} {{.Error}}'";
        let containers = "docker ps --all --quiet | xargs -r docker inspect --format '{{.Name}} {{json .State}}'";
        let mut commands = vec![(MANAGER, tasks)];
        commands.extend(self.layout.hosts().map(|host| (host, containers)));
        if self.driver == Driver::Heddle {
            for line in ["heddle show services", "heddle doctor"] {
                commands.extend(self.layout.hosts().map(|host| (host, line)));
            }
        }
        let transcript = |(host, line): (usize, &str)| {
            let output = self.hosts[host].try_run(line).stdout;
            format!("{}# {line}\n{}", host_name(host), String::from_utf8_lossy(&output))
        };
        commands.into_iter().map(transcript).collect()
    }

    fn join_hosts(&self) {
        let manager = &self.hosts[MANAGER];
        manager.run(&format!("docker swarm init {}", self.layout.swarm_flags(MANAGER)));
        for host in self.layout.hosts().filter(|host| *host != MANAGER) {
            let role = self.layout.roles[host];
            let token = manager.run(&format!("docker swarm join-token --quiet {role}"));
            let flags = self.layout.swarm_flags(host);
            let address = self.layout.advertised(MANAGER);
            self.hosts[host].run(&format!("docker swarm join {flags} --token {token} {address}"));
        }
        for machine in &self.hosts {
            machine.retry("docker network inspect docker_gwbridge | grep ingress-sbox");
        }
        if self.driver == Driver::Heddle {
            let count = self.hosts.len();
            manager.retry(&format!(
                "heddle cluster status --json | grep -c '\"alive\"' | grep -x {count}"
            ));
        }
    }
}

impl Drop for Swarm {
    fn drop(&mut self) {
        // A failed test prints the end of each log, which this would fill.
        if !thread::panicking() {
            concurrently(&self.hosts, Machine::remove_containers);
        }
    }
}

fn install(machine: &Machine, server: &Path, driver: Driver) {
    machine.run(&format!("echo nameserver {SITE_ADDRESS} > /etc/resolv.conf"));
    if driver == Driver::Heddle {
        machine.run("heddle setup");
        machine.start_heddle();
        // The CPU weight of the packaged unit. heddle has two seconds to drain a task before the
        // swarm stops it.
        machine.run(
            "group=/proc/$(cat /run/heddle.pid)/autogroup; [ ! -e $group ] || echo -10 > $group",
        );
    }
    // The variable keeps the engine from asking a registry for the image of each task.
    machine
        .spawn("dockerd", "env DOCKER_SERVICE_PREFER_OFFLINE_IMAGE=1 dockerd --storage-driver=vfs");
    machine.retry("docker version");
    fs::copy(server, machine.path_via_proc("/tmp/server")).unwrap();
    machine.run(&format!(
        "tar -C /tmp -c server | docker import --change 'CMD [\"/server\"]' - {IMAGE}"
    ));
    if driver == Driver::Heddle {
        machine.retry("docker plugin ls | grep true");
    }
}

fn compile_server(directory: &Path) -> PathBuf {
    let source = directory.join("server.c");
    let program = directory.join("server");
    fs::write(&source, include_str!("server.c")).unwrap();
    stdout_of(Command::new("cc").args(["-static", "-s", "-o"]).arg(&program).arg(source));
    program
}

fn start_server(program: &Path, namespace: &Container, name: &str) -> KillOnDrop {
    KillOnDrop(namespace.spawn(Command::new(program).env("HOSTNAME", name)))
}

fn answer(query: &[u8]) -> Option<Vec<u8>> {
    let mut response = Message::from_vec(query).ok()?.into_response();
    let name = response.queries.first()?.name.clone();
    response.metadata.recursion_available = true;
    if name.to_ascii().trim_end_matches('.') == SITE_NAME {
        response.add_answer(Record::from_rdata(name, 0, RData::A(A(SITE_ADDRESS))));
    } else {
        response.metadata.response_code = ResponseCode::NXDomain;
    }
    response.to_vec().ok()
}
